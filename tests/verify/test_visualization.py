"""The HTML page of a violation: complete, without external resources, and with all text escaped."""

from __future__ import annotations

import itertools
import json
import random
from functools import partial
from html.parser import HTMLParser
from typing import Any

import pytest
from verify.oracles import corrupted, random_history

from engine.verify.history import Operation, history_lines, read_history
from engine.verify.line_index import LineIndex
from engine.verify.linearizable import (
    LINEARIZABLE,
    NOT_LINEARIZABLE,
    KeyResult,
    Limits,
    blocked_operations,
    check,
)
from engine.verify.models import MODELS, Register
from engine.verify.visualization import format_operation, format_value, render_page

HTML_INJECTION = "</script><script>alert(1)</script><b>&amp;'\"\u2028@@DATA@@"
VOID = {"meta", "br", "img", "link", "input"}


class Page(HTMLParser):
    """The page's elements, its data, and the resources that it would load."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.scripts: list[str] = []
        self.words = ""
        self.feed(text)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)
        if tag == "script":
            self.scripts.append("")

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open and self.open[-1] == "script":
            self.scripts[-1] += data
        elif self.open and self.open[-1] != "style":
            self.words += data

    @property
    def keys(self) -> Any:
        return json.loads(self.scripts[0])


def illegal_result(name: str, seed: int = 0) -> KeyResult:
    rng = random.Random(seed)
    while True:
        operations = random_history(rng, name, 12, 3)
        for _ in range(3):
            operations = corrupted(rng, name, operations)
        (judged,) = check(operations, MODELS[name], explain=True)
        if judged.verdict == NOT_LINEARIZABLE:
            return judged


@pytest.mark.parametrize("name", MODELS)
def test_page_has_every_operation_and_order(name: str) -> None:
    for seed in range(20):
        judged = illegal_result(name, seed)
        (key,) = Page(render_page([judged], MODELS[name], "a history")).keys
        assert [box["label"] for box in key["boxes"]] == [
            format_operation(o) for o in judged.operations
        ]
        assert len(key["orders"]) == max(1, len(judged.orders))
        for order, drawn in zip(judged.orders, key["orders"], strict=False):
            assert tuple(drawn["operations"]) == order
            assert drawn["blocked"] == blocked_operations(judged.operations, order)
            assert len(drawn["states"]) == len(order) + 1
        assert key["longest"] == {str(i): at for i, at in judged.longest.items()}
        for box, o in zip(key["boxes"], judged.operations, strict=True):
            assert 0 <= box["from"] <= box["to"] < key["ranks"]
            assert box["unknown"] == (o.returned is None)


def test_each_row_has_one_client_without_overlaps() -> None:
    for seed in range(20):
        (key,) = Page(render_page([illegal_result("register", seed)], MODELS["register"], "h")).keys
        rows: dict[int, list[tuple[int, int, str]]] = {}
        for box in key["boxes"]:
            rows.setdefault(box["row"], []).append((box["from"], box["to"], box["client"]))
        assert set(rows) == set(range(len(key["rows"])))
        for boxes in rows.values():
            boxes.sort()
            assert len({client for _, _, client in boxes}) == 1
            assert all(one[1] < two[0] for one, two in itertools.pairwise(boxes))


def test_page_loads_no_external_resources() -> None:
    read = Page(render_page([illegal_result("lock")], MODELS["lock"], "a history"))
    for tag, attributes in read.elements:
        assert tag not in ("link", "img", "iframe")
        assert not {"src", "href"} & attributes.keys()
    policies = [a["content"] for tag, a in read.elements if a.get("http-equiv")]
    assert policies
    assert str(policies[0]).startswith("default-src 'none';")
    assert "prefers-color-scheme: dark" in render_page([], MODELS["lock"], "")


def test_values_are_escaped() -> None:
    operations = [
        Operation(HTML_INJECTION, "write", HTML_INJECTION, HTML_INJECTION, 0, 1, None),
        Operation(2, "read", HTML_INJECTION, (), 2, 3, HTML_INJECTION + "2"),
    ]
    judged = check(operations, MODELS["register"], explain=True)
    text = render_page(judged, MODELS["register"], HTML_INJECTION)
    assert "alert(1)</script>" not in text
    read = Page(text)
    assert [tag for tag, _ in read.elements].count("script") == 2
    assert "b" not in {tag for tag, _ in read.elements}
    assert read.keys[0]["boxes"][0]["client"] == HTML_INJECTION
    assert f"Not linearizable: {HTML_INJECTION}" in read.words


def test_linearizable_keys_are_not_drawn() -> None:
    operations = [Operation(1, "read", "right", (), 0, 1, None)]
    operations.append(Operation(1, "read", "wrong", (), 0, 1, "x"))
    judged = check(operations, MODELS["register"], explain=True)
    assert [one.verdict for one in judged] == [LINEARIZABLE, NOT_LINEARIZABLE]
    (key,) = Page(render_page(judged, MODELS["register"], "h")).keys
    assert key["key"] == '"wrong"'
    assert key["orders"] == [{"operations": [], "states": ["nothing"], "blocked": [0]}]
    assert key["sentence"].endswith('at the beginning this cannot come: client 1 read → "x".')


@pytest.mark.parametrize("name", MODELS)
def test_red_operations_are_illegal_in_the_state_that_is_shown(name: str) -> None:
    model = MODELS[name]
    for seed in range(200):
        judged = illegal_result(name, seed)
        (key,) = Page(render_page([judged], model, "h")).keys
        for order in key["orders"]:
            state = model.initial
            for index in order["operations"]:
                is_legal, state = model.step(state, judged.operations[index])
                assert is_legal
            assert order["states"][-1] == format_value(state)
            assert order["blocked"]
            assert not any(model.step(state, judged.operations[at])[0] for at in order["blocked"])


def test_violation_whose_orders_are_unknown_blames_no_operation() -> None:
    operations = [Operation(1, "write", "x", "a", 0, 1), Operation(1, "read", "x", (), 2, 3, "b")]

    class Decided(Register):
        def decide(self, operations: list[Operation]) -> tuple[str, list[int]]:
            return NOT_LINEARIZABLE, []

    judged = check(operations, Decided(), Limits(tries=1), explain=True)
    (key,) = Page(render_page(judged, Decided(), "h")).keys
    assert key["orders"][0]["blocked"] == []
    assert key["sentence"].endswith("the search for the longest legal order ran out of tries.")


def test_lines_are_counted_across_empty_failed_and_equal_ones() -> None:
    read = Operation(1, "read", "x", (), 5, 6, "fail")
    others = Operation(2, "write", "x", "fail", 0), Operation(2, "write", "y", "a", 0, 1)
    wrong, write, other = history_lines([read, *others])
    failed = write.replace('"unknown"', '"f\\u0061il"')
    late = failed.replace('"call": 0', '"call": 7')
    source = [
        "\N{BYTE ORDER MARK}\n",
        other,
        failed.replace("write", "?"),
        wrong,
        failed,
        wrong,
        late,
    ]
    lines, model = LineIndex(), MODELS["register"]
    reader = partial(read_history, validate=model.validator())
    judged = check(lines.read(reader, map(str.encode, source), "h"), model, explain=True)
    (key,) = Page(render_page(judged, model, "h", lines=lines)).keys
    boxes = [(box["line"], box["failed"]) for box in key["boxes"]]
    assert boxes == [(4, False), (6, False), (5, True), (7, True)]
    assert key["causes"] == {"0": 5, "1": 5}


@pytest.mark.parametrize(
    ("nanos", "text"),
    [(15, "15 ns"), (2500, "2.5 µs"), (10**8, "100 ms"), (12_000_341_000, "12.000341 s")],
)
def test_times_have_a_unit_that_fits(nanos: int, text: str) -> None:
    judged = check([Operation(1, "read", "x", (), 7, 7 + nanos, "a")], Register(), explain=True)
    (key,) = Page(render_page(judged, Register(), "h")).keys
    assert key["boxes"][0]["time"].endswith(f"it took {text}.")


@pytest.mark.parametrize(
    ("operation", "words"),
    [
        (Operation(1, "write", "k", "a", 0, 1), 'write "a"'),
        (Operation(1, "write", "k", "a", 0), 'write "a" → ?'),
        (Operation(1, "read", "k", (), 0, 1), "read → nothing"),
        (Operation(1, "get", "k", "", 0, 1, ("a", 3)), 'get → "a" @ 3'),
        (Operation(1, "cas", "k", (1, None), 0, 1, False), "cas 1 nothing → false"),
        (Operation(1, "acquire", "k", (), 0, 1, True), "acquire → true"),
    ],
)
def test_labels(operation: Operation, words: str) -> None:
    assert format_operation(operation) == words


def test_long_values_are_cut_in_the_middle() -> None:
    text = format_value("begin" + "x" * 1000 + "end")
    assert text.startswith('"begin')
    assert text.endswith('end" (1010 letters)')
    assert len(text) < 100
