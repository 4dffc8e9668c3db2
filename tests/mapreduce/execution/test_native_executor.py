"""Native executor: options for the kernel and memory."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from mapreduce.execution.test_executor import make_config, map_task, new_page
from support import ci_or_full, engine

from engine.mapreduce import messages as m
from engine.mapreduce.execution.executor import AttemptFailed
from engine.mapreduce.execution.native_executor import NativeExecutor
from engine.mapreduce.execution.task_runner import make_executor


def new_executor(folder: Path, **options: str) -> NativeExecutor:
    config = make_config(folder)._replace(options=tuple(options.items()))
    executor = make_executor(config, new_page())
    assert isinstance(executor, NativeExecutor)
    return executor


def scan(executor: NativeExecutor, path: Path, text: bytes, task: int = 0) -> None:
    path.write_bytes(text)
    executor.scan(map_task(path, task))


@pytest.mark.parametrize(("options", "keys"), [({}, 1), ({"words": "letters"}, 3)])
def test_option_words_selects_the_rule(tmp_path: Path, options: dict[str, str], keys: int) -> None:
    executor = new_executor(tmp_path, **options)
    scan(executor, tmp_path / "text", "हिन्दी".encode())
    assert executor.keys == keys


def test_run_that_is_replaced_by_another_is_not_reduced(tmp_path: Path) -> None:
    """The other run has valid blocks at the same offsets, and the reducer has cached the index."""
    executor, runs = new_executor(tmp_path), []
    for task, text in enumerate([b"word", b"word word"]):
        scan(executor, tmp_path / f"text-{task}", text, task)
        runs.append((task + 1, *executor.commit()[1:4]))
    executor.reduce(m.Reduce(3, 0, tuple(runs)))
    Path(shutil.copy(runs[1][1], tmp_path / "other")).replace(runs[0][1])
    with pytest.raises(AttemptFailed, match="not the run that was reported") as raised:
        executor.reduce(m.Reduce(4, 1, tuple(runs)))
    assert (raised.value.reason, raised.value.run) == ("run", 1)


def test_memory_of_a_worker_does_not_grow_with_the_input(tmp_path: Path) -> None:
    words = [bytes(b"abcdefghij"[int(digit)] for digit in str(n)) for n in range(2000)]
    block = b" ".join(word * repeats for word in words for repeats in (1, 3, 6)) + b"\n"
    text, peaks = tmp_path / "text", []
    for megabytes in (8, ci_or_full(ci=80, full=2000)):
        blocks = (megabytes << 20) // len(block)
        with open(text, "wb") as file:
            file.writelines([block] * blocks)
        out = str(tmp_path / f"out-{megabytes}")
        ran = engine("mr", "run", "wordcount", str(text), "--workers", "1", "--json", "--out", out)
        summary = json.loads(ran.out)
        assert summary["words"] == blocks * 3 * len(words)
        peaks.append(summary["rss_max_bytes"])
    text.unlink()
    assert 0 < peaks[1] < peaks[0] + (4 << 20)
