"""Holes and zeros cost no memory: in contents, recordings, crash states and copied folders."""

import os
import tracemalloc
from pathlib import Path
from random import Random

import pytest
from support import engine, run
from testing.crash.crash_runs import causes, crash, python, python_check, reason

from engine.testing.crash.contents import Contents
from engine.testing.crash.folders import FolderWriter, read_tree
from engine.testing.crash.replay import Replay
from engine.testing.crash.tree import CUT, WRITE, FileOperation

GIB = 1 << 30


def test_contents_behave_like_a_bytearray(tmp_path):
    rng, contents, model = Random(1), Contents(), bytearray()

    def position():
        return max(0, rng.randrange(6) * 4096 + rng.choice((-1, 0, 1, rng.randrange(4096))))

    for turn in range(500):
        before, old, offset = contents.copy(), bytes(model), position()
        model += bytes(max(0, offset - len(model)))
        if rng.random() < 0.2:
            contents.resize(offset)
            del model[offset:]
        else:
            data = b"".join(rng.choice((b"\0", b"x", b"y\0")) * (position() // 4) for _ in range(3))
            contents.write(Contents.of(data), offset)
            model[offset : offset + len(data)] = data
        start, end = position(), position()
        assert (bytes(contents), bytes(before)) == (model, old)
        assert contents[start:end] == Contents.of(bytes(model[start:end]))
        assert {contents} == {Contents.of(bytes(model))}
        with open(tmp_path / str(turn % 2), "w+b", buffering=0) as file:
            contents.save(file.fileno())
            assert Path(file.name).read_bytes() == model
            end = min(end, len(model))
            assert Contents.read(file.fileno(), min(start, end), end) == contents[start:end]
            before.resize(len(model))
            for offset, page in before.changed_pages(file.fileno(), 0, len(model)):
                assert page != before[offset : offset + len(page)]
                before.write(page, offset)
            assert before == contents


def test_power_losses_of_a_preallocated_file_take_no_memory(data):
    size = 64 << 20
    (data / "zeros").write_bytes(bytes(8 << 20))
    os.truncate(data / "f", size)
    tracemalloc.start()
    try:
        tree = read_tree(str(data))
        node = tree.state()["f"][0]
        steps = [(CUT, node, 2), (CUT, node, size), (WRITE, node, (size // 2, Contents.of(b"new")))]
        replay = Replay(tree, [FileOperation("", node, "f", "", [one], (0, 0)) for one in steps])
        replay.advance(len(steps))
        states = [replay.torn_state(Random(seed)) for seed in range(30)]
        FolderWriter(str(data)).write(replay.state())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2 << 20
    assert {(len(state["f"][2]), *state["f"][2].pages.values()) for state in states} == {
        (size, b"old\n"),
        (2, b"ol"),
        (size, b"ol"),
        (size, b"ol", b"new"),
    }
    assert (data / "f").stat().st_size == size
    assert (data / "f").stat().st_blocks * 512 < 1 << 20


HUGE_MAP = """
import mmap, os, sys
path = sys.argv[1]
os.truncate(fd := os.open(path, os.O_RDWR | os.O_CREAT), 10 << 30)
(mapping := mmap.mmap(fd, 0))[9 << 30] = 1
if sys.argv[2] == "True":
    mapping.flush()
os.rename(path, "data/map")
os.fsync(os.open("data", 0))
print("saved")
"""
HAS_SAVED = """
import os, sys
assert not sys.stdin.read() or os.pread(os.open("data/map", 0), 1, 9 << 30) == b"\\1"
"""


@pytest.mark.processes
@pytest.mark.parametrize("syncs", [False, True])
@pytest.mark.parametrize("path", ["data/new", "outside"])
def test_sparse_map_of_ten_gib_is_tested(path, syncs):
    report = crash([*python(HUGE_MAP), path, syncs], python_check(HAS_SAVED))
    assert causes(report) == ([] if syncs else ["renamed-before-sync"])


@pytest.mark.processes
def test_folder_may_begin_with_a_huge_hole():
    os.truncate("data/f", 10 * GIB)
    program = "truncate -s 4 data/f; truncate -s 20G data/f; echo new >> data/f"
    ran = engine("crash", "--dir", "data", "--check", "head -1 data/f", "--", "sh", "-c", program)
    os.remove("data/f")
    assert ran.code == 0, ran.out + ran.err


SMALL_LIMIT = """
from engine.testing.crash import tree
tree.BYTES_MAX = 1 << 20
from engine_cmd.main import main
main()
"""


@pytest.mark.processes
def test_limit_counts_data_but_not_zeros():
    fill = "dd bs=1M count=2 of=data/f conv=fsync if=/dev/{}"
    flags = "cat data/f", "--only", "kill"
    assert causes(crash(fill.format("zero"), *flags, code=SMALL_LIMIT)) == []
    assert "wrote more than" in reason(crash(fill.format("urandom"), *flags, code=SMALL_LIMIT))
    assert run(fill.format("urandom").split()).code == 0
    ran = engine("crash", "--dir", "data", "--", "true", code=SMALL_LIMIT)
    assert (ran.code, "test with a smaller folder" in ran.err) == (6, True)
