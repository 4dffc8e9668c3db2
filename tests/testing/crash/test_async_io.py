"""The recorder knows which uses of io_uring and Linux's AIO it cannot follow."""

import sys

import pytest
from raw_redis_client import require_program
from support import run

pytestmark = pytest.mark.processes

RECORD = """
import os, sys
from engine.testing.crash.folders import read_tree
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.tracer import Tracer
recorder = Recorder(folder := os.path.realpath("data"), read_tree(folder))
print(Tracer(recorder).run(lambda: os.execvp(sys.argv[1], sys.argv[1:])), recorder.uses_async_io)
"""
REQUESTS = """
import ctypes, mmap, os, platform, struct, sys, threading

def call(*words):
    words = [ctypes.c_long(one) if isinstance(one, int) else one for one in words]
    if (result := ctypes.CDLL(None).syscall(*words)) < 0:
        os._exit(77)
    return result

class Ring:
    def __init__(self, flags=0):
        self.parameters = ctypes.create_string_buffer(struct.pack("8xI", flags), 120)
        self.fd, self.count = call(425, 8, self.parameters), 0
        self.queue = mmap.mmap(self.fd, 4096)
        self.entries = mmap.mmap(self.fd, 512, offset=0x10000000)

    def submit(self, opcode, fd, flags=0, index=None):
        tail, array = struct.unpack_from("44xI16xI", self.parameters)
        struct.pack_into("BB2xi", self.entries, 64 * self.count, opcode, flags, fd)
        struct.pack_into("I", self.queue, array + 4 * self.count, self.count)
        self.count += 1
        struct.pack_into("I", self.queue, tail, self.count)
        call(426, *((self.fd, 1, 1, 1) if index is None else (index, 1, 1, 17)), 0, 0)
        return self

    def register(self):
        call(427, self.fd, 20, ctypes.create_string_buffer(struct.pack("IIQ", 0, 0, self.fd)), 1)
        return self

def aio(*opcodes):
    setup, submit = (206, 209) if platform.machine() == "x86_64" else (0, 2)
    call(setup, 8, ctypes.byref(context := ctypes.c_long()))
    requests = [struct.pack("16xH2xI40x", one, file) for one in opcodes]
    call(submit, context.value, len(requests), (ctypes.c_char_p * len(requests))(*requests))

def in_thread(*arguments):
    threading.Thread(target=Ring().submit, args=arguments).start()

WRITE, FSYNC, READ = 23, 3, 22
file, pipe = os.open("data/f", os.O_RDWR | os.O_CREAT), os.pipe()[1]
exec(sys.argv[1])
"""


def uses_async_io(*command):
    code, answer = run([sys.executable, "-c", RECORD, *command]).out.split()
    if code == "77":
        pytest.skip("this kernel refuses the request")
    assert code == "0"
    return answer == "True"


@pytest.mark.parametrize(
    ("requests", "is_blind"),
    [
        ("Ring()", False),
        ("Ring().submit(READ, file).submit(WRITE, pipe)", False),
        ("ring = Ring().submit(WRITE, pipe); os.dup2(file, pipe); ring.submit(READ, file)", False),
        ("in_thread(READ, file)", False),
        ("aio(0, 7)", False),
        ("Ring().submit(READ, file).submit(FSYNC, file).submit(READ, file)", True),
        ("Ring().submit(WRITE, file)", True),
        ("Ring().submit(WRITE, pipe, flags=1)", True),
        ("Ring().submit(200, file)", True),
        ("Ring().register().submit(FSYNC, file, index=0)", True),
        ("Ring(flags=2)", True),
        ("in_thread(FSYNC, file)", True),
        ("aio(0, 2)", True),
    ],
)
def test_only_requests_that_may_change_a_file_blind_the_recorder(requests, is_blind, data):
    assert uses_async_io(sys.executable, "-S", "-c", REQUESTS, requests) == is_blind


def test_ring_of_node_does_not_blind_the_recorder(data):
    script = "require('fs').promises.writeFile('data/f', 'new', {flush: true})"
    assert not uses_async_io(require_program("node", "nodejs"), "-e", script)
