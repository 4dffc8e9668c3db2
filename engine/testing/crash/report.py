"""The result of a crash test, as text and as JSON."""

from __future__ import annotations

import os
from collections.abc import Sequence

from engine.record import Record
from engine.terminal import printable
from engine.testing.crash.check_input import CheckInput
from engine.testing.crash.check_output import LINE_LENGTH, reason_lines
from engine.testing.crash.crash_states import Crash
from engine.testing.crash.findings import CAUSES, FailureGroup
from engine.testing.crash.prepared_files import Preparation
from engine.testing.crash.settings import FAILURE_KINDS, KILL, CrashSettings
from engine.testing.crash.tree import FileOperation, Source
from engine.testing.fault_report import FaultReport

PATHS_SHOWN = 5


class CrashFinding(Record):
    """One problem that a crash test found: a group of failed states with the same cause.

    `example` is one of these states, and `problem` and `output` show how its check failed. `kept`
    is the folder in which the example was saved.
    """

    group: FailureGroup
    problem: str
    output: str
    example: CheckInput
    kept: str = ""

    @property
    def explanation(self) -> str:
        return CAUSES[self.group.cause][0].format(path=self.group.path)

    @property
    def cure(self) -> str:
        return self.group.cure


def crash_text(crash: Crash) -> str:
    if crash.kind in FAILURE_KINDS:
        return f"operation {crash.point} {crash.effect}"
    if crash.cuts_write:
        return f"kill during operation {crash.point}: {crash.effect}"
    when = f"after operation {crash.point}" if crash.point else "before the first operation"
    return f"kill {when}" if crash.kind == KILL else f"power loss {when}: {crash.effect}"


def source_text(source: Source) -> str:
    return str(source).removeprefix(f"{os.getcwd()}/")


def _listed(paths: Sequence[str]) -> str:
    text, more = ", ".join(paths[:PATHS_SHOWN]), len(paths) - PATHS_SHOWN
    return f"{text} and {more:,} more" if more > 0 else text


def _loss_lines(group: FailureGroup) -> list[tuple[str, str]]:
    if group.crash.kind == KILL:
        return [("lost", f"no written data and no name: {group.file_systems}")]
    if not group.lost:
        return []
    lost = " and ".join("a name" if one == "name" else one for one in group.lost)
    if group.crash.loses_names:
        lost += "; --keep-names tests without such losses"
    return [("lost", lost), ("remark" if group.remark else "", group.file_systems)]


class CrashReport:
    """Result of a crash test. `verdict` is "ok", "failed" or "undecided", and `summary` gives the
    reason."""

    def __init__(self, settings: CrashSettings) -> None:
        self.settings = settings
        self.verdict, self.summary = "undecided", ""
        self.output = ""
        """Output of the program or check whose failure the summary reports. A long output lacks its
        middle."""
        self.findings: list[CrashFinding] = []
        self.notes: list[str] = []
        self.operations: Sequence[FileOperation] = ()
        self.preparations: Sequence[Preparation] = ()
        self.printed = b"", b""
        self.crashes: dict[Crash, tuple[int, bool]] = {}
        """For each crash that was tried, the number of the state that it leaves, and whether the
        check failed there."""
        self.states = self.failed_states = self.workers = 0
        self.planned_states = 0
        """Number of states that the test checks unless it ends early."""
        self.runs = self.failed_runs = 0
        """Number of runs into which an error or signal was injected, and number of those whose
        check failed."""
        self.places = self.places_hit = 0
        self.is_sample = False
        self.evidence = ""
        self.kept = ""
        """Folder to which the state that `--replay` asked for was written."""
        self.seconds = self.check_seconds = self.program_seconds = 0.0

    def printed_before(self, crash: Crash) -> list[bytes]:
        return [data[:size] for data, size in zip(self.printed, crash.printed, strict=True)]

    def details(self, finding: CrashFinding) -> list[tuple[str, str]]:
        """Return the report's lines about one problem that the test found, as (label, text) pairs
        such as ("cure", …)."""
        group = finding.group
        operation = self.operations[group.operation - 1]
        stdout, stderr = finding.example.printed
        last_line = (stdout or stderr).rstrip().rpartition(b"\n")[2].decode(errors="replace")
        is_rerun = group.crash.kind in FAILURE_KINDS
        return [
            ("at", source_text(operation.source)),
            ("", f"operation {group.operation}: {operation}"),
            *([("also in", _listed(group.other_paths))] if group.other_paths else []),
            ("failure" if is_rerun else "crash", crash_text(group.crash)),
            *([("exit", f"code {finding.example.exit_code}")] if is_rerun else []),
            *([("printed", last_line[:LINE_LENGTH])] if last_line else []),
            ("result", finding.problem),
            *(("", line) for line in reason_lines(finding.output)),
            ("cure", finding.cure),
            *_loss_lines(group),
            ("state", finding.kept),
        ]

    def text(self) -> str:
        return "\n".join(map(printable, self.lines()))

    def lines(self) -> list[str]:
        return self.fault_report().lines()

    def to_json(self) -> dict[str, object]:
        return self.fault_report().to_json()

    def fault_report(self, repeat: str = "", **more_keys: object) -> FaultReport:
        """Return the result as a `FaultReport`, the form that all fault tests share. `repeat` is
        the shell command that repeats the test."""
        lines: list[str] = []
        for finding in self.findings:
            lines += ["", finding.explanation] if lines else [finding.explanation]
            lines += [f"  {label:<8}{text}" for label, text in self.details(finding)]
        lines += [f"  {line}" for line in reason_lines(self.output)]
        lines += [f"note: {note}" for note in self.notes]
        keys = {
            **more_keys,
            "summary": self.summary,
            "output": self.output,
            "notes": self.notes,
            "operations": len(self.operations),
            "states": self.states,
            "planned_states": self.planned_states,
            "failed_states": self.failed_states,
            "runs": self.runs,
            "failed_runs": self.failed_runs,
            "places": self.places,
            "places_hit": self.places_hit,
            "sampled": self.is_sample,
            "workers": self.workers,
            "seconds": round(self.seconds, 3),
            "check_seconds": round(self.check_seconds, 3),
            "kept": self.kept or None,
            "findings": [*map(self._finding_json, self.findings)],
        }
        seed = self.settings.seed
        return FaultReport(self.verdict, self.summary, seed, lines, self.evidence, repeat, keys)

    def _finding_json(self, finding: CrashFinding) -> dict[str, object]:
        group, crash = finding.group, finding.group.crash
        operation = self.operations[group.operation - 1]
        return {
            "cause": group.cause,
            "explanation": finding.explanation,
            "cure": finding.cure,
            "remark": group.remark or None,
            "lost": group.lost,
            "file_systems": group.file_systems or None,
            "path": group.path,
            "other_paths": group.other_paths,
            "operation": {"number": group.operation, "text": str(operation)},
            "source": operation.source._asdict(),
            "crash": {"kind": crash.kind, "after": crash.point, "effect": crash.effect},
            "exit_code": finding.example.exit_code,
            "result": finding.problem,
            "output": finding.output,
            "states": group.states,
            "kept": finding.kept or None,
        }
