"""The files that `engine verify` reads: histories of each model, and traces of a Raft group.

The first byte of an input selects a valid sample. The rest is either a whole file of the same kind,
or edits of the sample, most of which keep it valid JSON and so reach the code behind the parser.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from functools import cache
from io import BytesIO, StringIO
from unittest.mock import patch

from verify.oracles import search_orders
from verify.test_trace_checker import MEMBERS, valid_trace

from engine.errors import UsageError
from engine.kernels.history_parser import LineParser
from engine.verify import trace_checker, trace_rules, visualization  # noqa: F401 - imported early for coverage
from engine.verify.history import Operation, _parse_line, history_lines, read_history
from engine.verify.linearizable import group_by_key
from engine.verify.models import MODELS
from engine.verify.store_model import StoreModel
from engine_cmd.instruments import verify
from targets import rows, scratch_folder

KERNELS = ("history_parser", "histories", "linearizability")
ROUNDS = 2000
VALUES = (
    None, True, False, 0, 1, 2, 3, 4, -1, 1 << 31, 10**12, (1 << 63) - 1, -(1 << 63) + 1, 1 << 64,
    1.5, "", "a", "b", "x", "<a>", "é", "\ud800", "\0", [], [1], [1, 2], [[1, 2]], ["a", 1, 1], {},
    "ok", "unknown", "fail", "maybe", "get", "put", "append", "range", "leader", "follower",
)  # fmt: skip
NOT_JSON = (b"01", b"-", b"1e", b"[1,]", b"[1 2]", b'"\\x"', b'"\t"', b'"\xff"', b"NaN", b"nul")
TOKENS = (*[json.dumps(value).encode() for value in VALUES], *NOT_JSON, b"\\", b",", b"\n", b"\f")
VALUE = re.compile(rb'"[^"]*":|("[^"]*"|[-\w.]+|\[\])')
NEXT_FILE = b"\f"
OPERATIONS_MAX = 12
"""Longest history that is searched: the time can grow exponentially."""
HISTORIES = (
    ("register", ("write", "a", None), ("read", (), "a"), ("cas", ("a", 1), True), ("get", (), 1)),
    ("append", ("put", "a", None), ("append", "b", None), ("get", (), "ab")),
    ("versioned", ("put", ("a", 0), "ok"), ("put", ("b", 0), "version"), ("get", (), ("a", 1))),
    ("lock", ("acquire", "a", True), ("acquire", (), False), ("release", "a", True)),
    ("store", ("append", ("a", "<a>"), (1, 1)), ("append", ("a", "<b>"), (2, 2)),
     ("get", "a", ("<a><b>", 2, 2)), ("range", (), ("a", "<a><b>", 2, 2))),
    ("store", ("put", ("a", "x"), (1, 1)), ("append", ("a", "y"), (2, 2)),
     ("cas", ("a", "xy", "z"), (True, 3, 3)), ("cas_revision", ("a", 3, "x"), (True, 4, 4)),
     ("put_version", ("a", 9, "y"), "maybe"), ("txn", ("a", "x", "b", "z"), (True, 5)),
     ("delete", "a", True), ("range", (), ("b", "z", 5, 1)), ("get", "b", ("z", 5, 1))),
)  # fmt: skip


@cache
def samples() -> list[tuple[str, bytes]]:
    """Return valid files, each with its model or "trace"."""
    found = []
    for model, *calls in HISTORIES:
        operations = [
            Operation(at, kind, "x", argument, at, at + 1, result)
            for at, (kind, argument, result) in enumerate(calls)
        ]
        found.append((model, "".join(history_lines(operations)).encode()))
    trace = valid_trace()
    trace.write(2, 2, ["base", 2, 1, [1, 2, 3], []])
    trace.add(2, "load", last=2, term=1)
    trace.add(3, "life", term=2, vote=3, lost=[1, 1])
    del trace.rows[trace.find(1, "end")]
    trace.write(1, 4, ["append", 3, [[1, 2, 5, [1, 2], [1, 2, 3]]]])
    trace.add(1, "end")
    files = [
        "".join(json.dumps(row) + "\n" for node, row in trace.rows if node == member).encode()
        for member in MEMBERS
    ]
    return [*found, ("trace", NEXT_FILE.join(files)), ("trace", files[0])]


def seeds() -> Iterator[bytes]:
    for number, (_, text) in enumerate(samples()):
        yield bytes([2 * number]) + text[:1000]
        yield bytes([2 * number + 1, 0, 5, 3])


def check(data: bytes) -> None:
    number, is_edited = divmod(sum(data[:1]), 2)
    model, sample = samples()[number % len(samples())]
    text = edited(sample, data[1:]) if is_edited else data[1:]
    if model == "trace":
        with suppress(UsageError), patch.object(trace_rules, "START_ENTRIES_MAX", 1000):
            assert run(text.split(NEXT_FILE, 2), "--trace") in (0, 1, 5)
    else:
        check_history(text, model)


def edited(text: bytes, edits: bytes) -> bytes:
    """Replace values by others, and remove or repeat lines."""
    for high, low, choice in rows(edits, 3, 8):
        if choice < 4 * len(TOKENS):
            spans = [match.span() for match in VALUE.finditer(text) if match[1]] or [(0, 0)]
            start, end = spans[(high << 8 | low) % len(spans)]
            text = text[:start] + TOKENS[choice % len(TOKENS)] + text[end:]
        elif lines := text.splitlines(keepends=True):
            lines[low % len(lines)] += lines[high % len(lines)]
            text = b"".join(lines[: high % len(lines)] + lines[high % len(lines) + choice % 2 :])
    return text


def check_history(text: bytes, name: str) -> None:
    """Compare the kernel with `json`, and the command's verdict with a plain search."""
    parser, lines = LineParser(Operation), BytesIO(text).readlines()
    for line in lines:
        if (operation := parser.parse(line)) is not NotImplemented:
            assert repr(operation) == repr(_parse_line(line, "line"))  # types too
    model = MODELS.get(name) or StoreModel()
    try:
        operations = read_history(lines, "history", model.problem)
    except UsageError:
        return
    assert repr(read_history(history_lines(operations), "copy")) == repr(operations)
    if 0 < len(operations) <= OPERATIONS_MAX:
        code = run([text], "--timeout", "never", "--model", name)
        is_legal = all(search_orders(one, model) for one in group_by_key(operations).values())
        if code == 5:  # undecided
            assert is_legal
            assert not any(one.completed and one.kind in ("read", "get") for one in operations)
            return
        # Without a search, the store's model also finds revisions that no store can have had.
        assert code == (not is_legal) or (name, code) == ("store", 1)


def run(files: list[bytes], *flags: str) -> int:
    """Run the command on these files and return its exit code."""
    with scratch_folder() as folder, redirect_stdout(StringIO()):
        paths = [folder / str(number) for number in range(len(files))]
        for path, text in zip(paths, files, strict=True):
            path.write_bytes(text)
        options = ["--json"] * (len(files[0]) % 2)
        options += [] if "--trace" in flags else ["--html", str(folder / "page")]
        return verify.main([*options, *flags, *map(str, paths)])
