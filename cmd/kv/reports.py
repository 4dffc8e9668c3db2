"""Output of the `engine kv` verbs that inspect replicas, for one group or a whole sharded store."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from engine.errors import EngineError
from engine.kv.store_parts import CONTROLLER, part_label, part_name
from engine.record import Record
from engine.terminal import print_lines, print_notice
from engine_cmd.flags import print_json

if TYPE_CHECKING:
    from engine.kv.admin.endpoints import ClusterEndpoints
    from engine.kv.admin.status_warnings import StatusWarning
    from engine.shards.deployments.deployment import Deployment


class Report(Record):
    """Result of a verb such as `status`, both as JSON and as lines of text. `error` is the message
    with which the verb fails, or None. `warnings` do not change the exit code."""

    json: dict[str, object]
    lines: list[str]
    error: str | None
    warnings: Sequence[StatusWarning] = ()


def report_parts(store: Deployment, ask: Callable[[ClusterEndpoints], Report]) -> dict[int, Report]:
    """Call `ask` for every group of a sharded store and for its controller, all at the same time.
    Return the reports by group number, with the controller's last. Raises EngineError."""
    from concurrent.futures import ThreadPoolExecutor

    def ask_part(part: int) -> Report:
        try:
            endpoints = store.admin(part)
        except EngineError as error:
            return Report({"replicas": []}, [], store.known_problem(part) or str(error))
        return ask(endpoints)

    parts = [*store.group_numbers(), CONTROLLER]
    with ThreadPoolExecutor(len(parts)) as threads:
        return dict(zip(parts, threads.map(ask_part, parts), strict=True))


def merge_reports(reports: Mapping[int, Report]) -> Report:
    """Merge the reports of all groups and the controller into one. Its JSON has the fields of the
    first group at the top level, and each report in the list `groups`."""
    groups = [
        {"group": part or "controller", **report.json, "error": report.error}
        for part, report in reports.items()
    ]
    lines = [f"{part_label(part)}: {line}" for part, one in reports.items() for line in one.lines]
    errors = [
        f"{part_name(part).capitalize()}: {report.error}"
        for part, report in reports.items()
        if report.error
    ]
    first = next(iter(reports.values()))
    warnings = [one._replace(part=part) for part in reports for one in reports[part].warnings]
    return Report({**first.json, "groups": groups}, lines, " ".join(errors) or None, warnings)


def warnings_json(warnings: Iterable[StatusWarning]) -> dict[str, object]:
    """Return the field "warnings" for the JSON output of a `status` command."""
    return {"warnings": [warning.as_json() for warning in warnings]}


def print_warnings(warnings: Iterable[StatusWarning]) -> None:
    """Print warnings on stderr, so that scripts which parse stdout do not see them. Stdout is
    flushed first, to keep the order on a terminal."""
    for warning in warnings:
        sys.stdout.flush()
        print_notice(f"warning: {warning.message}")


def print_report(flags: Namespace, report: Report, error_class: type[EngineError]) -> int:
    """Print a report, and return the exit code. If the report has an error, raise it as
    `error_class`; with `--json`, print it as a field and return that class's exit code instead."""
    if flags.json:
        print_json({**report.json, "error": report.error})
        return error_class.exit_code if report.error else 0
    print_lines(*report.lines)
    print_warnings(report.warnings)
    if report.error:
        raise error_class(report.error)
    return 0
