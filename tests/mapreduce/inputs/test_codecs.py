"""Compressions and formats of Hadoop and its relatives are read, or refused by name."""

from __future__ import annotations

import gzip
import random
import shutil
import sys
import zipfile
import zlib
from compression import zstd
from importlib import import_module
from pathlib import Path

import pytest
import support
from mapreduce.corpora import parquet_of, run_inline, write
from mapreduce.input_jobs import records

from engine.errors import JobFailed, UsageError
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.listing import find_inputs

ROSES = [f"a rose is a rose {number}" for number in range(3)]
TEXT = "".join(f"{line}\n" for line in ROSES).encode()
FROM_SPARK = {
    "deflate": "789c4b5428ca2f4e55c82c564884b00cb812d1850c31858cb80010a311c2",
    "lz4": "000000390000001fa36120726f7365206973200a0023300a09000613001b31130050736520320a",
    "snappy": "000000390000001d39246120726f7365206973200d0a04300a0d091913003146130004320a",
}
"""`ROSES`, as Spark 4.3 writes them with `write.option("compression", NAME).text`."""
EMPTY_FROM_SPARK = {"deflate": "789c030000000001", "lz4": "00000000", "snappy": "00000000"}


@pytest.fixture
def pa():
    return support.import_or_skip("pyarrow", "parquet")


def count_words(*inputs: str) -> str:
    """Return the output of a word count, which has a path of its own for small files."""
    run(Request("wordcount", inputs, "counts", reducers=1, force=True))
    return Path("counts/mr-out-0").read_text()


def hadoop_blocks(pa, codec: str, blocks: list[list[bytes]]) -> bytes:
    def sized(data: bytes) -> bytes:
        return len(data).to_bytes(4) + data

    return b"".join(
        sum(map(len, chunks)).to_bytes(4)
        + b"".join(sized(pa.compress(chunk, codec, asbytes=True)) for chunk in chunks)
        for chunks in blocks
    )


def compress(pa, suffix: str, data: bytes) -> bytes:
    """Return a file of several blocks or streams; one block of Hadoop has several chunks."""
    first, second, third = data[:1000], data[1000:200_000], data[200_000:]
    if suffix in ("hadoop.lz4", "snappy"):
        codec = "snappy" if suffix == "snappy" else "lz4_raw"
        return hadoop_blocks(pa, codec, [[first], [second, third], []])
    if suffix == "br":
        return pa.compress(data, "brotli", asbytes=True)
    if suffix == "lz4":
        return b"".join(pa.compress(part, "lz4", asbytes=True) for part in (first, second, third))
    return zlib.compress(first, 1) + zlib.compress(second + third, 9)


SUFFIXES = ["deflate", "snappy", "hadoop.lz4", "lz4", "br"]


@pytest.mark.parametrize("codec", FROM_SPARK)
def test_text_that_spark_has_compressed_is_read(pa, codec):
    path = write(f"in/part-0.txt.{codec}", bytes.fromhex(FROM_SPARK[codec]))
    write(f"in/part-1.txt.{codec}", bytes.fromhex(EMPTY_FROM_SPARK[codec]))
    assert count_words("in") == count_words(write("plain.txt", TEXT))
    with zipfile.ZipFile("one.zip", "w") as archive:
        archive.write(path)
    twice = write(f"A.{codec.upper()}.gz", gzip.compress(Path(path).read_bytes()))
    for name in ("in", shutil.make_archive("in", "gztar", "in"), "one.zip", twice):
        assert records(name) == ROSES, name


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_large_file_is_read_by_the_name_under_its_suffix(pa, suffix):
    draw = random.Random(1)
    rows = [{"id": str(number), "key": draw.randbytes(60).hex()} for number in range(3000)]
    text = "id,key\n" + "".join(f"{row['id']},{row['key']}\n" for row in rows)
    name = f"a.csv.{suffix.removeprefix('hadoop.')}"
    assert records(write(name, compress(pa, suffix, text.encode()))) == rows


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_file_that_is_cut_is_called_incomplete(pa, suffix):
    data = compress(pa, suffix, random.Random(1).randbytes(110_000).hex().encode())
    for size in (40, len(data) // 2, len(data) - 5):
        with pytest.raises(JobFailed, match=rf"a\.{suffix}: the file is damaged or incomplete"):
            records(write(f"a.{suffix}", data[:size]))
    with pytest.raises(JobFailed, match="the gzip data ends too early"):
        records(write(f"a.{suffix}.gz", gzip.compress(data)[:-30_000]))


@pytest.mark.parametrize("codec", ["snappy", "lz4"])
def test_changed_bytes_of_hadoops_blocks_never_crash_the_reader(pa, codec):
    data, refused = bytes.fromhex(FROM_SPARK[codec]), 0
    for at in range(0, len(data), 2):
        try:
            records(write(f"a.{codec}", data[:at] + b"\xff" + data[at + 1 :]))
        except JobFailed, UsageError:
            refused += 1
    assert refused >= 8


def test_zlib_is_read_without_a_suffix():
    assert records(write("no-suffix", zlib.compress(TEXT))) == ROSES


def test_codec_of_pyarrow_is_refused_without_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    monkeypatch.delitem(sys.modules, "engine.mapreduce.inputs.decoding.arrow_codecs", raising=False)
    with pytest.raises(UsageError, match=r"a\.snappy is .*Hadoop's Snappy.* pip install .*pyarrow"):
        records(write("a.snappy", bytes.fromhex(FROM_SPARK["snappy"])))


def zstd_with_window(bits: int) -> bytes:
    """Return a frame with one stored block, whose header asks for a window as `--long` does."""
    header = b"\x28\xb5\x2f\xfd\0" + bytes([bits - 10 << 3])
    return header + (len(TEXT) << 3 | 1).to_bytes(3, "little") + TEXT


def test_zstd_with_a_long_window_is_read():
    assert records(write("a.zst", zstd_with_window(31))) == ROSES
    with pytest.raises(UsageError, match=r"a\.zst has a zstd window of more than 2 GiB"):
        records(write("a.zst", zstd_with_window(32)))


def test_zstd_with_a_dictionary_is_not_called_damaged():
    known = zstd.train_dict([b"%d roses and %d" % (n, n * n) for n in range(500)], 1000)
    with pytest.raises(UsageError, match="with a zstd dictionary"):
        records(write("a.zst", zstd.compress(TEXT, zstd_dict=known)))


REFUSED = {
    "a.lzo": (b"\x89LZO\0\r\n\x1a\n\x10\x20", "compressed with LZO"),
    "a.lzo_deflate": (b"\0\0\0\x39\0\0\0\x20\x1ba rose", "compressed with LZO"),
    "a.sz": (b"\xff\x06\0\0sNaPpY\0", "framed Snappy"),
    "xerial.snappy": (b"\x82SNAPPY\0\0\0\0\x01", "framed Snappy"),
    "raw.snappy": (bytes.fromhex(FROM_SPARK["snappy"])[8:], "a variant of Snappy"),
    "raw.deflate": (zlib.compress(TEXT)[2:-4], "a variant of zlib"),
    "java.lz4": (b"LZ4Block\x26\x1f\0\0\0", "a variant of lz4"),
    "part-00000": (b"SEQ\x06\x19org.apache.hadoop.io.Text", "a SequenceFile"),
    "a.db": (b"SQLite format 3\0\x10\0", "an SQLite database"),
    "a.duckdb": (b"checksumDUCK\x40" + bytes(50), "a DuckDB database"),
    "a.encrypted": (b"PARE\x24\0\0\0\x17\x05\x98", "an encrypted Parquet file"),
    "b.encrypted": (b"PAR1\x24\0\0\0\x17\x05\x98", "a Parquet file"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_other_format_is_refused_by_name(name):
    data, what = REFUSED[name]
    with pytest.raises(UsageError, match=f"{name} is .*{what}"):
        count_words(write(name, data))


@pytest.mark.parametrize("rows", [0, 3, 20_000])
def test_orc_and_arrow_are_refused_as_text_and_as_parquet(pa, rows):
    table = pa.table({"word": pa.array(map(hex, range(rows)), pa.string())})
    import_module("pyarrow.orc").write_table(table, "ORC")
    import_module("pyarrow.feather").write_feather(table, "Feather")
    with pa.ipc.new_stream("Arrow stream", table.schema) as writer:
        writer.write(table)
    for name in ("ORC", "Feather", "Arrow stream"):
        with pytest.raises(UsageError, match=f"{name} is an? {name}.* convert it to Parquet"):
            count_words(name)
        with pytest.raises(UsageError, match=f"{name} is an? {name}.*, not a Parquet file"):
            records(name, records="parquet")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "ORCHIDS\0PARENTS\0"),
        ("a.txt", "PARENTS\x01ORCHIDS"),
        ("a.txt", "x^2 + y^2"),
        ("a.txt", "x\x01y\x01z"),
        ("example.com.br", "uma rosa é uma rosa"),
        ("decompressed.snappy", "a rose"),
        ("decompressed.txt.gz", "a rose"),
        ("decompressed.html.gz", "<html>a rose</html>"),
    ],
)
def test_text_that_resembles_another_format_is_read(name, text):
    assert records(write(name, text.encode())) == [text]


def test_parquet_with_the_suffix_of_its_codec_is_read():
    assert records(write("a.parquet.snappy", parquet_of({"a": [1]}))) == [{"a": 1}]


@pytest.mark.parametrize("name", ["a.log.gz", "a.tar", "a.zip", "a.tar.zst"])
def test_file_of_no_bytes_is_refused(name):
    write(f"in/{name}", b"")
    write("in/b.txt", TEXT)
    for source in ("in", shutil.make_archive("in", "tar", "in")):
        with pytest.raises(UsageError, match=f"{name} has 0 bytes.*--skip-unreadable"):
            records(source)
        result = run_inline("wordcount", source, skip_unreadable=True)
        assert f"{name} (0 bytes)" in result.summary.warnings[0]
    with pytest.raises(UsageError, match="has 0 bytes"):
        find_inputs(["in"])


@pytest.mark.parametrize(("module", "name"), [("bz2", "a.bz2"), ("lzma", "a.xz"), ("gzip", "a.gz")])
def test_line_end_after_a_stream_is_ignored_unlike_other_data(module, name):
    data = import_module(module).compress(TEXT)
    assert records(write(name, data + b"\n" + data + b"\r\n")) == ROSES * 2
    with pytest.raises(JobFailed):
        records(write(name, data + b"\n" + data[1:]))


PAGE = b"\n<!DOCTYPE html>\n<title>404 Not Found</title>"
FAILED_DOWNLOADS = [
    ("a.tar.gz", PAGE, "it is a web page"),
    ("a.csv.ZST", PAGE, "it is a web page"),
    ("a.gz", b'<?xml version="1.0"?>\n<Error><Code>AccessDenied', "it is the error message"),
    ("a.bz2", b"version https://git-lfs.github.com/spec/v1\n", "it is a pointer of Git LFS"),
    ("a.tar.gz", b"404: Not Found", "it is the error message"),
    ("a.zip", b'{"error": "log in"}', "it is the error message"),
]


@pytest.mark.parametrize(("name", "data", "reason"), FAILED_DOWNLOADS)
def test_failed_download_is_not_read_as_text(name, data, reason):
    write(f"in/{name}", data)
    write("in/b.txt", TEXT)
    for source in ("in", shutil.make_archive("in", "tar", "in")):
        for read in (count_words, records):
            with pytest.raises(JobFailed, match=rf"{name}.* \({reason}"):
                read(source)
