"""Runs the program again once for each injected error or signal, and checks the files that it
leaves.

The runs are made one at a time, since the program may use a port or files outside the folder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from engine.record import Record
from engine.testing.crash.check_input import KILLED, CheckInput
from engine.testing.crash.checker import Checker
from engine.testing.crash.crash_states import Crash, pattern_of
from engine.testing.crash.failures import (
    NO_INJECTION,
    Injection,
    Place,
    Target,
    final_state,
    place_of,
    planned_injections,
    target_of,
    targets_of,
)
from engine.testing.crash.findings import FailureGroup
from engine.testing.crash.report import CrashFinding, CrashReport, source_text
from engine.testing.crash.sandbox import CheckOutcome, RecordedRun
from engine.testing.crash.sandbox_pool import SandboxPool
from engine.testing.crash.settings import FAILURE_KINDS, KILL, SHORT_WRITE
from engine.testing.crash.tree import Tree, Undecided, counted, differences

WAIT_SECONDS, WAIT_FACTOR = 10, 3
"""A run with an injected failure is killed after `WAIT_SECONDS` plus `WAIT_FACTOR` times the
program's usual duration."""
BE_REPEATABLE = "let it depend only on the folder, and on inputs that it can read again"


class FailureRun(Record):
    """Result of one run in which an error or signal was injected: the files that it left, and the
    outcome of the check on them."""

    number: int
    target: Target
    injection: Injection
    crash: Crash
    has_ended: bool
    left: CheckInput
    outcome: CheckOutcome
    problem: str
    """The reason why the state is wrong, or "" if it is right."""
    like_kill: int | None
    """If the program failed without making any further file operation, the number of the operation
    after which a kill leaves the same files. Otherwise None."""


class FailureRuns:
    """Plans and makes the runs of a crash test that inject an error or a signal (`--failures`).

    The states that they leave are numbered from `first_number`. Methods raise Undecided if no
    verdict is possible.
    """

    def __init__(
        self,
        report: CrashReport,
        tree: Tree,
        pool: SandboxPool,
        checker: Checker,
        first_number: int,
    ) -> None:
        self._report, self._settings, self._tree = report, report.settings, tree
        self._pool, self._checker = pool, checker
        self._expected = self._settings.without_ignored(final_state(tree, report.operations, None))
        control = self._control_run()
        self._timeout = (
            self._settings.timeout or WAIT_SECONDS + WAIT_FACTOR * control.outcome.seconds
        )
        recorded, repeated = (
            {pattern_of(target_of(operation)) for operation in operations}
            for operations in (report.operations, control.operations)
        )
        self._stable = recorded & (repeated | {pattern_of(path) for path, _ in tree.walk()})
        again = targets_of(control.operations, control.preparations, self._stable)
        self._calls = Counter(target.call for target in again)
        self._targets = targets_of(report.operations, report.preparations, self._stable)
        plan = planned_injections(self._targets, self._settings.failures, self._settings.seed)
        self.plan = dict(enumerate(plan, first_number))

    def _control_run(self) -> RecordedRun:
        """Run the program once more without any injected failure, and require that it succeeds.
        This shows that a later bad result is due to the failure, and not to running again."""
        timeout = self._checker.timeout_for(self._report.program_seconds)
        run = RecordedRun.of(self._pool.call("rerun", timeout, NO_INJECTION, ()))
        if run.outcome.exit_code is None:
            raise Undecided(f"the program did not end when it ran again: {BE_REPEATABLE}")
        self._checker.require(run.outcome, "the program", f"when it ran again: {BE_REPEATABLE}")
        if self._settings.check:
            left = CheckInput(final_state(self._tree, run.operations, None), run.printed, 0)
            circumstance = "after the program had run again without a failure, with exit code 0"
            self._checker.require(self._checker.check_alone(left), "the check", circumstance)
        return run

    def findings(
        self, known: list[CrashFinding], progress: Callable[[int], None]
    ) -> list[CrashFinding]:
        """Run the program once for each planned error or signal, and return the problems found, one
        per cause and file.

        `known` has the problems that simulated crashes have already shown. A run that leaves the
        same files as one of those kills is added to that problem instead.
        """
        groups = {number: one.group for one in known for number in one.group.states}
        kills: dict[int | None, FailureGroup] = {
            crash.point: groups[number]
            for crash, (number, _) in self._report.crashes.items()
            if crash.kind == KILL and not crash.cuts_write and number in groups
        }
        found: dict[tuple[str, str], CrashFinding] = {}
        is_stable = True
        for run in self._runs():
            progress(self._report.states + self._report.runs)
            self._report.crashes[run.crash] = run.number, bool(run.problem)
            if not run.problem:
                continue
            if run.like_kill in kills:
                kills[run.like_kill].states.append(run.number)
                self._report.failed_runs += 1
                continue
            cause, (_, name) = _cause(run), run.target.place[0]
            if (cause, name) not in found:
                if run.outcome.has_failed and not self._checker.fails_again(run.left, run.outcome):
                    is_stable = False
                    continue
                path = target_of(self._report.operations[run.crash.point - 1]) or "."
                group = FailureGroup(cause, run.crash.point, path, run.crash)
                output = run.outcome.output if run.outcome.exit_code != 0 else ""
                found[cause, name] = CrashFinding(group, run.problem, output, run.left)
                self._report.findings.append(found[cause, name])  # in case of an interruption
            found[cause, name].group.states.append(run.number)
            self._report.failed_runs += 1
        for cause, name in list(found):  # on a full disk, an error follows the short write
            if cause == "short-write-ignored" and (wider := found.get(("error-ignored", name))):
                wider.group.states += found.pop((cause, name)).group.states
        if not found:
            self._checker.require_repeatable(is_stable)
            self._require_a_hit()
        return list(found.values())

    def _runs(self) -> Iterator[FailureRun]:
        """Make the planned runs, and yield those in which the failure was really injected.
        Afterwards add notes to the report about what was not tested."""
        report, started, hung = self._report, 0, set[str]()
        missed, hit = dict[Place, int](), set[Place]()
        for number, (target, injection) in self.plan.items():
            if self._checker.must_stop:
                break
            if started == self._settings.max_runs:
                report.notes.append(
                    f"{started:,} of {len(self.plan):,} possible runs with a failure were made: "
                    "--max-runs allows more"
                )
                break
            if injection.failure.text in hung:
                continue
            is_reached = injection.earlier < self._calls[injection.call]
            if is_reached:
                started += 1
            if is_reached and (run := self.run(number)):
                hit.add(run.target.place)
                report.runs += 1
                if not run.has_ended:
                    hung.add(injection.failure.text)
                    report.notes.append(
                        f"if operation {run.crash.point} {run.crash.effect}, the program does not "
                        f"end within {self._timeout:.3g} s, so that was not tried elsewhere"
                    )
                yield run
            missed.setdefault(target.place, target.point)
        report.places = len({target.place for target, _ in self.plan.values()})
        report.places_hit = len(hit)
        if points := [point for place, point in missed.items() if place not in hit]:
            operation = report.operations[min(points) - 1]
            report.notes.append(
                f"not tested, since later runs took another path: {counted(len(points), 'place')}, "
                f"such as {operation} at {source_text(operation.source)}"
            )

    def run(self, number: int) -> FailureRun | None:
        """Make the planned run with this number, and check the files that it leaves. Return None if
        the program never reached the call that should fail."""
        target, injection = self.plan[number]
        run = RecordedRun.of(self._pool.call("rerun", self._timeout, injection, [*self._stable]))
        if not run.hit:
            return None
        place = place_of(injection.call, run.hit.source)
        if target.place != place and not injection.is_prepared:
            # Threads have changed the order of the calls, so the failure hit another place.
            if not (others := [one for one in self._targets if one.place == place]):
                return None
            target = others[0]
        failure, code = injection.failure, run.outcome.exit_code
        failed_sync = run.hit if injection.call[0] == "sync" and failure.error else None
        state = final_state(self._tree, run.operations, failed_sync)
        left = CheckInput(state, run.printed, _shell_exit_code(code))
        outcome = self._checker.check_alone(left)
        problem = self._checker.problem(outcome) if self._checker.fails(outcome) else ""
        if code == 0 and not (self._settings.check or failure.signal or problem):
            wrong = differences(self._expected, self._settings.without_ignored(state))
            for path in sorted(wrong.keys() & (self._expected.keys() | self._tree.state().keys())):
                problem = problem or f"{path} {wrong[path]}"
        point, effect, like_kill = target.point, failure.text, None
        later = run.operations[run.hit.point if failure.error else run.hit.point + 1 :]
        if injection.is_prepared:
            call = "an allocation" if (verb := injection.call[0]) == "allocate" else f"a {verb}"
            effect = f"is prepared outside the folder, where {call} {effect}"
        elif not later and code != 0:
            like_kill = point if failure.signal else point - 1
        crash = Crash(point, (len(run.printed[0]), len(run.printed[1])), failure.kind, effect)
        return FailureRun(
            number, target, injection, crash, code is not None, left, outcome, problem, like_kill
        )

    def _require_a_hit(self) -> None:
        if not self.plan:
            if not any(planned_injections(self._targets, FAILURE_KINDS, 0)):
                raise Undecided(
                    "the program makes no call that can be made to fail: leave out --failures"
                )
            kinds = ", ".join(self._settings.failures)
            raise Undecided(f"the program makes no call for {kinds}: choose other --failures")
        if not self._report.runs:
            raise Undecided(
                "no run met its failure, since the program took another path when it ran again: "
                f"{BE_REPEATABLE}"
            )


def _shell_exit_code(code: int | None) -> int:
    """Return an exit code as a shell reports it. None means a kill after the timeout."""
    if code is None:
        return KILLED
    return 128 - code if code < 0 else code


def _cause(run: FailureRun) -> str:
    failure, (verb, _) = run.injection.failure, run.injection.call
    if failure.signal:
        return "damaged-by-signal"
    if run.left.exit_code != 0:
        return "damaged-by-error"
    if failure.kind == SHORT_WRITE:
        return "short-write-ignored"
    return "failed-sync-ignored" if verb == "sync" else "error-ignored"
