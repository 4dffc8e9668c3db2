"""The page of `engine count --html` in a real browser."""

from __future__ import annotations

import json
import math

import pytest
from support import engine
from web.browser.chrome import browser
from web.browser.layout import check_layout

pytestmark = pytest.mark.processes

HOSTILE = "<img\xa0src=x\xa0onerror=window.planted=1>&amp;"
TABLES = """[...document.querySelectorAll('SECTION .card')].map(card => [
  card.querySelector('h3').textContent,
  [...card.querySelectorAll('tbody tr')].map(row => [...row.cells].map(cell => cell.textContent)),
])"""
CURVE = """(() => {
  const line = document.querySelector('#zipf .chart polyline');
  const box = line.ownerSVGElement.ownerSVGElement.querySelector('.grid').getBoundingClientRect();
  return [...line.points].map(point => point.matrixTransform(line.getScreenCTM()))
    .map(point => [point.x - box.left, box.bottom - point.y]);
})()"""


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("p") / "browser") as started:
        yield started.tab()


def show(tab, folder, *words):
    ran = engine(
        "count", *words, "--word-pattern", "[^ ]+", "--html", "p.html", "--json", cwd=folder
    )
    assert ran.code == 0, ran
    assert (folder / "p.html").stat().st_size < 100_000
    for width, dark in ((390, True), (1360, False)):
        tab.size(width, 900, dark=dark)
        tab.open((folder / "p.html").as_uri())
        check_layout(tab, width, dark=dark)
    assert tab.run("[window.planted ?? 0, document.images.length]") == [0, 0]
    assert tab.errors == []
    assert {url for url in tab.requests if not url.startswith(("data:", "file:"))} == set()
    return json.loads(ran.out)["top"]


def test_page_shows_top_words_zipf_plot_and_comparison(tab, tmp_path):
    words = [HOSTILE, "x" * 200, "a\x9bb", *(f"w{rank:03}" for rank in range(4, 101))]
    text = "".join(f"{word} " * (10_000 // rank) for rank, word in enumerate(words, 1))
    (tmp_path / f"{HOSTILE}.txt").write_text(text)
    (tmp_path / "other.txt").write_text("other " * 500 + " ".join(map(str, range(50_000))))
    rows = show(tab, tmp_path, f"{HOSTILE}.txt", "--against", "other.txt")

    (name, top), (other_name, other_top) = tab.run(TABLES.replace("SECTION", "#top"))
    assert (name, other_name, other_top[0][:2]) == (f"{HOSTILE}.txt", "other.txt", ["other", "500"])
    assert [row[0] for row in top] == [HOSTILE, "x" * 99 + "…", "a\\x9bb", *words[3:25]]
    assert [row[1] for row in top] == [f"{10_000 // rank:,}" for rank in range(1, 26)]
    (_, more), (_, fewer) = tab.run(TABLES.replace("SECTION", "#comparison"))
    assert more[0][:4] == [HOSTILE, "10,000", "0", f"{rows[0]['log_likelihood']:,.1f}"]
    assert (len(more), len(fewer), fewer[0][:3]) == (25, 25, ["other", "0", "500"])

    first, second, *rest = tab.run(CURVE)
    for x, y in rest:  # Zipf's law is a straight line through the ranks 1 and 2
        doublings = (x - first[0]) / (second[0] - first[0])
        assert (y - first[1]) / (second[1] - first[1]) == pytest.approx(doublings, rel=0.01)
    assert doublings == pytest.approx(math.log2(100), rel=0.01)


def test_page_shows_the_first_of_many_groups(tab, tmp_path):
    (tmp_path / "texts").mkdir()
    for number in range(40):
        words = [f"only{number}"] * 2 + [f"w{at}" for at in range(1000)]
        (tmp_path / f"texts/{number:02}.txt").write_text(" ".join(words))
    show(tab, tmp_path, "texts", "--by", "document")
    tables = tab.run(TABLES.replace("SECTION", "#top"))
    assert [(name, rows[0][0], len(rows)) for name, rows in tables] == [
        (f"{number:02}.txt", f"only{number}", 25) for number in range(12)
    ]
    assert "The first 12 groups" in tab.text("#top")


def test_page_shows_collocations(tab, tmp_path):
    words = [f"w{number} {HOSTILE} York w{number % 7} w{number % 3}" for number in range(100)]
    (tmp_path / "a.txt").write_text(" ".join(words))
    top = show(tab, tmp_path, "a.txt", "--collocations")
    [(name, rows)] = tab.run(TABLES.replace("SECTION", "#collocations"))
    scores = [f"{top[0][column]:.1f}" for column in ("log_likelihood", "pmi", "log_dice")]
    assert (name, rows[0]) == ("a.txt", [f"{HOSTILE} York", "100", "1", *scores])
    assert [row[0] for row in rows[:10]] == [row["word"] for row in top]
