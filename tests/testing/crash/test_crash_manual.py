"""The examples of the manual, and the page with the timeline in a real browser."""

import os
import re
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import blocks_of
from support import run
from testing.crash.crash_runs import crash
from web.browser.chrome import browser
from web.browser.layout import check_layout

pytestmark = pytest.mark.processes

SAVE, SESSION, TEST = (text for _, text in blocks_of(ROOT / "docs/instruments/crash.md"))
HOSTILE = "<img src=x onerror=window.planted=1>" + "z" * 150


def test_example_fails_as_shown_and_passes_with_its_cure(data):
    prepare, command, *shown = SESSION.replace("$ ", "").splitlines()
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    options = {"cwd": data, "env": {**os.environ, "PATH": path}}
    (data / "save.py").write_text(SAVE)
    printed = run(["sh", "-c", f"{prepare}; {command}"], **options).out
    assert re.sub(r"crash-\w{8}", "crash-k2f8x1qa", printed).splitlines() == shown
    cure = "    file.flush()\n    os.fsync(file.fileno())\n"
    (data / "save.py").write_text(SAVE.replace("os.replace", f"{cure}os.replace"))
    assert run(["sh", "-c", command], **options).out.startswith("ok: the check passed in all")


def test_example_of_the_fixture_needs_its_sync():
    Path("test_right.py").write_text(TEST)
    Path("test_wrong.py").write_text(TEST.replace("os.fsync", "id"))
    ran = run([sys.executable, "-m", "pytest", "-W", "error", "--basetemp", "tmp"])
    assert "1 failed, 1 passed" in ran.out
    assert "success was printed before orders was synced\n  at      test_wrong.py:9" in ran.out


def test_page_shows_each_operation_and_state_as_text(tmp_path):
    program = f"echo '{HOSTILE}' | tee 'data/{HOSTILE}'; mv 'data/{HOSTILE}' data/f"
    report = crash(program, "cat; test -s data/f", "--html", "page.html")
    with browser(tmp_path / "browser") as started:
        tab = started.tab()
        for width, dark in ((1360, False), (390, True)):
            tab.size(width, 900, dark=dark)
            tab.open((tmp_path / "page.html").as_uri())
            check_layout(tab, width, dark=dark)
        assert report["summary"] in tab.text("#verdict")
        assert report["findings"][0]["cure"] in tab.text("#errors")
        assert f"rename {HOSTILE} to f" in tab.text(".culprit")
        numbers = "[...document.querySelectorAll('#timeline %s')].map(box => +box.innerText)"
        assert {*tab.run(numbers % "b")} == {*range(1, report["states"] + 1)}
        assert tab.run(numbers % ".fails") == report["findings"][0]["states"]
        assert tab.run("[window.planted ?? 0, document.images.length]") == [0, 0]
        assert tab.errors == []
