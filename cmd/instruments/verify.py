"""`engine verify`: check whether a history is linearizable.

With `--trace`: check event traces of a Raft group against the safety rules.
"""

from __future__ import annotations

import gc
import re
from argparse import Namespace
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import NotFoundError, OutcomeUnknown, UsageError
from engine.terminal import print_lines
from engine_cmd.flags import Parser, print_json, seconds, standard_input
from engine_cmd.instruments.verdicts import run_check

if TYPE_CHECKING:
    from engine.storage.result_file import ResultFile
    from engine.verify.history import Operation
    from engine.verify.line_index import HistoryReader
    from engine.verify.linearizable import KeyResult, Model

EXAMPLES = """\
examples:
  engine verify history.jsonl --model register
  engine verify history.jsonl --model append --html wrong.html --timeout 600
  engine verify run/history.jsonl --model app.py:Counter
  some-program | engine verify - --model lock --json
  engine verify --trace traces/*.jsonl

A history is JSON lines: {client, op, key, args, call, return, result, outcome};
docs/instruments/verify.md describes it, and the models. The exit code is 0 if it is linearizable, 1
if it is not, and 5 if it has no result to check, or the time or memory limit was reached. If the
check itself fails, the code is 70.

--trace takes one file for each member of a Raft group; the format is described in
`engine/replica/event_trace.py`. The exit code is 0 if all safety rules hold, 1 if one is broken,
and 5 if no entry was committed.
"""
MODELS = ("register", "append", "versioned", "lock")
STORE = "store"
"""Name of the model that checks operations on groups of keys of engine's store. Unlike the other
named models it runs in Python."""
VIOLATION_CODE = 1
UNDECIDED_CODE = OutcomeUnknown.exit_code
VIOLATIONS_SHOWN_MAX = 10
"""Number of violations to print; later ones are often consequences of the first."""
CONFIGURATIONS_MAX = 50_000_000
"""Maximum number of search states that the checker visits for one key. Reaching it takes 5 to 10 GB
of memory, and minutes."""


class ModelNames(tuple[str, ...]):
    """Choices of `--model`: a tuple of model names that also accepts any `FILE.py:Class`."""

    __slots__ = ()

    def __contains__(self, name: object) -> bool:
        return ":" in str(name) or super().__contains__(name)


def main(argv: list[str]) -> int:
    """Check one history, or the traces of one group; the verdict is the exit code."""
    return run_check(_verify, argv)


def _verify(argv: list[str]) -> int:
    parser = Parser(
        prog="engine verify",
        description="Check that a history is linearizable, or that the event traces of a Raft "
        "group obey Raft's safety rules.",
        epilog=EXAMPLES,
    )
    help_text = "a file of JSON lines, or - for stdin"
    parser.add_argument("history", metavar="HISTORY", nargs="?", help=help_text)
    help_text = "sequential model of the service, or a replicated class as FILE.py:Class"
    parser.add_argument("--model", choices=ModelNames((*MODELS, STORE)), help=help_text)
    parser.option(
        "--trace",
        "FILE",
        "instead of a history, check the event traces of all members of a Raft group",
        nargs="+",
    )
    parser.option("--html", "FILE", "write an HTML page that shows a violation")
    parser.flag("--force", "replace a file at --html that is not such a page")
    parser.option(
        "--timeout",
        "S",
        "time limit of the check in seconds, or never (default: 60)",
        type=seconds,
        default=60.0,
    )
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    if flags.trace:
        if flags.history or flags.model or flags.html:
            parser.error("--trace cannot be combined with HISTORY, --model or --html")
        return _check_traces(flags.trace, flags.json)
    if flags.history is None or flags.model is None:
        parser.error("give HISTORY and --model, or --trace")
    was_enabled = gc.isenabled()
    gc.disable()  # operations have no cycles, and collections would traverse them again and again
    try:
        return _check_history(flags)
    finally:
        if was_enabled:
            gc.enable()


def _check_history(flags: Namespace) -> int:
    from engine.runtime.process_memory import within_available_memory
    from engine.verify.line_index import LineIndex
    from engine.verify.linearizable import NOT_LINEARIZABLE, Limits, check, overall_verdict

    page = _page_file(flags) if flags.html else None
    model, read = _load_model(flags.model)
    limits, lines = Limits(None, CONFIGURATIONS_MAX, flags.timeout), LineIndex()
    with within_available_memory():
        operations = _read_operations(flags.history, partial(lines.read, read) if page else read)
        results = check(operations, model, limits, explain=True)
    if page and overall_verdict(results) == NOT_LINEARIZABLE:
        from engine.verify.visualization import render_page

        name = "stdin" if flags.history == "-" else flags.history
        html = render_page(results, model, name, lines=lines)
        page.write(html.encode(errors="backslashreplace"))
    return _print_result(flags, len(operations), results, _missing_evidence(operations, model))


def _page_file(flags: Namespace) -> ResultFile:
    """Check `--html`, and remove the page of an earlier check."""
    from engine.storage.result_file import FileKind, ResultFile, module_files

    head = re.compile(rb"<!DOCTYPE html>\n.{,400}\n<title>Not linearizable: ", re.DOTALL)
    kind = FileKind("the page of a violation", head.match, is_private=True)
    inputs = flags.history, flags.model.rpartition(":")[0]
    page = ResultFile("--html", flags.html, kind, inputs=inputs, force=flags.force)
    if page.is_foreign:
        _load_model(flags.model)
        page.check_inputs(module_files())
    page.remove()
    return page


def _missing_evidence(operations: Sequence[Operation], model: Model) -> str | None:
    """Return why this history proves nothing, because even a broken service would pass with it; or
    None if it has results to check."""
    from engine.verify.models import IGNORED, PUT_RESULT

    def is_checked(operation: Operation) -> bool:
        signature = getattr(model, "signatures", {}).get(operation.kind)
        result = signature.result if signature else None
        return result is not IGNORED and not (result is PUT_RESULT and operation.result == "maybe")

    if not any(operation.completed for operation in operations):
        return "No operation succeeded: check that the clients reached the service."
    if not any(operation.completed and is_checked(operation) for operation in operations):
        return "No operation returned a result that could be wrong: let the clients read too."
    return None


def _load_model(name: str) -> tuple[Model, HistoryReader]:
    """Return a model and the function that reads and validates its operations."""
    from engine.verify.history import read_history

    if ":" in name:
        from engine.replicated.definition import load_class
        from engine.replicated.model import ClassModel

        model = ClassModel(load_class(name))
        return model, model.read_history
    if name == STORE:
        from engine.verify.store_model import StoreModel

        store = StoreModel()
        return store, partial(read_history, validate=store.problem)
    from engine.verify.models import MODELS as MODEL_OF

    return MODEL_OF[name], partial(read_history, validate=MODEL_OF[name].validator())


def _check_traces(files: Sequence[str], as_json: bool) -> int:
    from engine.runtime.process_memory import within_available_memory
    from engine.verify.trace_checker import check_traces

    with within_available_memory():
        report = check_traces(files)
    names = ("events", "members", "lives", "elections", "entries")
    counts = {name: getattr(report, name) for name in names}
    violations = report.violations
    verdict, headline, code, reason = "ok", "all rules hold", 0, None
    if violations:
        verdict, headline, code = "violation", "a rule is broken", VIOLATION_CODE
    elif not (report.entries and report.commit):
        verdict, headline, code = "undecided", "undecided", UNDECIDED_CODE
        reason = "No entry was written and committed: trace the group while it has a leader."
    if as_json:
        rows = [violation._asdict() for violation in violations]
        print_json(
            {"verdict": verdict, **counts, "violations": rows, "reason": reason, "error": None}
        )
        return code
    summary = ", ".join(f"{number} {name}" for name, number in counts.items())
    print_lines(f"{headline}: {summary}", *([f"  {reason}"] if reason else []))
    for violation in violations[:VIOLATIONS_SHOWN_MAX]:
        place = f"{violation.file}, line {violation.line}"
        print_lines(f"  {violation.rule}: {violation.what} ({place})")
    if len(violations) > VIOLATIONS_SHOWN_MAX:
        print_lines(f"  and {len(violations) - VIOLATIONS_SHOWN_MAX} more")
    return code


def _read_operations(path: str, read: HistoryReader) -> list[Operation]:
    from engine.bounded_input import limited_lines
    from engine.verify.history import LINE_BYTES_MAX

    name = "stdin" if path == "-" else path
    try:
        with nullcontext(standard_input()) if path == "-" else open(path, "rb") as file:
            return read(limited_lines(file, LINE_BYTES_MAX, name), name)
    except FileNotFoundError:
        raise NotFoundError(f"There is no history {path}.") from None
    except OSError as error:
        raise UsageError(f"{name} cannot be read: {error.strerror}.") from None


def _print_result(
    flags: Namespace, operations: int, results: Sequence[KeyResult], reason: str | None
) -> int:
    from engine.verify.linearizable import NOT_LINEARIZABLE, UNDECIDED, overall_verdict
    from engine.verify.visualization import summarize

    verdict = UNDECIDED if reason else overall_verdict(results)
    html_path = (flags.html or None) if verdict == NOT_LINEARIZABLE else None
    illegal = [result for result in results if result.verdict == NOT_LINEARIZABLE]
    undecided = [result for result in results if result.verdict == UNDECIDED]
    count = f"{_counted(operations, 'operation')} on {_counted(len(results), 'key')}"
    names = {NOT_LINEARIZABLE: "violation", UNDECIDED: "undecided"}
    if flags.json:
        print_json(
            {
                "verdict": names.get(verdict, "ok"),
                "operations": operations,
                "keys": len(results),
                "wrong": [{"key": result.key, "what": summarize(result)} for result in illegal],
                "undecided": [{"key": result.key, "bound": result.bound} for result in undecided],
                "reason": reason,
                "tried": sum(result.tries for result in results),
                "html": html_path,
                "error": None,
            }
        )
    elif verdict == NOT_LINEARIZABLE:
        print_lines(f"not linearizable: {count}, {len(illegal)} of the keys wrong")
        for result in illegal:
            print_lines(f"  {summarize(result)}")
        if html_path is not None:
            print_lines(f"visualization written to {html_path}")
    elif reason:
        print_lines(f"undecided: {count}", f"  {reason}")
    elif verdict == UNDECIDED:
        print_lines(f"undecided: {count}, {len(undecided)} of the keys not checked completely")
        for result in undecided[:10]:
            print_lines(f"  {result.key}: {_limit_reached(result, flags.timeout)}")
    else:
        print_lines(f"linearizable: {count}")
    return {NOT_LINEARIZABLE: VIOLATION_CODE, UNDECIDED: UNDECIDED_CODE}.get(verdict, 0)


def _counted(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _limit_reached(result: KeyResult, timeout: float | None) -> str:
    if result.bound == "memory":
        from engine.runtime.system import out_of_memory

        return f"out of memory. {out_of_memory()}"
    limit = f"--timeout {timeout:g}" if result.bound == "seconds" else f"{CONFIGURATIONS_MAX:,}"
    return f"out of {result.bound} after {result.tries:,} tries; the limit is {limit}"
