"""A whole crash test: records the program, checks the states, and confirms each finding."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from math import inf

from engine.errors import RefusedError, UsageError
from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.checker import Checker
from engine.testing.crash.coverage import require_crashes, require_failures
from engine.testing.crash.crash_states import Crash, CrashStates
from engine.testing.crash.failure_runs import FailureRuns
from engine.testing.crash.folders import read_tree
from engine.testing.crash.isolation import refuse_if_set_aside
from engine.testing.crash.progress import Progress
from engine.testing.crash.report import CrashReport, crash_text
from engine.testing.crash.sandbox import CheckOutcome, RecordedRun
from engine.testing.crash.sandbox_pool import SandboxPool
from engine.testing.crash.settings import KILL, KINDS, CrashSettings
from engine.testing.crash.state_checks import StateChecks
from engine.testing.crash.stopping import Stopper
from engine.testing.crash.tracer import require_tracing
from engine.testing.crash.tree import Tree, Undecided, counted, differences
from engine.testing.fault_report import EvidenceFolder

UNSEEN_SYNCS = "the program uses io_uring or Linux's AIO, whose syncs are not seen"


def run_crash_test(
    settings: CrashSettings,
    evidence: EvidenceFolder,
    stopper: Stopper | None = None,
    progress: Progress | None = None,
) -> CrashReport:
    """Run a crash test and return its report. Raises EngineError.

    An example state of each finding, or the state that `settings.replay` names, is saved in
    `evidence`. A test that `stopper` ends reports its findings so far. Any other KeyboardInterrupt
    is raised again, with the text of that report.
    """
    refuse_if_set_aside(os.path.realpath(settings.folder))
    report, began = CrashReport(settings.validated()), time.monotonic()
    stopper, is_interrupted = stopper or Stopper(), False
    try:
        _run(report, evidence, stopper, progress or Progress(), began)
    except Undecided as reason:
        report.verdict, report.summary = "undecided", str(reason)
        if report.findings:
            report.notes.append(f"the test ended early: {reason}")
    except KeyboardInterrupt:
        is_interrupted = True
    if report.findings:
        _report_findings(report, evidence)
    if is_interrupted or stopper.is_requested:
        _report_stop(report)
    report.evidence = evidence.keep(False)
    report.seconds = time.monotonic() - began
    if is_interrupted and not stopper.is_requested:
        raise KeyboardInterrupt(report.text())
    return report


def _run(
    report: CrashReport,
    evidence: EvidenceFolder,
    stopper: Stopper,
    progress: Progress,
    began: float,
) -> None:
    settings = report.settings
    require_tracing()
    with stopper.interruptible():
        progress.status = "reading the folder"
        tree = _read(settings.folder)
    progress.clear()
    with SandboxPool(settings, tree) as pool:
        try:
            with stopper.interruptible():
                test = _CrashTest(report, tree, pool, progress)
            if settings.replay:
                test.replay(evidence, stopper)
            else:
                test.run(stopper, began)
        finally:
            progress.clear()
            report.notes += pool.notes
    with stopper.interruptible(), suppress(OSError, RefusedError):
        if changed := differences(tree.state(), read_tree(settings.folder).state()):
            report.notes.append(f"the original of {min(changed)} has changed during the test")


def _report_findings(report: CrashReport, evidence: EvidenceFolder) -> None:
    report.findings = [
        one._replace(kept=one.example.save(evidence.keep(True), one.group.states[0]))
        for one in report.findings
    ]
    parts = []
    if report.failed_states:
        parts.append(f"in {report.failed_states:,} of {_states_text(report)}")
    if report.failed_runs:
        parts.append(f"after {report.failed_runs:,} of {_runs_text(report)}")
    report.verdict = "failed"
    report.summary = f"{counted(len(report.findings), 'finding')}, {', and '.join(parts)}"


def _report_stop(report: CrashReport) -> None:
    if report.verdict == "failed":
        report.notes.append("a signal stopped the test, so there may be more findings")
        return
    done = f"{report.states:,} of {counted(report.planned_states, 'state')}"
    if report.runs:
        done += f" and {_runs_text(report)}"
    when = f"after {done}, without a finding" if report.states else "before any state was checked"
    report.verdict, report.summary = "undecided", f"a signal stopped the test {when}"


def _states_text(report: CrashReport) -> str:
    return f"{counted(report.states, 'state')} of {counted(len(report.operations), 'operation')}"


def _runs_text(report: CrashReport) -> str:
    places = f" at {report.places_hit:,} of {counted(report.places, 'place')}"
    return f"{counted(report.runs, 'run')} with a failure{places if report.places else ''}"


def _read(folder: str) -> Tree:
    try:
        return read_tree(folder)
    except OSError as error:
        raise UsageError(
            f"{error.filename} cannot be copied ({error.strerror}): test a folder that you can "
            "read, and that nothing else changes."
        ) from None


class _CrashTest:
    """One crash test. The constructor records the program, and `run` or `replay` checks states and
    fills in the report. Raises Undecided if no verdict is possible."""

    def __init__(
        self, report: CrashReport, tree: Tree, pool: SandboxPool, progress: Progress
    ) -> None:
        self._report, self._tree, self._pool, self._progress = report, tree, pool, progress
        self._settings = settings = report.settings
        self._checker = checker = Checker(report, tree, pool)
        progress.status = "recording the program"
        run = RecordedRun.of(pool.call("record", checker.timeout))
        report.notes += run.notes
        checker.require(run.outcome, "the program", "without any crash")
        report.operations, report.preparations = run.operations, run.preparations
        if all(operation.verb.startswith(("sync", "touch")) for operation in report.operations):
            raise Undecided(
                f"the program changed nothing in {settings.folder}: name the folder that it writes"
            )
        report.printed, report.program_seconds = run.printed, run.outcome.seconds
        sizes = len(run.printed[0]), len(run.printed[1])
        self._skips_losses = run.has_unseen_syncs and bool({*settings.only} - {KILL})
        if self._skips_losses:
            progress.notice(f"{UNSEEN_SYNCS}, so power losses are not tested.")
            settings = settings._replace(only=[KILL])
        progress.status = f"trying {checker.subject} without a crash"
        self._states = CrashStates(tree, report.operations, sizes, settings)
        self._checks = StateChecks(report, self._states, checker, progress)
        self._final = self._checks.input_of(self._states.last)
        checker.calibrate(CheckInput(tree.state(), (b"", b"")), self._final)

    def run(self, stopper: Stopper, began: float) -> None:
        """Add the findings to the report, also if the test is interrupted, or else give the verdict
        `ok`. `began` is the time from which `--seconds` counts."""
        report, checker, checks = self._report, self._checker, self._checks
        settings = self._settings
        now, end = time.monotonic(), began + (settings.seconds or inf)
        checker.deadline = (now + end) / 2 if settings.failures else end
        try:
            with stopper.interruptible():
                checks.run()
        finally:
            report.check_seconds = time.monotonic() - now
            report.findings = checks.findings()
            self._describe_crashes()
        checker.deadline = end
        with stopper.interruptible():
            if not report.findings:
                self._require_evidence()
            if settings.failures and not checker.has_hung:
                self._inject_failures()
        if not checks.is_stable:
            report.notes.append(f"{checker.subject} both failed and passed in one state")
        if checker.has_hung:
            report.notes.append("the test ended at the first timeout")
        if not report.findings:
            self._pass()

    def _inject_failures(self) -> None:
        report, checker, known = self._report, self._checker, [*self._report.findings]

        def show(_: int = 0) -> None:
            self._progress.status = f"{counted(report.runs, 'run')} with a failure made"

        show()
        try:
            if not checker.is_late:
                report.findings = known + self._failure_runs().findings(known, show)
        except Undecided as reason:
            if report.findings:
                report.notes.append(f"--failures has no result: {reason}")
            elif report.runs or not checker.is_late:
                raise Undecided(f"no crash state failed, but {reason}") from None
        if checker.is_late:
            report.notes.append(f"--seconds ended the test after {_runs_text(report)}")

    def _describe_crashes(self) -> None:
        """Record in the report how many crash states were checked and how many failed. Add notes on
        what was not tested, and on temporary files that a crash leaves behind."""
        report, states, outcomes = self._report, self._states, self._checks.outcomes
        report.workers, report.states = self._pool.workers, len(outcomes)
        is_cut_short = report.states < report.planned_states
        report.is_sample = not states.is_complete or is_cut_short
        failed = {number for finding in report.findings for number in finding.group.states}
        report.failed_states = len(failed)
        report.crashes = {c: (n, n in failed) for c, n in states.numbers.items() if n in outcomes}
        if leftover := max((outcome.leftover for outcome in outcomes.values()), default=""):
            report.notes.append(f"a crash can leave files that no run removes, such as {leftover}")
        if is_cut_short and not self._checker.has_hung:
            report.notes.append(
                f"{report.states:,} of {report.planned_states:,} states were checked"
            )
        if outcomes and report.is_sample and not self._checker.has_hung:
            kills = len({crash.point for crash in report.crashes if crash.kind == KILL} - {0})
            losses = len({crash.point for crash in report.crashes if crash.kind != KILL})
            report.notes.append(
                f"this is a sample, with the seed {self._settings.seed}: kills after "
                f"{counted(kills, 'operation')}, and power losses after {losses:,}"
            )
        if skipped := [kind for kind in KINDS[1:] if kind not in self._settings.only]:
            report.notes.append(f"not tried: {', '.join(skipped)}")
        if report.findings and self._skips_losses:
            report.notes.append(f"power losses were not tested, since {UNSEEN_SYNCS}")
        if any(one.problem.startswith("until") for one in report.findings):
            report.notes.append(
                "without a check, existing files must stay whole: if the next run may rebuild "
                "one, remove it before the test, --ignore it, or give a check"
            )

    def _pass(self) -> None:
        """Give the verdict `ok`. Raises Undecided if a requested fault has not taken place."""
        report, has_check = self._report, bool(self._settings.check)
        if self._skips_losses:
            raise Undecided(
                f"no kill failed, but {UNSEEN_SYNCS}: switch that off to test power losses, or "
                "use --only kill"
            )
        require_crashes(report)
        require_failures(report, is_late=self._checker.is_late)
        success = "passed" if has_check else "gave the undisturbed result"
        amount = "a sample of" if report.is_sample else "all"
        report.verdict = "ok"
        report.summary = f"{self._checker.subject} {success} in {amount} {_states_text(report)}"
        if report.runs:
            report.summary += f", and after {_runs_text(report)}"
        if self._settings.keep_names:
            report.summary += ", provided that no name is lost (--keep-names)"
        if not report.runs:
            report.summary += "; --failures adds disk errors and signals"
        if not has_check:
            report.notes.append("only a check can test what a reader finds before the next run")

    def replay(self, evidence: EvidenceFolder, stopper: Stopper) -> None:
        """Check only the state with the number given by `--replay`, and save it in the evidence
        folder."""
        report, wanted = self._report, self._settings.replay
        self._progress.status = f"checking state {wanted}"
        with stopper.interruptible():
            crash, left, outcome, problem = self._check_one(wanted)
        report.kept = left.save(evidence.keep(True), wanted)
        report.crashes = {crash: (wanted, bool(problem))}
        report.verdict, report.output = ("failed", outcome.output) if problem else ("ok", "")
        result = problem or f"{self._checker.subject} passed"
        report.summary = f"state {wanted} is in {report.kept}, and there {result}"

    def _check_one(self, wanted: int) -> tuple[Crash, CheckInput, CheckOutcome, str]:
        report, checker = self._report, self._checker
        if crash := self._states.plan().get(wanted):
            outcome = checker.check_alone(left := self._checks.input_of(crash))
            problem = checker.problem(outcome) if checker.fails(outcome) else ""
            report.states = report.planned_states = 1
            report.failed_states = int(bool(problem))
            report.notes.append(f"state {wanted} is a {crash_text(crash)}")
        else:
            runs = self._failure_runs() if self._settings.failures else None
            if not runs or wanted not in runs.plan:
                count = len(self._states.digests) + (len(runs.plan) if runs else 0)
                raise UsageError(f"There is no state {wanted}: give a number from 1 to {count}.")
            if not (run := runs.run(wanted)):
                raise Undecided(f"the program took another path, and did not reach state {wanted}")
            crash, left, outcome, problem = run.crash, run.left, run.outcome, run.problem
            report.runs, report.failed_runs = 1, int(bool(problem))
            report.notes.append(
                f"state {wanted} is left if {crash_text(crash)}; the exit code is {left.exit_code}"
            )
        return crash, left, outcome, problem

    def _failure_runs(self) -> FailureRuns:
        first_number = len(self._states.digests) + 1
        return FailureRuns(self._report, self._tree, self._pool, self._checker, first_number)

    def _require_evidence(self) -> None:
        """Raise Undecided if a test without findings proves nothing, for example because the check
        never looked at a file that the program changed."""
        self._checker.require_repeatable(self._checks.is_stable)
        if difference := self._checker.after.difference:
            raise Undecided(
                f"a second run changes the result even without a crash ({difference}): "
                "give a check that knows the right results"
            )
        paths = {*differences(self._tree.state(), self._final.state)}
        for one in self._report.operations:
            paths.update(() if one.verb.startswith("sync") else (one.path, one.new_path))
        paths.discard("")
        if not self._settings.check:
            if all(map(self._settings.ignores, paths)):
                raise Undecided("all files that the program changes are ignored: give a check")
            return
        if self._settings.check_needs_output and not self._report.printed[0]:
            raise Undecided("the check takes the printed text, but nothing was printed to stdout")
        # A check can also notice a new or removed file by listing its folder.
        for path in self._final.state.keys() ^ self._tree.state().keys():
            paths.add(path[: path.rfind("/") + 1])
        ends = [self._final]
        if self._settings.failures:  # the check may test only runs that have succeeded
            ends.append(self._final._replace(exit_code=0))
        if not any(self._checker.looks_at(end, [*paths]) for end in ends):
            raise Undecided(
                "the check looked at no file that the program changed: let it open them itself, "
                f"in {self._settings.folder}"
            )
