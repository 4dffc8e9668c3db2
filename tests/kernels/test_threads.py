"""Kernels in several threads at once. Only free-threaded Python runs all of them in parallel."""

import os
import re
import sys
import sysconfig
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import msgpack
import pytest
from code_rules import ROOT, kernel_sources
from support import WATCHDOG, ci_or_full, run

from engine import mapreduce
from engine.kernels.count_merge import merge_to_text
from engine.kernels.key_table import OrderedHashTable
from engine.kernels.kv_get import execute_gets
from engine.kernels.kv_put import ReplacedRecords, execute_puts
from engine.kernels.record_sort import RecordTable
from engine.kernels.words import WordTable
from engine.kv.commands import GET, new_session, pack_frame, put, request
from engine.kv.state.key_table import pack_record
from engine.mapreduce import messages
from engine.wire.codec import decode, encode

THREADS = 4
FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
REPEATS = ci_or_full(20_000, 200_000) if FREE_THREADED else 200
KERNELS = [path.stem for path in kernel_sources()]


def in_threads(function):
    """Call `function` with the number of each thread, at the same time. Returns the results."""
    barrier = threading.Barrier(THREADS, timeout=WATCHDOG)

    def call(number):
        barrier.wait()
        return function(number)

    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(call, range(THREADS)))


def test_every_kernel_is_declared_compatible_with_free_threading():
    build = """
import runpy, sys, Cython.Build, setuptools
def cythonize(extensions, compiler_directives, **_):
    assert compiler_directives["freethreading_compatible"]
    print(*[one.name for one in extensions])
    return sys.exit() if extensions[-1].name.endswith("support") else extensions
Cython.Build.cythonize = cythonize
runpy.run_path("setup.py")
"""
    ran = run([sys.executable, "-c", build], cwd=ROOT)
    names = [f"engine.kernels.{name}" for name in [*KERNELS, "cython_support"]]
    assert ran.out.split() == names, ran.err
    for path in kernel_sources():
        assert not re.search(r"# *cython:.*freethreading_compatible", path.read_text()), path


@pytest.mark.skipif(not FREE_THREADED, reason="this Python always has a GIL")
def test_imports_leave_the_gil_off():
    modules = ["zmq", "msgpack", "psutil", *[f"engine.kernels.{name}" for name in KERNELS]]
    code = f"import sys, {', '.join(modules)}; print(sys._is_gil_enabled())"
    environment = {name: value for name, value in os.environ.items() if name != "PYTHON_GIL"}
    assert run([sys.executable, "-c", code], env=environment) == (0, "False\n", "")


def test_gets_of_separate_tables_keep_their_responses():
    def read(number):
        table, value = OrderedHashTable(), b"%d" % number * 100
        table[b"key"] = pack_record(1, 2, 3, 0, value)
        frame = msgpack.packb((number, *[(GET, b"key")] * 8))
        expected = msgpack.packb((number, *[(0, 9, value, 1, 2, 3, 0)] * 8))
        for _ in range(REPEATS):
            assert execute_gets(frame, table, 9, 1 << 20, 100) == expected

    in_threads(read)


def test_puts_of_separate_tables_keep_their_requests():
    """The callback makes all threads meet inside the kernel, also where there is a GIL."""
    barrier = threading.Barrier(THREADS, timeout=WATCHDOG)

    def write(number):
        sessions = [new_session(0, bytes([n]) * 8) for n in range(3)]
        keys = [b"%d of %d" % (n, number) for n in range(3)]
        puts = [request(one, 1, put(key, b"v")) for one, key in zip(sessions, keys, strict=True)]
        table, rows, responses = OrderedHashTable(), dict.fromkeys(sessions, bytes(16)), []
        execute_puts(
            [pack_frame(number, *puts)], 0, responses, table, rows, [], lambda *_: barrier.wait(),
            (10, 10, 1 << 20), 10 * number, 0, 0, 1 << 20, ReplacedRecords(),
        )  # fmt: skip
        assert table.keys() == keys
        expected = (number, *[(0, 10 * number + n, 1) for n in (1, 2, 3)])
        assert responses == [msgpack.packb(expected)]

    in_threads(write)


def test_messages_are_encoded_in_several_threads():
    def round_trip(number):
        message = messages.Join(1 << 8 * number)
        for _ in range(REPEATS):
            assert decode(*encode(message)) == message

    in_threads(round_trip)


def test_words_are_counted_and_merged_in_several_threads(tmp_path):
    def count(number):
        words = [chr(97 + number) * (1 + n % 97) for n in range(5_000)]
        text, output = tmp_path / f"text-{number}", tmp_path / f"output-{number}"
        text.write_text(" ".join(words))
        table = WordTable(1, 8 << 20)
        table.count(str(text), 0, text.stat().st_size)
        with open(tmp_path / f"run-{number}", "w+b") as section, open(output, "wb") as out:
            [(offset, length, _)] = table.write_section(section.fileno(), 0, 1, number, 0)
            segments = [(section.fileno(), offset, length)]
            merge_to_text(segments, out.fileno(), job=1, partition=0, memory=1 << 20)
        expected = [f"{word} {count}" for word, count in sorted(Counter(words).items())]
        assert output.read_text().splitlines() == expected

    in_threads(count)


def accepted_calls(call):
    """Return how many calls of all threads were not refused because another one was under way."""

    def repeat(_):
        accepted = 0
        for _ in range(REPEATS):
            try:
                call()
                accepted += 1
            except RuntimeError as error:
                if "another thread" not in str(error):
                    raise
        return accepted

    return sum(in_threads(repeat))


def test_shared_word_table_serves_one_call_at_a_time(tmp_path):
    (tmp_path / "text").write_text("word " * 50)
    table, path = WordTable(1, 8 << 20), str(tmp_path / "text")
    accepted = accepted_calls(lambda: table.count(path, 0, 250))
    assert (table.keys, table.words) == (1, 50 * accepted)


def test_shared_record_table_serves_one_call_at_a_time(tmp_path):
    (tmp_path / "text").write_text("line\n" * 5)
    table = RecordTable(256 << 20)
    with open(tmp_path / "text", "rb") as file:
        accepted = accepted_calls(lambda: table.read(file.fileno(), 0, 25))
    assert table.records == 5 * accepted


def test_jobs_run_in_several_threads(tmp_path):
    def count(number):
        text = tmp_path / f"text-{number}"
        text.write_text("one two two\n" * (1 + number))
        with mapreduce.run("wordcount", str(text), workers=1) as result:
            return dict(result)

    assert in_threads(count) == [{"one": 1 + n, "two": 2 + 2 * n} for n in range(THREADS)]


def test_job_runs_while_another_thread_imports_a_job_file(tmp_path):
    (tmp_path / "text").write_text("word\n")
    (tmp_path / "job.py").write_text(f"""
from concurrent.futures import ThreadPoolExecutor
from engine.mapreduce import Job, run

with ThreadPoolExecutor(1) as pool:
    COUNTS = dict(pool.submit(run, "wordcount", {str(tmp_path / "text")!r}).result())

class Lookup(Job):
    def map(self, document, record):
        yield record, COUNTS[record]

    def reduce(self, key, values):
        yield key, sum(values)
""")
    with mapreduce.run(str(tmp_path / "job.py"), str(tmp_path / "text"), on="inline") as result:
        assert dict(result) == {"word": 1}
