"""A whole crash test: records the program, checks the states, and confirms each finding."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from typing import Any

from engine.errors import RefusedError, UsageError
from engine.testing.crash.crash_states import Crash, CrashStates
from engine.testing.crash.findings import Diagnosis, FailureGroup
from engine.testing.crash.folders import FolderWriter, read_tree
from engine.testing.crash.isolation import refuse_if_set_aside
from engine.testing.crash.report import CrashFinding, CrashReport, crash_text
from engine.testing.crash.sandbox import CheckOutcome, RecordedRun
from engine.testing.crash.sandbox_pool import Request, SandboxPool
from engine.testing.crash.settings import KILL, KINDS, CrashSettings
from engine.testing.crash.tracer import require_tracing
from engine.testing.crash.tree import (
    FileOperation,
    Source,
    State,
    Tree,
    Undecided,
    counted,
    differences,
)

TIMEOUT_SECONDS, TIMEOUT_FACTOR = 30, 20
"""A check hangs after these seconds, plus this multiple of its time without a crash."""
HANGS_MAX = 2


def run_crash_test(
    settings: CrashSettings, progress: Callable[[int], None] = lambda _: None
) -> CrashReport:
    """Run a test; `progress` gets the number of checked states. Raises EngineError."""
    refuse_if_set_aside(os.path.realpath(settings.folder))
    settings, began = settings.validated(), time.monotonic()
    report = CrashReport(settings)
    try:
        require_tracing()
        tree = _read(settings.folder)
        with SandboxPool(settings, tree) as pool:
            test = _CrashTest(settings, tree, pool, report, progress)
            if settings.replay:
                test.replay()
            else:
                test.run()
        with suppress(OSError, RefusedError):
            if changed := differences(tree.state(), read_tree(settings.folder).state()):
                report.notes.append(f"the original of {min(changed)} has changed during the test")
    except Undecided as reason:
        report.verdict, report.summary = "undecided", str(reason)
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
    """Records the program, and then fills in the report. Raises Undecided."""

    def __init__(
        self,
        settings: CrashSettings,
        tree: Tree,
        pool: SandboxPool,
        report: CrashReport,
        progress: Callable[[int], None],
    ) -> None:
        self._settings, self._tree, self._pool = settings, tree, pool
        self._report, self._progress = report, progress
        self._timeout = settings.timeout or inf
        self._subject = "the check" if settings.check else "the next run"
        run = RecordedRun(*pool.call("record", self._timeout))
        report.notes += run.notes
        self._require(CheckOutcome(*run.outcome), "the program", "without any crash")
        report.operations = [
            FileOperation._make((*one[:-1], Source(*one[-1]))) for one in run.operations
        ]
        if all(operation.verb.startswith(("sync", "touch")) for operation in report.operations):
            raise Undecided(
                f"the program changed nothing in {settings.folder}: name the folder that it writes"
            )
        report.printed, self._is_traced = run.printed, run.crosses_border
        sizes = len(run.printed[0]), len(run.printed[1])
        self._states = CrashStates(tree, report.operations, sizes, settings)
        self._final = self._states.state_of(self._states.last)
        if not settings.check:
            pool.share("expect", self._packed(self._final))
        self._outcomes: dict[int, CheckOutcome] = {}
        self._before, self._after = self._check_without_crash()

    def _check_without_crash(self) -> tuple[CheckOutcome, CheckOutcome]:
        """Check the folder before and after the run: a failure there is not one of a crash."""
        ends, has_check = (self._states.first, self._states.last), bool(self._settings.check)
        requests = map(self._request, ends, (self._tree.state(), self._final))
        outcomes = [
            CheckOutcome(*one) for _, one in sorted(self._pool.results(enumerate(requests)))
        ]
        for index, crash in enumerate(ends):
            if outcomes[index].has_failed and outcomes[index].exit_code is not None:
                outcomes[index] = self._check_alone(crash)
                if not outcomes[index].has_failed:
                    self._go_one_at_a_time()
        before, after = outcomes
        if has_check:
            self._require(after, "the check", "after a run without any crash")
            advice = "which an early crash leaves: let it accept that, or put the first files there"
            self._require(before, "the check", f"on the folder as it is before the run, {advice}")
        elif before.has_failed:
            self._report.output = before.output if before.exit_code else ""
            raise Undecided(
                f"two runs from the same start differ ({self._problem(before, 'the second')}): "
                "give a check, or ignore the files that vary"
            )
        slowest = max(before.seconds, after.seconds)
        self._timeout = self._settings.timeout or TIMEOUT_SECONDS + TIMEOUT_FACTOR * slowest
        return before, after

    def run(self) -> None:
        report, states = self._report, self._states
        groups, is_stable = self._find_failures()
        if not is_stable and self._go_one_at_a_time():
            groups, is_stable = self._find_failures()
        report.workers, report.states = self._pool.workers, len(self._outcomes)
        report.is_sample = not states.is_complete
        report.failed_states = sum(len(group.states) for group in groups)
        failed = {number for group in groups for number in group.states}
        report.crashes = {
            c: (n, n in failed) for c, n in states.numbers.items() if n in self._outcomes
        }
        for group in groups:
            outcome = self._outcomes[number := group.states[0]]
            problem, kept = self._problem(outcome, self._subject), self._keep(number, group.crash)
            output = outcome.output if outcome.exit_code != 0 else ""
            report.findings.append(CrashFinding(group, problem, output, kept))
        if leftover := max(outcome.leftover for outcome in self._outcomes.values()):
            report.notes.append(f"a crash can leave files that no run removes, such as {leftover}")
        if not is_stable:
            report.notes.append(f"{self._subject} both failed and passed in one state")
        scope = (
            f"{counted(report.states, 'state')} of {counted(len(report.operations), 'operation')}"
        )
        if report.is_sample:
            kills = len({crash.point for crash in report.crashes} - {0})
            losses = len({crash.point for crash in report.crashes if crash.kind != KILL})
            report.notes.append(
                f"this is a sample, with the seed {self._settings.seed}: kills after {kills:,} "
                f"operations, and power losses after {losses:,}"
            )
        if skipped := [kind for kind in KINDS[1:] if kind not in self._settings.only]:
            report.notes.append(f"not tried: {', '.join(skipped)}")
        if groups:
            report.verdict = "failed"
            report.summary = f"{counted(len(groups), 'finding')}, in {len(failed):,} of {scope}"
            return
        self._require_evidence(is_stable)
        success = "passed" if self._settings.check else "gave the undisturbed result"
        amount = "a sample of" if report.is_sample else "all"
        report.verdict, report.summary = "ok", f"{self._subject} {success} in {amount} {scope}"
        if not self._settings.check:
            report.notes.append("only a check can test what a reader finds before the next run")

    def replay(self) -> None:
        """Check one state, and leave it in a folder."""
        report, wanted = self._report, self._settings.replay
        crash = next((c for number, c, _ in self._states.distinct() if number == wanted), None)
        if crash is None:
            count = len(self._states.digests)
            raise UsageError(f"There is no state {wanted}: give a number from 1 to {count}.")
        report.kept, outcome = self._keep(wanted, crash), self._check_alone(crash)
        report.states, report.failed_states = 1, int(self._fails(outcome))
        report.crashes = {crash: (wanted, self._fails(outcome))}
        report.notes.append(f"state {wanted} is a {crash_text(crash)}")
        report.verdict, result = "ok", f"{self._subject} passed"
        if self._fails(outcome):
            report.verdict, result = "failed", self._problem(outcome, self._subject)
            report.output = outcome.output
        report.summary = f"state {wanted} is in {report.kept}, and there {result}"

    def _find_failures(self) -> tuple[list[FailureGroup], bool]:
        """Check all states, and group the failures by cause. Returns the groups whose example fails
        again when it is checked alone, and whether that holds for all groups."""
        known = {self._states.first: self._before, self._states.last: self._after}
        self._outcomes, hangs, began = {}, 0, time.monotonic()

        def requests() -> Iterator[tuple[int, Request]]:
            for number, crash, state in self._states.distinct():
                if hangs >= HANGS_MAX:
                    return
                if crash in known:
                    self._outcomes[number] = known[crash]
                else:
                    yield number, self._request(crash, state)

        for number, result in self._pool.results(requests()):
            self._outcomes[number] = outcome = CheckOutcome(*result)
            hangs += outcome.exit_code is None
            self._progress(len(self._outcomes))
        self._report.check_seconds = time.monotonic() - began
        failed = {number: self._fails(outcome) for number, outcome in self._outcomes.items()}
        groups = Diagnosis(self._states, failed, bool(self._after.difference)).groups
        confirmed = [group for group in groups if self._fails(self._check_alone(group.crash))]
        return confirmed, confirmed == groups

    def _fails(self, outcome: CheckOutcome) -> bool:
        """Return whether a check has failed because of the crash: it has timed out, or has failed
        with another result than after the undisturbed run."""
        end, usual_end = ((one.exit_code, one.folder_digest) for one in (outcome, self._after))
        return outcome.has_failed and (end != usual_end or outcome.exit_code is None)

    def _require_evidence(self, is_stable: bool) -> None:
        """Raise Undecided unless the absence of findings means something."""
        if not is_stable:
            raise Undecided(f"{self._subject} is not repeatable: let it depend only on the folder")
        if self._after.difference:
            raise Undecided(
                f"a second run changes the result even without a crash ({self._after.difference}): "
                "give a check that knows the right results"
            )
        paths = {*differences(self._tree.state(), self._final)}
        for one in self._report.operations:
            paths.update(() if one.verb.startswith("sync") else (one.path, one.new_path))
        paths.discard("")
        if not self._settings.check:
            if all(map(self._settings.ignores, paths)):
                raise Undecided("all files that the program changes are ignored: give a check")
            return
        if self._settings.check_needs_output and not self._report.printed[0]:
            raise Undecided("the check takes the printed text, but nothing was printed to stdout")
        for path in self._final.keys() ^ self._tree.state().keys():  # a listing shows these
            paths.add(path[: path.rfind("/") + 1])
        request = self._packed(self._final), self._report.printed, self._timeout, [*paths]
        if not self._pool.call("looks_at", *request):
            raise Undecided(
                "the check looked at no file that the program changed: let it open them itself, "
                f"in {self._settings.folder}"
            )

    def _go_one_at_a_time(self) -> bool:
        """Run all further checks as `_check_alone` does. Returns whether that is a change."""
        if self._pool.workers > 1:
            self._report.notes.append(
                f"{self._subject} failed beside others and passed alone, so it ran one at a time"
            )
        before = self._pool.workers, self._is_traced
        self._pool.workers, self._is_traced = 1, True
        return before != (1, True)

    def _check_alone(self, crash: Crash) -> CheckOutcome:
        """Check a state where neither another check nor the mount can be in the way."""
        *request, _ = self._request(crash, self._states.state_of(crash))
        return CheckOutcome(*self._pool.call(*request, True))

    def _request(self, crash: Crash, state: State) -> Request:
        printed = self._report.printed_before(crash) if self._settings.check else ()
        return "check", self._packed(state), printed, self._timeout, self._is_traced

    def _packed(self, state: State) -> dict[str, Any]:
        """Return a state for sending, with None for file contents that sandboxes already have."""
        known = self._tree.contents
        return {
            p: (n, of, None if data is known.get(n) else data) for p, (n, of, data) in state.items()
        }

    def _require(self, outcome: CheckOutcome, subject: str, circumstance: str) -> None:
        if outcome.has_failed:
            self._report.output = outcome.output
            raise Undecided(f"{self._problem(outcome, subject)} {circumstance}")

    def _problem(self, outcome: CheckOutcome, subject: str) -> str:
        if (code := outcome.exit_code) is None:
            return f"{subject} did not end within {self._timeout:.3g} s"
        if code < 0:
            return f"{subject} was ended by signal {-code}"
        return (
            f"{subject} exited with code {code}"
            if code
            else f"after {subject}, {outcome.difference}"
        )

    def _keep(self, number: int, crash: Crash) -> str:
        """Write a state and its output to new names in `out`, and return the state's path."""
        if not self._settings.out:
            return ""
        path = first = os.path.normpath(f"{self._settings.out}/crash-{number}")
        endings, copies = ("", ".stdout", ".stderr"), 1
        while any(os.path.lexists(path + ending) for ending in endings):
            path = f"{first}-{(copies := copies + 1)}"
        try:
            os.makedirs(path)
            FolderWriter(path).write(self._states.state_of(crash))
            for ending, data in zip(endings[1:], self._report.printed_before(crash), strict=True):
                if data:
                    with open(path + ending, "xb") as file:
                        file.write(data)
        except OSError as error:
            raise UsageError(
                f"{path} cannot be written ({error.strerror}): give another --out."
            ) from None
        return path
