"""Large mappings are seldom read, and their stores are still recorded in the right order."""

import json
import sys

import pytest
from support import run
from testing.crash.crash_runs import LIBC_CALLS, causes, crash, python, python_check

pytestmark = pytest.mark.processes

SIZE = 4 << 20
MAPPED = f"""{LIBC_CALLS}
import ctypes, mmap, os
SIZE = {SIZE}
fd, log = (os.open(f"data/{{name}}", os.O_RDWR | os.O_CREAT) for name in ("big", "log"))
outside = os.open(os.devnull, os.O_WRONLY)
"""
RECORD = """
import json, os, sys
from engine.testing.crash.folders import read_tree
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.replay import Replay
from engine.testing.crash.sources import PrintedOutput
from engine.testing.crash.tracer import Tracer

def bytes_read():  # unlike the counter of the process, without its children
    return int(open("/proc/thread-self/io").read().split()[1])

tree = read_tree(folder := os.path.realpath("data"))
recorder = Recorder(folder, tree, output=PrintedOutput() if sys.argv[1] == "ordered" else None)
before = bytes_read()
for command in sys.argv[2:]:
    if command == "sync_all":
        recorder.sync_all()
    else:
        assert Tracer(recorder).run(lambda: os.execl(sys.executable, sys.executable, command)) == 0
read = bytes_read() - before
replay = Replay(tree, operations := recorder.finish())
replay.advance(len(operations))
lost = replay.lost_state()
durable = {path: bytes(item[2]).translate(None, b"\\0x") for path, item in lost.items()}
print(json.dumps([read, {path: data.decode() for path, data in durable.items()}]))
"""


def record(program, mode, *then):
    """Return the bytes that the recorder has read, and the durable files without 0 and "x"."""
    script = python(MAPPED + program)[1]
    ran = run([sys.executable, "-c", RECORD, mode, script, *then])
    assert ran.code == 0, ran.err
    return json.loads(ran.out)


DENSE = "os.write(fd, b'x' * SIZE); m = mmap.mmap(fd, 0)"
READ_ONLY = "os.write(fd, b'x' * SIZE); m = mmap.mmap(fd, 0, prot=mmap.PROT_READ)"
SPARSE = "os.truncate(fd, SIZE * 4); m = mmap.mmap(fd, 0)"
APPEND = "os.write(log, b'a'); os.fsync(log)"


@pytest.mark.parametrize(
    ("mode", "mapping", "work"),
    [
        ("unordered", DENSE, f"m[i] = 1; {APPEND}"),
        ("unordered", DENSE, "m[i] = 1; m.flush(0, 4096)"),
        ("ordered", DENSE, "m[i] = 1; os.write(outside, b'a')"),
        ("ordered", READ_ONLY, "os.pwrite(fd, b'a', i); os.fsync(fd)"),
        ("ordered", SPARSE, f"m[i] = 1; m.flush(); {APPEND}"),
    ],
    ids=["other file", "range", "outside", "read-only", "holes"],
)
def test_large_mapping_is_not_read_at_every_call(mode, mapping, work):
    read, _ = record(f"{mapping}\nfor i in range(50): {work}", mode)
    assert read < 6 * SIZE


@pytest.mark.parametrize(
    ("sync", "durable"),
    [
        ("os.fsync(log)", ""),
        ("m.flush(8192, 1)", "b"),
        ("pwritev2(fd, [b'x'], 9, RWF_DSYNC)", "a"),
        ("m.flush()", "ab"),
        ("os.fsync(fd)", "ab"),
        ("m.close(); os.fsync(fd); m = mmap.mmap(fd, 0)", "ab"),
        ("ctypes.CDLL(None).syncfs(log)", "ab"),
    ],
)
def test_sync_keeps_only_earlier_stores_in_its_range(sync, durable):
    start = f"{DENSE}; os.fsync(fd); os.fsync(os.open('data', 0))"
    program = f"{start}; m[0], m[9000] = b'ab'; {sync}; m[1] = ord('c')"
    assert record(program, "unordered")[1]["big"] == durable


def test_sync_all_keeps_names_writes_and_stores():
    program = f"{DENSE}; os.write(log, b'a'); m[0] = ord('b')"
    assert record(program, "unordered", "sync_all")[1] == {
        "": "",
        "f": "old\n",
        "big": "b",
        "log": "a",
    }


STORE, PRINT = "m[0] = 1", "print('saved', flush=True)"
UNPROTECT = """
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
os.truncate(fd, SIZE)
address = libc.mmap(None, ctypes.c_long(SIZE), mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_long())
assert not libc.mprotect(ctypes.c_void_p(address), ctypes.c_long(4096), mmap.PROT_WRITE)
m = (ctypes.c_byte * 1).from_address(address)"""
STORED_FIRST = """
import os, sys
if sys.stdin.read() or (os.path.exists("data/log") and os.path.getsize("data/log")):
    assert open("data/big", "rb").read(1) == b"\\1"
"""


@pytest.mark.parametrize("is_right", [False, True])
@pytest.mark.parametrize(
    ("mapping", "promise"),
    [(SPARSE, PRINT), (SPARSE, APPEND), (UNPROTECT, PRINT)],
    ids=["print", "write", "mprotect"],
)
def test_store_keeps_its_order_with_output_and_other_files(mapping, promise, is_right):
    steps = (STORE, promise) if is_right else (promise, "os.write(outside, b'a')", STORE)
    program = python("\n".join([MAPPED, mapping, *steps, "os.mkdir('data/end')"]))
    assert bool(causes(crash(program, python_check(STORED_FIRST), "--only", "kill"))) != is_right
