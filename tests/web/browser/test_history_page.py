"""The page of `engine verify --html` in a real browser."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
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
