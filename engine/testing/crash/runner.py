"""A whole crash test: records the program, checks the states, and confirms each finding."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from engine.errors import RefusedError, UsageError
from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.checker import Checker
from engine.testing.crash.crash_states import Crash, CrashStates
from engine.testing.crash.failure_runs import FailureRuns
from engine.testing.crash.findings import Diagnosis
from engine.testing.crash.folders import read_tree
from engine.testing.crash.isolation import refuse_if_set_aside
from engine.testing.crash.report import CrashFinding, CrashReport, crash_text
from engine.testing.crash.sandbox import CheckOutcome, RecordedRun
from engine.testing.crash.sandbox_pool import SandboxPool
from engine.testing.crash.saved_copies import notes_on_lost_files
from engine.testing.crash.settings import KILL, KINDS, CrashSettings
from engine.testing.crash.tracer import require_tracing
from engine.testing.crash.tree import Tree, Undecided, counted, differences
from engine.testing.fault_report import EvidenceFolder


def run_crash_test(
    settings: CrashSettings,
    evidence: EvidenceFolder,
    progress: Callable[[int], None] = lambda _: None,
) -> CrashReport:
    """Run a crash test and return its report. Raises EngineError.

    An example state of each finding, or the state that `settings.replay` names, is saved in
    `evidence`. `progress` is called with the number of states checked so far.
    """
    refuse_if_set_aside(os.path.realpath(settings.folder))
    settings, began = settings.validated(), time.monotonic()
    report = CrashReport(settings)
    try:
        require_tracing()
        tree = _read(settings.folder)
        with SandboxPool(settings, tree) as pool:
            try:
                test = _CrashTest(report, tree, pool, progress)
                if settings.replay:
                    test.replay(evidence)
                else:
                    test.run(evidence)
            finally:
                report.notes[:0] = notes_on_lost_files(pool.store)
        with suppress(OSError, RefusedError):
            if changed := differences(tree.state(), read_tree(settings.folder).state()):
                report.notes.append(f"the original of {min(changed)} has changed during the test")
    except Undecided as reason:
        report.verdict, report.summary = "undecided", str(reason)
    report.evidence = evidence.keep(False)
    report.seconds = time.monotonic() - began
    return report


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
        self, report: CrashReport, tree: Tree, pool: SandboxPool, progress: Callable[[int], None]
    ) -> None:
        self._report, self._tree, self._pool, self._progress = report, tree, pool, progress
        self._settings = settings = report.settings
        self._checker = checker = Checker(report, tree, pool)
        run = RecordedRun.of(pool.call("record", checker.timeout))
        report.notes += run.notes
        checker.require(run.outcome, "the program", "without any crash")
        report.operations = run.operations
        if all(operation.verb.startswith(("sync", "touch")) for operation in report.operations):
            raise Undecided(
                f"the program changed nothing in {settings.folder}: name the folder that it writes"
            )
        report.printed, report.program_seconds = run.printed, run.outcome.seconds
        sizes = len(run.printed[0]), len(run.printed[1])
        self._states = CrashStates(tree, report.operations, sizes, settings)
        self._final = self._input(self._states.last)
        self._outcomes: dict[int, CheckOutcome] = {}
        checker.calibrate(CheckInput(tree.state(), (b"", b"")), self._final)

    def run(self, evidence: EvidenceFolder) -> None:
        report, checker = self._report, self._checker
        findings, is_stable = self._check_crashes()
        if not is_stable and not checker.has_hung and checker.go_one_at_a_time():
            findings, is_stable = self._check_crashes()
        self._describe_crashes(findings)
        if not findings:
            self._require_evidence(is_stable)
        if self._settings.failures and not checker.has_hung:
            try:
                findings += self._failure_runs().findings(findings, self._progress)
            except Undecided as reason:
                if not findings:
                    raise Undecided(f"no crash state failed, but {reason}") from None
                report.notes.append(f"--failures has no result: {reason}")
        if not is_stable:
            report.notes.append(f"{checker.subject} both failed and passed in one state")
        if checker.has_hung:
            report.notes.append("the test ended at the first timeout")
        report.findings = [
            one._replace(kept=one.example.save(evidence.keep(True), one.group.states[0]))
            for one in findings
        ]
        self._summarize()

    def _describe_crashes(self, findings: list[CrashFinding]) -> None:
        """Record in the report how many crash states were checked and how many failed. Add notes on
        what was not tested, and on temporary files that a crash leaves behind."""
        report, states = self._report, self._states
        report.workers, report.states = self._pool.workers, len(self._outcomes)
        report.is_sample = not states.is_complete or self._checker.has_hung
        failed = {number for finding in findings for number in finding.group.states}
        report.failed_states = len(failed)
        report.crashes = {
            c: (n, n in failed) for c, n in states.numbers.items() if n in self._outcomes
        }
        if leftover := max(outcome.leftover for outcome in self._outcomes.values()):
            report.notes.append(f"a crash can leave files that no run removes, such as {leftover}")
        if report.is_sample and not self._checker.has_hung:
            kills = len({crash.point for crash in report.crashes} - {0})
            losses = len({crash.point for crash in report.crashes if crash.kind != KILL})
            report.notes.append(
                f"this is a sample, with the seed {self._settings.seed}: kills after {kills:,} "
                f"operations, and power losses after {losses:,}"
            )
        if skipped := [kind for kind in KINDS[1:] if kind not in self._settings.only]:
            report.notes.append(f"not tried: {', '.join(skipped)}")

    def _summarize(self) -> None:
        report, has_check = self._report, bool(self._settings.check)
        states = (
            f"{counted(report.states, 'state')} of {counted(len(report.operations), 'operation')}"
        )
        places = f"{report.places_hit:,} of {counted(report.places, 'place')}"
        runs = f"{counted(report.runs, 'run')} with a failure at {places}"
        if report.findings:
            count = counted(len(report.findings), "finding")
            report.verdict = "failed"
            report.summary = f"{count}, in {report.failed_states:,} of {states}"
            if report.runs:
                report.summary += f", and after {report.failed_runs:,} of {runs}"
            return
        success = "passed" if has_check else "gave the undisturbed result"
        amount = "a sample of" if report.is_sample else "all"
        rest = f", and after {runs}" if report.runs else "; --failures adds disk errors and signals"
        report.verdict = "ok"
        report.summary = f"{self._checker.subject} {success} in {amount} {states}{rest}"
        if not has_check:
            report.notes.append("only a check can test what a reader finds before the next run")

    def replay(self, evidence: EvidenceFolder) -> None:
        """Check only the state with the number given by `--replay`, and save it in the evidence
        folder."""
        report, checker, wanted = self._report, self._checker, self._settings.replay
        if crash := next((c for n, c, _ in self._states.distinct() if n == wanted), None):
            outcome = checker.check_alone(left := self._input(crash))
            problem = checker.problem(outcome) if checker.fails(outcome) else ""
            report.states, report.failed_states = 1, int(bool(problem))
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
        report.kept = left.save(evidence.keep(True), wanted)
        report.crashes = {crash: (wanted, bool(problem))}
        report.verdict, report.output = ("failed", outcome.output) if problem else ("ok", "")
        result = problem or f"{checker.subject} passed"
        report.summary = f"state {wanted} is in {report.kept}, and there {result}"

    def _failure_runs(self) -> FailureRuns:
        first_number = len(self._states.digests) + 1
        return FailureRuns(self._report, self._tree, self._pool, self._checker, first_number)

    def _check_crashes(self) -> tuple[list[CrashFinding], bool]:
        """Check all crash states, group the failures by cause, and repeat one example of each group
        alone.

        Return the findings whose example failed again, and whether all examples did.
        """
        checker, states = self._checker, self._states
        known = {states.first: checker.before, states.last: checker.after}
        self._outcomes, began = {}, time.monotonic()

        def inputs() -> Iterator[tuple[int, CheckInput]]:
            for number, crash, state in states.distinct():
                if crash in known:
                    self._outcomes[number] = known[crash]
                else:
                    yield number, CheckInput(state, self._report.printed_before(crash))

        for number, outcome in checker.check_all(inputs()):
            self._outcomes[number] = outcome
            self._progress(len(self._outcomes))
        self._report.check_seconds = time.monotonic() - began
        failed = {number: checker.fails(outcome) for number, outcome in self._outcomes.items()}
        groups, findings = Diagnosis(states, failed, bool(checker.after.difference)).groups, []
        for group in groups:
            example, outcome = self._input(group.crash), self._outcomes[group.states[0]]
            if checker.fails_again(example, outcome):
                output = outcome.output if outcome.exit_code != 0 else ""
                findings.append(CrashFinding(group, checker.problem(outcome), output, example))
        return findings, len(findings) == len(groups)

    def _require_evidence(self, is_stable: bool) -> None:
        """Raise Undecided if a test without findings proves nothing, for example because the check
        never looked at a file that the program changed."""
        self._checker.require_repeatable(is_stable)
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

    def _input(self, crash: Crash) -> CheckInput:
        return CheckInput(self._states.state_of(crash), self._report.printed_before(crash))
