"""Report of a fault test that a signal may have stopped."""

from __future__ import annotations

from signal import Signals

from engine.testing.fault_report import FaultReport
from engine_cmd.instruments.reporting import print_report
from engine_cmd.instruments.verdicts import StoppedBySignal


def print_outcome(report: FaultReport, stopped_by: int | None, *, as_json: bool) -> int:
    """Print a report, and return the exit code of its verdict.

    If the signal `stopped_by` ended the test before it found a failure, the verdict is `undecided`,
    and StoppedBySignal is raised after the report.
    """
    if not stopped_by or report.verdict == "failed":
        return print_report(report, as_json=as_json)
    reason = f"{Signals(stopped_by).name} stopped the test, which had found no failure until then"
    keys = {**report.own_keys, "verdict": "undecided", "error": reason}
    print_report(
        report._replace(verdict="undecided", reason=reason, own_keys=keys), as_json=as_json
    )
    raise StoppedBySignal(stopped_by)
