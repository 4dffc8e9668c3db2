"""Runs the user's check in each state that a crash can leave.

If the user gave no check, the program itself runs again, and its result is compared with that of a
run without a crash. The crash must also leave the existing files whole.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Any

from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.existing_files import ExistingFiles
from engine.testing.crash.report import CrashReport
from engine.testing.crash.sandbox import CheckOutcome
from engine.testing.crash.sandbox_pool import Request, SandboxPool
from engine.testing.crash.tree import State, Tree, Undecided

TIMEOUT_SECONDS, TIMEOUT_FACTOR = 30, 20
"""A check counts as hung after `TIMEOUT_SECONDS` plus `TIMEOUT_FACTOR` times its duration without a
crash."""
SLOW_SECONDS, SLOW_FACTOR = 3, 5
"""A check that runs in parallel with others is stopped after `SLOW_SECONDS` plus `SLOW_FACTOR`
times its usual duration. It is then repeated alone, with the full timeout."""
BEFORE_RERUN = -1
"""The digest of an outcome whose difference was found in the crash state itself. No hash is -1."""


class Checker:
    """Runs the checks of one crash test in a pool of sandboxes. Call `calibrate` first. Methods
    raise Undecided if no verdict is possible."""

    def __init__(self, report: CrashReport, tree: Tree, pool: SandboxPool) -> None:
        self._report, self._settings, self._tree, self._pool = report, report.settings, tree, pool
        self.subject = "the check" if self._settings.check else "the next run"
        self.timeout = self._slow = min(
            self._settings.timeout or inf, self._settings.seconds or inf
        )
        self.has_hung = False
        """True once a check has timed out while it ran alone, which ends the test."""
        self.deadline = inf
        """Time on the monotonic clock after which no further state or run is begun."""
        self._existing: ExistingFiles | None = None

    @property
    def is_late(self) -> bool:
        return time.monotonic() >= self.deadline

    @property
    def must_stop(self) -> bool:
        return self.has_hung or self.is_late

    @property
    def is_parallel(self) -> bool:
        return self._pool.workers > 1

    def calibrate(self, first: CheckInput, last: CheckInput) -> None:
        """Run the check on the folder as it is before and after a run without a crash, and derive
        the timeouts from its duration.

        Raises Undecided if the check fails there, since its failures could then not be blamed on a
        crash.
        """
        ends = first, last
        if not self._settings.check:
            self._pool.share("expect", self._packed(last.state))
        requests = enumerate(self._request(one, self.timeout) for one in ends)
        outcomes = [CheckOutcome(*one) for _, one in sorted(self._pool.results(requests))]
        for index, one in enumerate(ends):
            if outcomes[index].has_failed and outcomes[index].exit_code is not None:
                outcomes[index] = self.check_alone(one)
                if not outcomes[index].has_failed:
                    self.go_one_at_a_time()
        self.before, self.after = before, after = outcomes
        if self._settings.check:
            self.require(after, "the check", "after a run without any crash")
            advice = "which an early crash leaves: let it accept that, or put the first files there"
            self.require(before, "the check", f"on the folder as it is before the run, {advice}")
        elif before.has_failed:
            self._report.output = before.output if before.exit_code else ""
            raise Undecided(
                f"two runs from the same start differ ({self.problem(before, 'the second')}): "
                "give a check, or ignore the files that vary"
            )
        slowest = max(before.seconds, after.seconds)
        self.timeout = self.timeout_for(slowest)
        self._slow = min(self.timeout, SLOW_SECONDS + SLOW_FACTOR * slowest)
        if not self._settings.check:
            operations = self._report.operations
            self._existing = ExistingFiles(self._tree, operations, last.state, self._settings)

    def timeout_for(self, usual_seconds: float) -> float:
        return self._settings.timeout or TIMEOUT_SECONDS + TIMEOUT_FACTOR * usual_seconds

    def check_all(
        self, inputs: Iterable[tuple[int, CheckInput]]
    ) -> Iterator[tuple[int, CheckOutcome]]:
        """Check numbered states in parallel, and yield (number, outcome). Stop at the first check
        that hangs.

        A slow check may only be waiting for another one, so it is stopped early and repeated alone.
        A real hang thus costs the full timeout only once.
        """
        remaining, running, slow = iter(inputs), dict[int, CheckInput](), list[int]()

        def requests() -> Iterator[tuple[int, Request]]:
            while not slow and (numbered := next(remaining, None)):
                number, running[number] = numbered
                yield number, self._request(running[number], self._slow)

        while True:
            for number, result in self._pool.results(requests()):
                if (outcome := CheckOutcome(*result)).exit_code is None:
                    slow.append(number)
                else:
                    yield number, self._with_damage(running.pop(number), outcome)
            if not slow:
                return
            for number in sorted(slow):
                yield number, self.check_alone(running.pop(number))
                if self.must_stop:
                    return
            if self._slow == self.timeout:
                self.go_one_at_a_time()
            self._slow = self.timeout
            slow.clear()

    def check_alone(self, one: CheckInput) -> CheckOutcome:
        """Check one state while no other check runs. It has the full timeout, unless a check has
        already hung."""
        timeout = self._slow if self.has_hung else self.timeout
        outcome = CheckOutcome(*self._pool.call(*self._request(one, timeout)))
        self.has_hung |= outcome.exit_code is None
        return self._with_damage(one, outcome)

    def _with_damage(self, one: CheckInput, outcome: CheckOutcome) -> CheckOutcome:
        """Return a failure in place of a good outcome if the state has a damaged file."""
        if self._existing is None or self.fails(outcome):
            return outcome
        if damage := self._existing.damage(one.state):
            return outcome._replace(exit_code=0, difference=damage, folder_digest=BEFORE_RERUN)
        return outcome

    def fails_again(self, one: CheckInput, outcome: CheckOutcome) -> bool:
        """Repeat a failed check alone, and return whether it fails again. A check that timed out is
        not repeated, because it has already run alone."""
        return outcome.exit_code is None or self.fails(self.check_alone(one))

    def looks_at(self, one: CheckInput, paths: Sequence[str]) -> bool:
        """Run the user's check on the crash state `one`, and return whether it opens or inspects
        one of these paths."""
        return bool(self._pool.call("looks_at", self._message(one), self.timeout, paths))

    def go_one_at_a_time(self) -> bool:
        """Stop running checks in parallel. Return whether they ran in parallel until now."""
        if self.is_parallel:
            self._report.notes.append(
                f"{self.subject} failed beside others and passed alone, so it ran one at a time"
            )
        before, self._pool.workers = self._pool.workers, 1
        return before > 1

    def fails(self, outcome: CheckOutcome) -> bool:
        """Return whether an outcome is a failure that the crash caused: the check timed out, or it
        failed in a different way than after the run without a crash."""
        end, usual_end = ((one.exit_code, one.folder_digest) for one in (outcome, self.after))
        return outcome.has_failed and (end != usual_end or outcome.exit_code is None)

    def require(self, outcome: CheckOutcome, subject: str, circumstance: str) -> None:
        if outcome.has_failed:
            self._report.output = outcome.output
            raise Undecided(f"{self.problem(outcome, subject)} {circumstance}")

    def require_repeatable(self, is_stable: bool) -> None:
        if not is_stable:
            raise Undecided(f"{self.subject} is not repeatable: let it depend only on the folder")

    def problem(self, outcome: CheckOutcome, subject: str = "") -> str:
        subject = subject or self.subject
        if (code := outcome.exit_code) is None:
            limit = self._slow if outcome.seconds < self.timeout else self.timeout
            return f"{subject} did not end within {limit:.3g} s"
        if code < 0:
            return f"{subject} was ended by signal {-code}"
        if code:
            return f"{subject} exited with code {code}"
        if outcome.folder_digest == BEFORE_RERUN:
            return f"until {subject}, {outcome.difference}"
        return f"after {subject}, {outcome.difference}"

    def _request(self, one: CheckInput, timeout: float) -> Request:
        return "check", self._message(one), timeout

    def _message(self, one: CheckInput) -> CheckInput:
        printed = one.printed if self._settings.check else ()
        return CheckInput(self._packed(one.state), printed, one.exit_code)

    def _packed(self, state: State) -> dict[str, Any]:
        """Return a state as it is sent to a sandbox. The contents of unchanged files, which the
        sandbox already has, are replaced by None."""
        known = self._tree.contents
        return {
            p: (n, of, None if data is known.get(n) else data) for p, (n, of, data) in state.items()
        }
