"""The examples of every released manual print their results with today's code."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from releases.builds import RELEASES
from releases.manuals.examples import EXAMPLES, IN_SOAK, LEFT_OUT
from releases.manuals.steps import Step, blocks_of_page, manual_of
from service_manager import free_ports
from support import engine, in_soak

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
    outputs, steps = EXAMPLES[page]
    assert sum(step.run(page) for step in steps) == outputs > 0


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(
    "page", [pytest.param(page, marks=in_soak if page in IN_SOAK else ()) for page in EXAMPLES]
)
def test_examples_print_their_results(page: str) -> None:
    run_examples(page)


def test_each_block_is_run_or_left_out_with_a_reason() -> None:
    used = {
        blocks_of_page(page)[step.block][1]
        for page, (_, steps) in EXAMPLES.items()
        for step in steps
        if isinstance(step, Step)
    }
    left_out = {
        blocks_of_page(page)[number][1]
        for pages in LEFT_OUT.values()
        for page, numbers in pages.items()
        for number in numbers
    }
    unlisted = {
        text: (page, number)
        for version in RELEASES
        for page, blocks in manual_of(version).items()
        for number, (_, text) in enumerate(blocks)
        if text not in used and text not in left_out
    }
    assert not unlisted, str(sorted(unlisted.values()))
    assert not used & left_out
    assert (len(used), len(left_out)) == (226, 126)


@pytest.mark.parametrize(
    ("page", "code", "message"),
    [
        (
            "0.2 docs/store",
            "from engine.old_names import MOVED; del MOVED['engine.locks.fenced']",
            "No module named 'engine.locks.fenced'",
        ),
        (
            "0.2 docs/watching",
            "from engine.mapreduce import Job; increment = Job.increment\n"
            "Job.increment = lambda job, name: increment(job, name, 10)",
            "sales: 30\ninstead of",
        ),
    ],
    ids=["lost name", "other result"],
)
def test_planted_break_is_found(
    page: str, code: str, message: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    with pytest.raises(AssertionError, match=message):
        run_examples(page)
