"""The examples of the previous release's manual print their results with today's code."""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from documented_examples import blocks_of
from releases.builds import ROOT
from releases.manuals.examples import LEFT_OUT, STEPS, WHOLE_PAGES
from releases.manuals.steps import Step, blocks_of_page, pages, whole_page
from service_manager import free_ports
from support import ci_or_full, engine

pytestmark = pytest.mark.processes


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Working directory, whose stores are stopped at the end."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("LC_ALL", "C.UTF-8")  # for the order of `sort`
    monkeypatch.setenv("ENGINE_CLUSTER", "store")
    monkeypatch.setenv("PORT", str(free_ports(3)))
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    yield tmp_path
    for store in [path.parent for path in tmp_path.glob("*/cluster.json")]:
        engine("shards" if (store / "shards").exists() else "kv", "down", "--cluster", store)


def run_examples(page: str) -> None:
    for step in STEPS.get(page) or whole_page(page):
        step.run(page)


def runs_from_todays_manual(page: str) -> bool:
    """Return whether today's page has the same blocks, and a test outside the soak runs them."""
    path, tests = ROOT / f"{page}.md", ROOT / "tests" / WHOLE_PAGES[page]
    if not (path.exists() and tests.exists() and blocks_of(path) == blocks_of_page(page)):
        return False
    statements = [ast.unparse(one) for one in ast.parse(tests.read_text()).body]
    shared = "".join(one for one in statements if one.startswith(("PAGE =", "pytestmark =")))
    return any(
        re.search(rf"[/']{path.stem}(\.md)?'", one + shared)
        and not re.search("soak|skip|real_timeouts|left_out", one + shared)
        for one in statements
        if "run_page(" in one
    )


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("page", [*WHOLE_PAGES, *STEPS])
def test_examples_print_their_results(page: str) -> None:
    if ci_or_full(page in WHOLE_PAGES, False) and runs_from_todays_manual(page):
        pytest.skip(f"{WHOLE_PAGES[page]} runs the same examples")
    run_examples(page)


def test_page_runs_here_unless_its_test_has_the_same_examples(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    page, blocks = "docs/jobs/words", blocks_of_page("docs/jobs/words")
    for today, tests, is_covered in (
        (blocks, WHOLE_PAGES[page], True),
        (blocks[:-1], WHOLE_PAGES[page], False),
        (blocks, "project/test_manual.py", False),
    ):
        monkeypatch.setitem(globals(), "blocks_of", lambda _, today=today: today)
        monkeypatch.setitem(WHOLE_PAGES, page, tests)
        assert runs_from_todays_manual(page) == is_covered


def test_each_block_is_run_or_left_out_with_a_reason() -> None:
    steps = {page: whole_page(page) for page in WHOLE_PAGES} | STEPS
    listed = [(page, one.block) for page in steps for one in steps[page] if isinstance(one, Step)]
    listed += [(page, n) for found in LEFT_OUT.values() for page in found for n in found[page]]
    blocks = [(page, n) for page in pages() for n in range(len(blocks_of_page(page)))]
    assert sorted(listed) == sorted(blocks)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (
            "from engine.mapreduce.spark import session; del session.shared_session",
            "cannot import name 'shared_session'",
        ),
        (
            "from engine.mapreduce import Result; Result.__iter__ = lambda _: iter([('to', 9)])",
            "printed:\n9\n9\ninstead of",
        ),
    ],
    ids=["lost name", "other result"],
)
def test_planted_break_is_found(
    code: str, message: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    with pytest.raises(AssertionError, match=message):
        run_examples("docs/jobs/spark")
