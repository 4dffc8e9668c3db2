"""Decides whether a crash test without findings has tried enough for the verdict `ok`."""

from __future__ import annotations

from engine.testing.chaos.power_loss.journal import CUT, SYNC, WRITE
from engine.testing.crash.failures import planned_injections, targets_of
from engine.testing.crash.report import CrashReport
from engine.testing.crash.settings import FAILURE_KINDS, KILL, POWER_LOSS, STATES_MIN, TORN
from engine.testing.crash.tree import ATTRIBUTES, NEW, Undecided, counted


def require_crashes(report: CrashReport) -> None:
    """Raise Undecided if a sample is too small, or lacks a requested kind of crash.

    A kind that has nothing to lose in this program needs no state of its own: it leaves the same
    files as a kill.
    """
    settings = report.settings
    missing = {*settings.only} - {KILL} - {crash.kind for crash in report.crashes}
    if report.is_sample:
        flag = "--seconds" if report.states < report.planned_states else "--max-states"
        if report.states < min(STATES_MIN, report.planned_states):
            raise Undecided(
                f"only {counted(report.states, 'state')} could be checked: raise {flag}"
            )
        if lacking := sorted(missing & _possible_losses(report)):
            raise Undecided(f"the sample has no {' and no '.join(lacking)}: raise {flag}")
    if missing:
        kinds = " or ".join(sorted(missing))
        report.notes.append(f"a {kinds} loses nothing here, and so is the same as a kill")


def _possible_losses(report: CrashReport) -> set[str]:
    steps = {kind for operation in report.operations for kind, *_ in operation.steps}
    if steps & {WRITE, CUT}:
        return {POWER_LOSS, TORN}
    changes_names = steps - {SYNC, NEW, ATTRIBUTES}
    return {POWER_LOSS} if changes_names and not report.settings.keep_names else set()


def require_failures(report: CrashReport, *, is_late: bool) -> None:
    """Raise Undecided if a requested kind of failure was never injected. If all kinds are
    requested, as by default, those that fit none of the program's calls are not needed."""
    settings = report.settings
    missing = {*settings.failures} - {crash.kind for crash in report.crashes}
    targets = targets_of(report.operations, report.preparations, ())
    plan = planned_injections(targets, [*missing], settings.seed)
    if lacking := sorted({injection.failure.kind for _, injection in plan}):
        advice = "raise --seconds" if is_late else "raise --max-runs"
        if not is_late and report.runs < settings.max_runs:
            advice = "raise --max-runs, and let the program take the same path in each run"
        raise Undecided(f"no run met {' or '.join(lacking)}: {advice}")
    if missing:
        clause = f"the program makes no call for {', '.join(sorted(missing))}"
        if {*settings.failures} != {*FAILURE_KINDS}:
            raise Undecided(f"{clause}: choose other --failures")
        report.notes.append(clause)
