"""The page of `engine verify --html` and of `engine chaos --server` in a real browser."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from code_rules import ROOT
from support import engine
from web.browser.chrome import browser

pytestmark = pytest.mark.processes


def test_first_error_is_shown_with_its_whole_label_and_its_client(tmp_path: Path) -> None:
    calls = [("write", [f"v{number}"], None) for number in range(30)] + [("read", [], "v0")]
    with open(tmp_path / "h.jsonl", "w") as file:
        for time, (op, args, result) in enumerate(calls):
            row = {"client": 1, "op": op, "key": "x", "args": args, "result": result}
            row |= {"call": 2 * time, "return": 2 * time + 1, "outcome": "ok"}
            print(json.dumps(row), file=file)
    assert engine("verify", "h.jsonl", "--model=register", "--html=h.html", cwd=tmp_path).code == 1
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
