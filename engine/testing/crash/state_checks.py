"""Checks the crash states of a recording, and turns the failures into findings."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.checker import Checker
from engine.testing.crash.crash_states import Crash, CrashStates
from engine.testing.crash.findings import Diagnosis
from engine.testing.crash.progress import Progress
from engine.testing.crash.report import CrashFinding, CrashReport
from engine.testing.crash.sandbox import CheckOutcome
from engine.testing.crash.settings import KILL


class StateChecks:
    """The checks of all crash states. `findings` may be called after `run` was interrupted.

    Checks that run in parallel can disturb each other, so a failure counts only after it was
    repeated alone.
    """

    def __init__(
        self, report: CrashReport, states: CrashStates, checker: Checker, progress: Progress
    ) -> None:
        self._report, self._states, self._checker = report, states, checker
        self._progress = progress
        self.outcomes: dict[int, CheckOutcome] = {}
        self._failed: set[int] = set()
        self._fails_again: dict[int, bool] = {}

    @property
    def is_stable(self) -> bool:
        """Return whether each failure that was repeated has failed again."""
        return all(self._fails_again.values())

    def run(self) -> None:
        """Check the states until the checker must stop, and repeat an example of each cause."""
        checker, states = self._checker, self._states
        self._progress.status = "listing the states"
        self._report.planned_states = len(states.plan())
        self._add([(states.numbers[states.first], checker.before)])
        if states.last in states.numbers:
            self._add([(states.numbers[states.last], checker.after)])
        self._check_the_rest()
        if not self.is_stable and not checker.must_stop and checker.go_one_at_a_time():
            doubtful = {number for number in self._failed if not self._fails_again.get(number)}
            self.outcomes = {n: one for n, one in self.outcomes.items() if n not in doubtful}
            self._failed -= doubtful
            self._fails_again = dict.fromkeys(self._failed, True)
            self._check_the_rest()
            self._fails_again |= dict.fromkeys(doubtful - self.outcomes.keys(), False)

    def _check_the_rest(self) -> None:
        checker, states = self._checker, self._states
        inputs = (
            (number, CheckInput(state, self._report.printed_before(states.crashes[number])))
            for number, state in states.in_fair_order(self.outcomes)
        )

        def next_inputs(*, until_failure: bool) -> Iterator[tuple[int, CheckInput]]:
            while not checker.must_stop and not (until_failure and self._failed):
                if not (numbered := next(inputs, None)):
                    return
                yield numbered

        # The first failure is repeated at once, so that a test that is stopped has a verdict.
        self._add(checker.check_all(next_inputs(until_failure=True)))
        if self._failed:
            self._repeat(first := min(self._failed), states.crashes[first])
        if self.is_stable or not checker.is_parallel:
            self._add(checker.check_all(next_inputs(until_failure=False)))
        if checker.has_hung:
            self._find_first_failed_kill()
        for group in self._diagnosis().groups:
            self._repeat(group.states[0], group.crash)

    def _find_first_failed_kill(self) -> None:
        """Bisect the unchecked kills before the first failed one, to find the true cause."""
        crashes = self._states.crashes
        kills = sorted((one, n) for n, one in crashes.items() if one.kind == KILL and not one.node)
        end = next((i for i, (_, n) in enumerate(kills) if n in self._failed), 0)
        start = max((i + 1 for i in range(end) if kills[i][1] in self.outcomes), default=0)

        def fails(kill: tuple[Crash, int]) -> bool:
            self._add([(kill[1], self._checker.check_alone(self.input_of(kill[0])))])
            return kill[1] in self._failed

        bisect_left(kills, True, start, end, key=fails)

    def _add(self, results: Iterable[tuple[int, CheckOutcome]]) -> None:
        for number, outcome in results:
            self.outcomes[number] = outcome
            if self._checker.fails(outcome):
                self._failed.add(number)
            self._progress.status = (
                f"{len(self.outcomes):,} of {self._report.planned_states:,} states checked, "
                f"{len(self._failed):,} failed"
            )

    def _repeat(self, number: int, crash: Crash) -> None:
        if number not in self._fails_again:
            self._progress.status = f"repeating the failed check of state {number}"
            outcome = self.outcomes[number]
            self._fails_again[number] = self._checker.fails_again(self.input_of(crash), outcome)

    def _diagnosis(self) -> Diagnosis:
        failed = {number: number in self._failed for number in self.outcomes}
        return Diagnosis(self._states, failed, bool(self._checker.after.difference))

    def findings(self) -> list[CrashFinding]:
        """Return one finding for each cause whose example has failed again.

        After an interruption, an example that was not repeated counts too, if all repetitions so
        far have confirmed their failure.
        """
        if not any(self._fails_again.values()):
            return []
        findings = []
        for group in self._diagnosis().groups:
            if self._fails_again.get(number := group.states[0], self.is_stable):
                outcome = self.outcomes[number]
                output = outcome.output if outcome.exit_code != 0 else ""
                problem, example = self._checker.problem(outcome), self.input_of(group.crash)
                findings.append(CrashFinding(group, problem, output, example))
        return findings

    def input_of(self, crash: Crash) -> CheckInput:
        return CheckInput(self._states.state_of(crash), self._report.printed_before(crash))
