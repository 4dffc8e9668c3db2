"""The page of `engine verify --html` and of `engine chaos --server` in a real browser."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path

import pytest
from code_rules import ROOT
from support import engine
from web.browser.chrome import Tab, browser

pytestmark = pytest.mark.processes


def write_page(folder: Path, calls: Sequence[tuple[str, list[str], str | None, str]]) -> None:
    """Write h.html for one client's calls: kind, arguments, result and outcome."""
    with open(folder / "h.jsonl", "w") as file:
        for time, (op, args, result, outcome) in enumerate(calls):
            row = {"client": 1, "op": op, "key": "x", "args": args, "result": result}
            row |= {"call": 20 * time, "return": 20 * time + 15, "outcome": outcome}
            print(json.dumps(row), file=file)
    assert engine("verify", "h.jsonl", "--model=register", "--html=h.html", cwd=folder).code == 1


def click(tab: Tab, line: int) -> str:
    """Click the box of a line of the history with the mouse, and return its description."""
    box = tab.run(
        f"document.querySelector('[aria-label^=\"Line {line},\"]').getBoundingClientRect().toJSON()"
    )
    point = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
    for kind in ("mousePressed", "mouseReleased"):
        tab.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **point)
    return tab.text(".details")


def texts(tab: Tab, selector: str) -> list[str]:
    return list(tab.run(f"[...document.querySelectorAll('{selector}')].map(a => a.textContent)"))


def test_click_keeps_the_order_and_the_state_of_a_stale_read(tmp_path: Path) -> None:
    writes = [("write", [value], None, "ok") for value in "ab"]
    write_page(tmp_path, [*writes, *[("read", [], value, "ok") for value in "ab"]])
    with browser(tmp_path / "browser") as chrome:
        tab = chrome.tab()
        tab.size(1280, 800)
        tab.open((tmp_path / "h.html").as_uri())
        at_first = tab.text(".details")
        assert at_first.splitlines() == [
            'Line 3, client 1: read → "a"',
            'It cannot come next: after number 2, the state is "b".',
            "Called 40 ns after the key's first call; it took 15 ns.",
        ]
        for line, words in ((4, "Not checked"), (3, at_first), (2, 'changes from "a" to "b"')):
            assert words in click(tab, line)
            assert texts(tab, ".op.bad") == ['read → "a"']
            assert texts(tab, ".number") == ["1", "2"]
            assert texts(tab, ".state") == ['state: "b"']
        tab.run("document.querySelector('.op').focus()")
        tab.press("Enter")
        assert tab.text(".details").startswith('Line 1, client 1: write "a"')
        assert tab.errors == []


def test_failed_write_whose_value_was_read_is_drawn_and_named(tmp_path: Path) -> None:
    writes = [("write", ["a"], None, "ok"), *[("write", [value], None, "fail") for value in "bc"]]
    write_page(tmp_path, [*writes, ("read", [], "b", "ok")])
    with browser(tmp_path / "browser") as chrome:
        tab = chrome.tab()
        tab.size(1280, 800)
        tab.open((tmp_path / "h.html").as_uri())
        assert texts(tab, ".op.failed") == ['write "b" failed', 'write "c" failed']
        assert "It could if line 2, which is recorded as failed" in tab.text(".details")
        assert "must have had no effect" in click(tab, 2)
        assert texts(tab, ".op.bad") == ['read → "b"']
        assert tab.errors == []


def test_first_error_is_shown_with_its_whole_label_and_its_client(tmp_path: Path) -> None:
    writes = [("write", [f"v{number}"], None, "ok") for number in range(30)]
    write_page(tmp_path, [*writes, ("read", [], "v0", "ok")])
    with browser(tmp_path / "browser") as chrome:
        tab = chrome.tab()
        tab.size(800, 600)
        tab.open((tmp_path / "h.html").as_uri())
        tab.run("document.querySelector('#key-0 a').click()")
        for selector, text in ((".op.bad", 'read → "v0"'), (".client", "client 1")):
            element = f"document.querySelector('{selector}')"
            assert tab.run(f"{element}.textContent") == text
            box = tab.run(f"{element}.getBoundingClientRect().toJSON()")
            assert 0 < box["left"] < box["right"] < 800
        assert tab.errors == []


def test_page_of_a_cluster_shows_its_nodes_and_faults_at_their_times(tmp_path: Path) -> None:
    raft = ROOT / "tests/testing/programs/clusters/small_raft.py"
    flags = "--only=power-loss", "--seconds=86400", "--patience=10", "--evidence=run", "--json"
    variables = {**os.environ, "RAFT_MISTAKE": "no-sync"}
    report = json.loads(engine("chaos", "--server", raft, *flags, cwd=tmp_path, env=variables).out)
    violation = report["violations"][0]
    fault = report["faults"][violation["faults"][-1] - 1]
    boxes = """[...document.querySelectorAll('#key-0 %s')].map(
        one => [one.textContent, one.getBoundingClientRect().toJSON()])"""
    with browser(tmp_path / "browser") as chrome:
        tab = chrome.tab()
        for width, dark in ((390, True), (1360, False)):
            tab.size(width, 900, dark=dark)
            tab.open((tmp_path / "run/history.html").as_uri())
            assert tab.run("document.documentElement.scrollWidth") <= width
        assert violation["what"] in tab.text("#key-0")
        assert tab.run(boxes % ".story")[0][0].splitlines() == violation["story"]
        line, client = re.findall(r"^Line (\d+), client (\S+):", tab.text("#key-0 .details"))[0]
        row = json.loads((tmp_path / "run/history.jsonl").read_text().splitlines()[int(line) - 1])
        assert (row["client"], row["key"]) == (client, violation["key"])
        nodes = dict(tab.run(boxes % ".node"))
        assert [*nodes] == ["n1", "n2", "n3"]
        label = f"{fault['number']}: power-loss"
        drawn = [box for text, box in tab.run(boxes % ".fault") if text.endswith(label)]
        for node, box in zip(fault["nodes"], drawn, strict=True):
            assert box["top"] < nodes[node]["top"] < nodes[node]["bottom"] < box["bottom"]
        operations = [box for _, box in tab.run(boxes % ".op")]
        assert min(box["left"] for box in operations) < drawn[0]["right"]
        assert drawn[0]["left"] < max(box["right"] for box in operations)
        assert all(box["top"] > nodes["n3"]["bottom"] for box in operations)
        assert tab.errors == []
