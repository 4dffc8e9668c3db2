"""Pages of `engine bench` in a real browser."""

from __future__ import annotations

import json
import shutil

import pytest
from support import engine
from web.browser.chrome import browser
from web.browser.layout import check_layout

from engine.web.plots import axis_for

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs("engine_cmd.instruments.bench")]

HOSTILE = '<img src=x onerror="window.planted=1">&amp;' + "z" * 150
PROGRAM = "<img src=x>"
JOB = """
from engine.mapreduce import Job

class Lengths(Job):
    options = {"label": ""}

    def map(self, document, line):
        yield len(line), 1

    def reduce(self, length, ones):
        yield length, sum(ones)
"""
COMMANDS = {
    "mr": [
        *("mr", "job.py", f"{HOSTILE}.txt", "--set", f"label={HOSTILE}"),
        *("--workers", "2", "--profile"),
    ],
    "count": ["count", f"{HOSTILE}.txt", "--workers=2", "--ngram={n}", "--parameter=n=1,2"],
    "run": [
        *("run", f"'./{PROGRAM}' 0.{{n}} # {HOSTILE}", "sleep 0.{n}", "--parameter=n=1,2"),
        *("--name", HOSTILE, "--name", "B", "--threshold=1000"),
    ],
    "kv": ["kv", "--mix", "A", "--clients", "1,4", "--records", "100", "--seconds", "0.1"],
}
DOTS = """
[...document.querySelectorAll('figure:not(#bars)')].map(figure => {
  const chart = figure.querySelector('.grid').getBoundingClientRect();
  const lines = [...figure.querySelectorAll('.chart polyline')];
  return {
    title: figure.querySelector('h2').innerText,
    legend: [...figure.querySelectorAll('li')].map(one => one.innerText),
    strokes: lines.map(one => getComputedStyle(one).stroke),
    heights: lines.map(line => [...line.points].map(point => {
      const y = point.matrixTransform(line.getScreenCTM()).y;
      return (chart.bottom - y) / chart.height;
    })),
  };
})
"""
FIRST_SCREEN = """
(all => ({
  answer: all('#verdict p').map(one => one.innerText),
  names: all('#bars dt').map(one => one.innerText),
  widths: all('#bars rect').map(one => one.getBoundingClientRect().width),
  bottom: all('#bars')[0].getBoundingClientRect().bottom,
  cut: all('.scroll').filter(one => one.scrollWidth > one.clientWidth).length,
}))(selector => [...document.querySelectorAll(selector)])
"""


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("p") / "browser") as started:
        yield started.tab()


@pytest.mark.parametrize("kind", COMMANDS)
def test_page_shows_the_figures_and_loads_nothing(kind, tab, tmp_path, bytecode, monkeypatch):
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(bytecode))
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / f"{HOSTILE}.txt").write_text("a line\nanother one\n" * 10_000)
    shutil.copy(shutil.which("sleep"), tmp_path / PROGRAM)
    ran = engine("bench", *COMMANDS[kind], "--rounds", "2", "--json", cwd=tmp_path)
    assert ran.code in ((0, 5) if kind == "run" else (0,)), ran.err
    assert "round 2" in ran.err
    result, address = json.loads(ran.out), (tmp_path / f"bench-{kind}.html").as_uri()
    for width, dark in ((1360, False), (390, True)):
        tab.size(width, 900, dark=dark)
        tab.open(address)
        check_layout(tab, width, dark=dark)

    assert result["findings"][0].replace("`", "") in tab.text("#verdict")
    assert all(case["name"] in tab.text("#results") for case in result["cases"])
    assert (HOSTILE in tab.text("body")) == (kind != "kv")
    assert tab.run("[window.planted ?? 0, document.images.length]") == [0, 0]
    assert tab.errors == []
    assert {url for url in tab.requests if not url.startswith(("data:", "file:"))} == set()

    figures = tab.run(DOTS)
    assert len(figures) >= 2
    for figure, plot in zip(figures, result["plots"], strict=True):
        assert figure["title"] == plot["title"]
        assert figure["legend"] == [series["name"] for series in plot["series"]]
        assert "none" not in figure["strokes"]
        values = [y for series in plot["series"] for _, y in series["points"]]
        heights = [height for line in figure["heights"] for height in line]
        assert all(-0.01 < height < 1.01 for height in heights)
        ordered = [height for _, height in sorted(zip(values, heights, strict=True))]
        assert ordered == pytest.approx(sorted(heights), abs=0.001)
        axis = axis_for(values, log=plot["log_y"])
        assert heights == pytest.approx([axis.percent(y) / 100 for y in values], abs=0.01)
        # If the disk stalls, the throughput is 0 for all of so short a turn.
        assert ordered[-1] > 0.01 or max(values) <= 1.1 * axis.ticks[0]
    assert kind != "mr" or "ideal" in figures[0]["legend"]

    (tmp_path / "a.json").write_text(ran.out)
    same = engine("bench", "compare", "a.json", "a.json", cwd=tmp_path)
    assert same.code in (0, 5)
    assert not {"worse", "better"} & {line.split()[-1] for line in same.out.splitlines() if line}


def test_first_screen_has_the_answer_the_verdict_and_a_bar_for_each_command(tab, tmp_path):
    commands = ["sleep 0.2", "sleep 0.05", f"sleep 0.1 # {HOSTILE}"]
    ran = engine(
        "bench", "run", *commands, f"--input={__file__}", "--rounds=3", "--json", cwd=tmp_path
    )
    result = json.loads(ran.out)
    paths = [one for one in result["comparison"]["changes"] if one["metric"] == "path_seconds"]
    times = [one for one in result["comparison"]["changes"] if one["metric"] == "seconds"]
    for width, dark in ((1280, False), (390, True)):
        tab.size(width, 800, dark=dark)
        tab.open((tmp_path / "bench-run.html").as_uri())
        check_layout(tab, width, dark=dark)
        page = tab.run(FIRST_SCREEN)
        assert page["answer"] == result["findings"][: len(page["answer"])]
        assert "times as fast as" in page["answer"][-2]
        assert page["answer"][-1] == result["comparison"]["summary"]
        assert page["names"] == ["A (sleep 0.2)", "B (sleep 0.05)", "C"]
        assert page["bottom"] < 800
        assert page["cut"] == 0
        for bar, *changes in zip(page["widths"][1:], paths, times, strict=True):
            ratios = [pytest.approx(1 + one["change"], abs=0.01) for one in changes]
            assert bar / page["widths"][0] in ratios
