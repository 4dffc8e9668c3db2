"""Status page and report of a MapReduce job in a real browser."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from harness import programs
from mapreduce.monitoring.watched_jobs import JOBS, Gate, address_of, status_at
from support import eventually
from web.browser.chrome import browser
from web.browser.layout import check_layout

pytestmark = pytest.mark.processes

HOSTILE = '<img src=x onerror="window.planted=1"></pre></script>\x1b[31m\u202e&amp;' + "z" * 150
COLOURS = "[...document.querySelectorAll('.lane {}')].map(one => getComputedStyle(one).fill)"
WORKERS = r"""[...document.querySelectorAll("#workers tbody tr")].map(row =>
  [...row.children].map(cell => cell.textContent.replace(/\s/g, " ")))"""
MB, TIME = r"[\d.]+ MB", r"[\d.]+ m?s"
RED, ORANGE = "rgb(214, 51, 44)", "rgb(217, 138, 0)"


@pytest.fixture(scope="module")
def chrome(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("p") / "browser") as started:
        yield started


@pytest.fixture
def tab(chrome):
    opened = chrome.tab()
    opened.size(1280, 900)
    yield opened
    opened.call("Page.navigate", url="about:blank")


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("jobs.py").write_text(JOBS)
    Path("in").mkdir()
    for name in "abcd":
        Path("in", name).write_text(f"{name}\n" + "hot\n" * 500)
    with programs(tmp_path) as run:
        yield lambda *flags: run(
            "mr", "run", "jobs.py:Count", "in", "--out", "out", "--status", *flags
        )


def wait_for_text(tab, selector, text):
    eventually(lambda: text in tab.text(selector), description=f"{text!r} in {selector}")


def assert_harmless(tab):
    assert tab.run("[window.planted ?? 0, document.images.length]") == [0, 0]
    assert tab.errors == []


def test_page_follows_a_job_through_a_death_to_its_end(tab, start, tmp_path):
    Path("in/e").write_text(f"{HOSTILE[:50]}\nbad {HOSTILE}\n")
    with Gate(tmp_path, "a") as in_map, Gate(tmp_path, "hot", "reduce") as in_reduce:
        job = start("--workers", "1", "--skip-bad", "1")
        address = address_of(job)
        tab.open(address)
        victim = in_map.wait_for_worker()
        wait_for_text(tab, "#timeline", f"pid {victim}")
        wait_for_text(tab, "#verdict", "Map")
        assert tab.run(COLOURS.format(".lost")) == []
        wait_for_text(tab, ".legend", "running map")
        row = eventually(lambda: (rows := tab.run(WORKERS)) and "%" in rows[0][1] and rows[0])
        assert re.fullmatch(rf"worker 0 pid {victim}\|\d+ %\|{MB}\|{TIME}\|{MB}", "|".join(row))
        os.kill(victim, signal.SIGKILL)
        wait_for_text(tab, "#errors", f"(pid {victim}) died")
        assert set(tab.run(COLOURS.format(".lost"))) == {RED}
        in_reduce.wait_for_worker()
        wait_for_text(tab, "#verdict", "Reduce")
        assert tab.run("document.title").startswith("Reduce")
        status = status_at(address)
        link = "fetch(document.querySelector('#footer a').href).then(one => one.json())"
        assert tab.run(link)["job"] == status["job"]
        sizes = status["steps"][0]["partition_bytes"]
        assert f"The largest is partition {sizes.index(max(sizes))} " in tab.text("#partitions")
        bars = tab.run("[...document.querySelectorAll('.plot rect')].map(r => r.getBBox().height)")
        assert [bar > 50 for bar in bars] == [size == max(sizes) for size in sizes]
        assert tab.text("#counters").split("\n")[-2:] == ["lines", "2,004"]
        assert HOSTILE[:50] in tab.text("#counters")
        assert 'bad <img src=x onerror="window.planted=1">' in tab.text("#skipped")
        assert "B/s" in tab.text("#facts")
        assert [one["alive"] for one in status["workers"] if one["pid"] == victim] == [False]
        in_reduce.open()
        job.succeed()
    wait_for_text(tab, "#verdict", "Done in")
    assert tab.run("document.getElementById('lost').hidden")
    assert_harmless(tab)
    assert all(url.startswith((address.partition("?")[0], "data:")) for url in tab.requests)

    live, loaded = tab.text("main"), len(tab.requests)
    report = (tmp_path / "out-report.html").as_uri()
    tab.open(report)
    assert tab.text("main") == live
    dead, successor = map("|".join, tab.run(WORKERS))
    assert re.fullmatch(rf"worker 0 pid {victim}, died\|{TIME}\|{MB}", dead)
    assert re.fullmatch(rf"worker 1 pid \d+\|{TIME}\|{MB}", successor)
    assert re.search(r"Median.*\nmap\t.*\nreduce\t", tab.text("#tasks"))
    assert (tab.requests[loaded:], tab.run("document.scripts.length")) == ([report], 0)
    assert set(tab.run(COLOURS.format(".lost"))) == {RED}
    for width, dark in ((1280, False), (360, True)):
        tab.size(width, 900, dark=dark)
        check_layout(tab, width, dark=dark, texts_min=30)
    assert_harmless(tab)


def test_second_copy_is_marked_and_its_loser_is_no_failure(tab, start, tmp_path):
    with Gate(tmp_path, "a") as gate:
        job = start("--workers", "2")
        with suppress(ProcessLookupError):  # a stall has made it a straggler already
            os.kill(gate.wait_for_worker(), signal.SIGSTOP)
        job.succeed()
    tab.open((tmp_path / "out-report.html").as_uri())
    wait_for_text(tab, "#verdict", "Done in")
    titles = tab.run("[...document.querySelectorAll('.lane title')].map(one => one.textContent)")
    outcomes = {title.partition(",")[0] for title in titles}
    assert "split 0: not needed" in outcomes or "second copy of split 0: not needed" in outcomes
    assert any(title.startswith("second copy of split 0") for title in titles)
    assert "second copy" in tab.text(".legend")
    assert set(tab.run(COLOURS.format(".backup"))) == {ORANGE}
    assert RED not in tab.run(COLOURS.format("rect"))
    check_layout(tab, 1280, dark=False, texts_min=20)


def test_open_page_shows_the_error_with_its_record(tab, start, tmp_path):
    Path("in/a").write_text(f"a\nbad {HOSTILE}\n")
    with Gate(tmp_path, "a") as gate:
        job = start("--on", "inline")
        tab.open(address_of(job))
        wait_for_text(tab, "#timeline", "worker 0")
        gate.open()
        assert job.wait() == 1
    wait_for_text(tab, "#verdict", "Failed after")
    assert 'bad <img src=x onerror="window.planted=1">' in tab.text("#verdict")
    assert r"</pre></script>\x1b[31m\u202e&amp;zzz" in tab.text("#errors pre")
    assert tab.run(COLOURS.format(".failed")) == [RED]
    tab.size(360, 900)
    check_layout(tab, 360, dark=False, texts_min=20)
    assert_harmless(tab)


def test_page_says_when_its_job_is_gone(tab, start, tmp_path):
    with Gate(tmp_path, "a"):
        job = start("--on", "inline")
        tab.open(address_of(job))
        wait_for_text(tab, "#verdict", "Map")
        os.kill(job.pid, signal.SIGKILL)
        eventually(lambda: not tab.run("document.getElementById('lost').hidden"))
    assert "Map" in tab.text("#verdict")
