"""bzip2 and xz give the same data and the same errors with any number of threads."""

from __future__ import annotations

import bz2
import lzma
import random
import sys
import threading
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from importlib.util import find_spec
from itertools import cycle, repeat

import pytest
from mapreduce.corpora import XZ_CHECK_BYTES, tar_of, write, xz_in_blocks, zip_of
from mapreduce.input_jobs import entry_of
from support import IN_CI, run

from engine.kernels.bzip2_bits import BLOCK_MAGIC, END_MAGIC, find_magic
from engine.mapreduce import client
from engine.mapreduce.inputs import documents
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.decoding import bzip2_blocks, decoder_threads, decompression
from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
from engine.mapreduce.inputs.decoding.source import DamagedInput, Source
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.task_input import TaskInput
from engine.mapreduce.messages import Map

MEGABYTE = 1 << 20
MEMORY = 384 * MEGABYTE
"""The default memory of a worker, without the quarter that is reserved for decoding."""
_rng = random.Random(1)
WORDS = ["".join(_rng.choices("abcdefgh", k=_rng.randint(2, 9))) + " \n"[n % 2] for n in range(999)]
TEXT = "".join(_rng.choices(WORDS, k=70_000)).encode()
PACKED = {"bzip2": bz2.compress(TEXT, 1), "xz": xz_in_blocks(TEXT, 100_000)}
"""Five blocks each."""


@pytest.fixture(params=["indexed_bzip2", "bz2"])
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    if request.param == "bz2":
        monkeypatch.setitem(sys.modules, "indexed_bzip2", None)
    elif not getattr(sys, "_is_gil_enabled", lambda: True)():
        pytest.skip("indexed_bzip2 needs the GIL")
    elif not IN_CI and not find_spec("indexed_bzip2"):
        pytest.skip("indexed_bzip2 has no wheel for this platform")
    monkeypatch.setattr(bzip2_blocks, "_LIBRARY_BYTES_MIN", 0)
    bzip2_blocks._find_library.cache_clear()
    yield request.param
    bzip2_blocks._find_library.cache_clear()


def pieces_of(
    name: str, data: bytes | Iterator[bytes], count: int, memory: int = MEMORY
) -> Iterator[bytes]:
    """Decode data that cannot seek, with `count` threads."""
    threads = DecoderThreads(memory)
    threads.count = count
    if isinstance(data, bytes):
        data = iter([data[at : at + 4099] for at in range(0, len(data), 4099)])
    try:
        yield from decompression.decompress("a", Source(b"", data), name, lambda: None, threads)
    finally:
        threads.close()


def outcome(name: str, data: bytes) -> tuple[bytes, str]:
    """Return the data up to an error, and that; both are the same with and without threads."""
    found = []
    for count in (1, 3):
        pieces, error = list[bytes](), ""
        try:
            pieces.extend(pieces_of(name, data, count))
        except DamagedInput as raised:
            error = str(raised)
        found.append((b"".join(pieces), error))
    assert found[0] == found[1]
    return found[0]


def flipped(data: bytes, at: int, bit: int = 0x80) -> bytes:
    return data[:at] + bytes([data[at] ^ bit]) + data[at:][1:]


# --- intact files --------------------------------------------------------------------------------


def test_bzip2_streams_may_be_empty_and_padded(library: str, capfd) -> None:
    streams = [PACKED["bzip2"], bz2.compress(b""), bz2.compress(b"one"), bz2.compress(TEXT, 9)]
    for padding in (b"", b"\n\0"):
        assert outcome("bzip2", padding.join([*streams, b""])) == (TEXT + b"one" + TEXT, "")
    apart = iter([streams[2], bytes(4 * MEGABYTE), streams[2]])
    assert b"".join(pieces_of("bzip2", apart, 3)) == b"oneone"
    assert capfd.readouterr() == ("", "")


def test_indexed_bzip2_decodes_if_it_is_installed(library: str, monkeypatch) -> None:
    unused = "_decode_with_library" if library == "bz2" else "_decode_with_bz2"
    monkeypatch.delattr(bzip2_blocks, unused)
    assert outcome("bzip2", PACKED["bzip2"]) == (TEXT, "")


def test_release_without_the_private_class_is_not_used(library: str, monkeypatch) -> None:
    if module := bzip2_blocks._find_library():
        monkeypatch.delattr(module, "_IndexedBzip2FileParallel")
        bzip2_blocks._find_library.cache_clear()
    assert b"".join(pieces_of("bzip2", PACKED["bzip2"], 2)) == TEXT


def test_threads_do_not_use_the_reader_that_keeps_the_gil(library: str, monkeypatch) -> None:
    if module := bzip2_blocks._find_library():
        monkeypatch.delattr(module, "IndexedBzip2FileRaw")
    assert b"".join(pieces_of("bzip2", PACKED["bzip2"], 2)) == TEXT


@pytest.mark.parametrize("magic", [BLOCK_MAGIC, END_MAGIC], ids=hex)
def test_magic_number_inside_a_block_does_not_end_it(library: str, magic: int) -> None:
    # A block lists the bytes that occur in it as a bitmap.
    alphabet = [64 + bit for bit in range(48) if magic >> 47 - bit & 1]
    rng = random.Random(2)
    text = b"".join(bytes(rng.sample(alphabet, len(alphabet))) for _ in range(12_000))
    data = bz2.compress(text, 1)
    assert 0 < find_magic(data, 33) < 200
    assert outcome("bzip2", data + data) == (text + text, "")


@pytest.mark.parametrize("check", XZ_CHECK_BYTES)
@pytest.mark.parametrize("has_sizes", [False, True])
def test_xz_streams_may_be_empty_padded_and_of_any_kind(check: int, has_sizes: bool) -> None:
    text = TEXT[:150_000] + random.Random(3).randbytes(150_000)  # which is stored as it is
    blocks = xz_in_blocks(text, 70_000, has_sizes=has_sizes, check=check)
    assert lzma.decompress(blocks) == text
    filters = [{"id": lzma.FILTER_X86}, {"id": lzma.FILTER_LZMA2, "preset": 0}]
    others = [lzma.compress(b"", preset=0), lzma.compress(b"one", filters=filters)]
    last = lzma.compress(b"two", lzma.FORMAT_ALONE, preset=0)
    assert outcome("xz", bytes(4).join([blocks, *others, last])) == (text + b"onetwo", "")


# --- damage --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PACKED)
def test_damage_is_found_after_the_data_before_it(library: str, name: str) -> None:
    data = PACKED[name]
    middle = len(data) // 2
    for damaged in (flipped(data, middle), data[:middle], data[:middle] + data[middle + 1 :]):
        text, error = outcome(name, damaged)
        assert error
        assert text[:190_000] == TEXT[:190_000]
        assert name == "xz" or TEXT.startswith(text)
    for garbage in (b"B", b"more than a few bytes", data[:4], data[:20]):
        text, error = outcome(name, data + garbage)
        assert (text, bool(error)) == (TEXT, True)


@pytest.mark.parametrize("name", PACKED)
def test_each_cut_and_each_changed_byte_is_found(library: str, name: str, capfd) -> None:
    text = TEXT[:60]
    data = bz2.compress(text) if name == "bzip2" else xz_in_blocks(text, 30)
    for at in range(1, len(data)):
        assert outcome(name, data[:at])[1], at
        found, error = outcome(name, flipped(data, at))
        assert error or (found == text and name == "bzip2"), at  # which has unused tables
    assert capfd.readouterr() == ("", "")


def test_missing_bzip2_block_is_found_by_the_checksum_of_its_stream(library: str) -> None:
    data, starts = PACKED["bzip2"], [0]
    while (start := find_magic(data, starts[-1] + 1)) >= 0:
        starts.append(start)
    bits = f"{int.from_bytes(data):0{8 * len(data)}b}"
    bits = bits[: starts[2]] + bits[starts[3] : starts[-1] + 80]
    bits += "0" * (-len(bits) % 8)
    assert "checksum" in outcome("bzip2", int(bits, 2).to_bytes(len(bits) // 8))[1]


def test_missing_xz_block_is_found_by_the_index() -> None:
    one, two = xz_in_blocks(TEXT[:50], 50), xz_in_blocks(TEXT[:100], 50)
    ends = [len(data) - 16 - 4 * data[-8] for data in (one, two)]
    assert "index" in outcome("xz", one[: ends[0]] + two[ends[1] :])[1]


@pytest.mark.parametrize("name", PACKED)
def test_error_of_the_file_follows_the_data_before_it(name: str) -> None:
    def failing() -> Iterator[bytes]:
        yield PACKED[name][: len(PACKED[name]) * 3 // 4]
        raise ConnectionResetError

    found: dict[int, list[bytes]] = {1: [], 3: []}
    for count, pieces in found.items():
        with pytest.raises(ConnectionResetError):
            pieces.extend(pieces_of(name, failing(), count))
    assert found[1] == found[3] != []


# --- memory --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PACKED)
def test_threads_are_not_used_without_memory_for_two_blocks(name: str, monkeypatch) -> None:
    monkeypatch.delattr(DecoderThreads, "_start")
    memory = 150 * MEGABYTE if name == "bzip2" else 100_000
    assert b"".join(pieces_of(name, PACKED[name], 2, memory)) == TEXT


@pytest.mark.parametrize("name", PACKED)
def test_blocks_that_expand_much_are_not_held(name: str, monkeypatch) -> None:
    # As with a slow reader, each block that goes to a thread is finished before it is read.
    monkeypatch.setattr(DecoderThreads, "_start", lambda self, pieces: iter(list(pieces)))
    zeros = bytes(40 * MEGABYTE)
    data = bz2.compress(zeros) if name == "bzip2" else xz_in_blocks(zeros, len(zeros))
    tracemalloc.start()
    try:
        size = sum(map(len, pieces_of(name, data * 2, 2, 192 * MEGABYTE)))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert size == 2 * len(zeros)
    assert peak < 20 * MEGABYTE


@pytest.mark.parametrize("name", PACKED)
def test_endless_file_is_read_only_a_few_blocks_ahead(name: str) -> None:
    taken = Counter[str]()

    def endless() -> Iterator[bytes]:
        while taken["files"] < 100:
            taken["files"] += 1
            yield PACKED[name]

    assert TEXT.startswith(next(pieces_of(name, endless(), 3)))
    assert taken["files"] <= 2


# --- tasks ---------------------------------------------------------------------------------------

FILES = {
    "a.bz2": PACKED["bzip2"],
    "a.xz": PACKED["xz"],
    "a.tar.bz2": bz2.compress(tar_of([("a", TEXT)]), 1),
    "a.tar.xz": xz_in_blocks(tar_of([("a", TEXT)]), 100_000),
    "a.zip": zip_of([("a.bz2", PACKED["bzip2"]), ("b", b"")]),
}


def read_chunks(name: str, threads: Iterator[int]) -> Iterator[tuple[bytes, int]]:
    """Yield the data and the input bytes of each task of a stream."""
    reader = TaskInput(DocumentReader(Reading("lines"), memory=MEMORY), "")
    entry = entry_of(write(name, FILES[name]))
    for number, count in enumerate(threads):
        task = Map(1, number, name, number, number + 1, entry.identity, (), chunk_bytes=64 << 10)
        blocks = reader.blocks(task._replace(threads=count), 0)
        yield b"".join(block.data for block in blocks), reader.input_bytes
        if reader.is_last:
            return


@pytest.mark.parametrize("name", FILES)
def test_threads_of_a_task_decode_at_the_same_time(name: str, monkeypatch) -> None:
    barrier, produce, threads = threading.Barrier(3, timeout=60), decoder_threads._produce, set()

    def produce_together(*arguments) -> None:
        if (thread := threading.current_thread()) not in threads:
            threads.add(thread)
            barrier.wait()
        produce(*arguments)

    monkeypatch.setattr(decoder_threads, "_produce", produce_together)
    alone = [data for data, _ in read_chunks(name, repeat(1))]
    assert (b"".join(alone), threads) == (TEXT, set())
    assert [data for data, _ in read_chunks(name, repeat(3))] == alone
    assert len(threads) == 3
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()


@pytest.mark.parametrize("name", ["a.bz2", "a.xz"])
def test_progress_leaves_out_the_blocks_ahead_while_the_threads_change(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "START_BYTES", 100)
    texts, sizes = zip(*read_chunks(name, cycle([4, 2, 1])), strict=True)
    assert b"".join(texts) == TEXT
    assert sizes[0] < sum(sizes) / 2 == len(FILES[name]) / 2


@pytest.mark.parametrize(("name", "is_small"), [("a.gz", True), ("a.bz2", False), ("a.xz", False)])
def test_few_megabytes_of_slow_compression_get_workers(name: str, is_small: bool) -> None:
    request = client.Request("wordcount", (write(name, bytes(3 * MEGABYTE)),), "out")
    assert bool(client._small_inputs(request)) == is_small


@pytest.mark.processes
@pytest.mark.parametrize(("workers", "megabytes"), [(2, 48), (1, 64)])
def test_tables_leave_room_for_the_threads(workers: int, megabytes: int) -> None:
    path = write("a.xz", PACKED["xz"] * 20)
    request = client.Request("wordcount", (path,), "out", workers, memory=64 * MEGABYTE)
    assert client.run(request).notes["memory_bytes"] == megabytes * MEGABYTE


ABANDONING_PROGRAM = """
import os, sys
from engine.mapreduce.inputs.decoding.decompression import decompress
from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
from engine.mapreduce.inputs.decoding.source import Source

threads = DecoderThreads(1 << 30)
threads.count = 4
data = open("a.bz2", "rb").read() * 20
pieces = decompress("a", Source(data), "bzip2", lambda: None, threads)
next(pieces)
if not os.fork():
    pieces.close()
    threads.close()
    os._exit(0)
assert os.wait()[1] == 0
sys.exit(7)
"""


def test_program_can_fork_and_exit_while_threads_decode() -> None:
    write("a.bz2", PACKED["bzip2"])
    ran = run([sys.executable, "-W", "ignore::DeprecationWarning", "-c", ABANDONING_PROGRAM])
    assert (ran.code, ran.err) == (7, "")
