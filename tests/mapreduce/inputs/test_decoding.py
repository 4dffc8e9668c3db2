"""Inputs in other encodings and compressed inputs are read like the plain UTF-8 file."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from mapreduce.corpora import compress, zip_of
from mapreduce.input_jobs import entry_of, reader_of, records_in

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job
from engine.mapreduce.inputs import task_input
from engine.mapreduce.inputs.decoding import decompression, text_encodings
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.task_input import read_whole

TEXT = "Zoë's café — “naïve”\nЖук, 語 and 𝄞\n\na rose is a rose\n"
CLEAN = TEXT.encode()


class Lines(Job):
    pass


class Files(Job):
    records = "files"


class Native(Job):
    native = "words"


def save(folder: Path, data: bytes, name: str = "a.txt") -> InputFile:
    (folder / name).write_bytes(data)
    return entry_of(folder / name)


def is_read_in_place(entry: InputFile, job: Job, encoding: str = "") -> bool:
    return reader_of(job, encoding).cut(entry, 1 << 16) is not None


def content(entry: InputFile, job: Job, encoding: str = "") -> bytes:
    """Return the bytes that workers read of an input."""
    return b"".join(
        block.data for block in read_whole(reader_of(job, encoding), entry, "", 1 << 16)
    )


def read(entry: InputFile, job: Job) -> list[str]:
    """Return the records of an input, or the words for a native job."""
    if job.native:
        return content(entry, job).decode("utf-8", "replace").replace("\ufeff", " ").split()
    return records_in(job, read_whole(reader_of(job), entry, "", 1 << 16))


# --- other encodings and formats -----------------------------------------------------------------

SAVED: dict[str, bytes] = {
    "UTF-8 with a mark": b"\xef\xbb\xbf" + CLEAN,
    "UTF-16-LE": b"\xff\xfe" + TEXT.encode("utf-16-le"),
    "UTF-16-BE": b"\xfe\xff" + TEXT.encode("utf-16-be"),
    "UTF-32-LE": b"\xff\xfe\0\0" + TEXT.encode("utf-32-le"),
    "UTF-32-BE": b"\0\0\xfe\xff" + TEXT.encode("utf-32-be"),
    "UTF-16-LE without a mark": TEXT.encode("utf-16-le"),
    "UTF-16-BE without a mark": TEXT.encode("utf-16-be"),
    "UTF-32-LE without a mark": TEXT.encode("utf-32-le"),
    "gzip": gzip.compress(CLEAN),
    "gzip, several members": gzip.compress(CLEAN[:9]) + gzip.compress(CLEAN[9:]),
    "gzip, twice": gzip.compress(gzip.compress(CLEAN)),
    "gzip of UTF-16": gzip.compress(TEXT.encode("utf-16")),
    "bzip2": bz2.compress(CLEAN),
    "xz": lzma.compress(CLEAN),
    "lzma": lzma.compress(CLEAN, format=lzma.FORMAT_ALONE),
    "zstd": compress(CLEAN, "zst"),
    "zstd, several frames": compress(CLEAN[:9], "zst") + compress(CLEAN[9:], "zst"),
    "zip": zip_of([("a", CLEAN)]),
    "zip of UTF-16": zip_of([("a", TEXT.encode("utf-16"))]),
    "zip from macOS": zip_of([("a.txt", CLEAN), ("__MACOSX/._a.txt", b"\0\5\26\7")]),
}


@pytest.mark.parametrize("job", [Lines(), Files(), Native()], ids=lambda job: type(job).__name__)
@pytest.mark.parametrize("way", SAVED)
def test_saved_text_gives_the_clean_records(tmp_path: Path, way: str, job: Job) -> None:
    clean = read(save(tmp_path, CLEAN), job)
    assert read(save(tmp_path, SAVED[way]), job) == clean


@pytest.mark.parametrize("data", [CLEAN, b"", b"\xef\xbb\xbf", b"one line"])
def test_plain_text_is_read_in_place(tmp_path: Path, data: bytes) -> None:
    for job in (Lines(), Files(), Native()):
        assert is_read_in_place(save(tmp_path, data), job)


def test_text_with_separating_nul_bytes_is_not_utf_16(tmp_path: Path) -> None:
    log = b"ok\n\0\1" + b"a line of a log\n" * 20
    for data in (b"abc\0def\0ghi\0", b"one\0two three\0", b"text\n" + bytes(100), log):
        assert content(save(tmp_path, data), Lines()) == data


@pytest.mark.parametrize(
    "text",
    [
        "हमारा दोस्त पढ़ता है\n",
        "and so on…",
        "don’t " + "go " * 30,
        "да,нет",
        "три раза",
        "Привет, мир\nопять\n",
        "一二三，中文\n第二行 2\n",
        "Zażółć gęślą\n",
        "a\n",
    ],
)
def test_utf_16_without_a_mark_is_recognised_in_any_script(tmp_path: Path, text: str) -> None:
    for encoding in ("utf-16-le", "utf-16-be"):
        entry = save(tmp_path, text.encode(encoding))
        assert content(entry, Native()) == text.encode()


def test_carriage_returns_end_lines_only_without_newlines(tmp_path: Path) -> None:
    mac = b"one\rtwo\r\rthree\r"
    for data in (mac, gzip.compress(mac), mac.decode().encode("utf-16")):
        entry = save(tmp_path, data)
        assert read(entry, Lines()) == ["one", "two", "", "three"]
        assert read(entry, Files()) == [mac.decode()]
    for data in (b"one\rtwo\nthree\n", b"x" * 10_000 + b"\rtwo\n"):
        assert is_read_in_place(save(tmp_path, data), Lines())
    long = b"x" * 10_000 + b"\rtwo"
    assert len(read(save(tmp_path, long), Lines())) == 2


def test_long_text_is_decoded_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (decompression, task_input):
        monkeypatch.setattr(module, "PIECE_BYTES", 7)
    for data in (SAVED["UTF-16-LE"], SAVED["gzip of UTF-16"], SAVED["zstd"]):
        assert content(save(tmp_path, data), Lines()) == CLEAN


# --- the option --encoding -----------------------------------------------------------------------


def test_8_bit_encoding_leaves_utf_8_as_it_is(tmp_path: Path) -> None:
    text = "Zoë’s café\n"
    for data in (text.encode("cp1252"), text.encode(), gzip.compress(text.encode("cp1252"))):
        assert content(save(tmp_path, data), Lines(), "cp1252") == text.encode()
    late = text.encode() + b"plain words\n" * 200_000 + b"caf\xe9\n"
    assert content(save(tmp_path, late), Lines(), "cp1252") == late.decode("cp1252").encode()
    assert content(save(tmp_path, late[:-5]), Lines(), "cp1252") == late[:-5]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-7", "iso-2022-jp", "hz"])
def test_encoding_that_passes_for_utf_8_decodes_every_file(tmp_path: Path, encoding: str) -> None:
    text = "~ 日本 ~\n"
    name = text_encodings.check_encoding(encoding)
    entry = save(tmp_path, text.encode(encoding))
    assert content(entry, Lines(), name) == text.encode()


def test_byte_order_mark_goes_before_the_option(tmp_path: Path) -> None:
    for way in ("UTF-8 with a mark", "UTF-16-LE", "UTF-32-BE"):
        for encoding in ("cp1252", "utf-16-be", "utf-8"):
            data = content(save(tmp_path, SAVED[way]), Lines(), encoding)
            assert data.removeprefix(b"\xef\xbb\xbf") == CLEAN


@pytest.mark.parametrize("name", ["ansi", "hex", "idna", "punycode", "undefined", "?", "a\0"])
def test_unknown_encoding_is_refused(name: str) -> None:
    with pytest.raises(UsageError, match="no such encoding; some are cp1252"):
        text_encodings.check_encoding(name)


# --- unsupported files ---------------------------------------------------------------------------

OFFICE = "[Content_Types].xml"
REFUSED: dict[str, bytes] = {
    "PDF": b"%PDF-1.7\n%\xe2\xe3\xcf\xd3\n",
    "Word": zip_of([(OFFICE, b""), ("word/document.xml", b"")]),
    "Excel workbook.* CSV": zip_of([(OFFICE, b""), ("xl/workbook.xml", b"")]),
    "e-book": zip_of([("mimetype", b"application/epub+zip"), ("a", b"")]),
    "OpenDocument": zip_of([("mimetype", b"application/vnd.oasis.opendocument.text")]),
    r"\.doc": b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(99),
    "7-Zip": b"7z\xbc\xaf\x27\x1c\0\4",
    "more than 4 times": gzip.compress(gzip.compress(gzip.compress(gzip.compress(SAVED["gzip"])))),
}


@pytest.mark.parametrize("what", REFUSED)
def test_file_without_plain_text_is_refused(tmp_path: Path, what: str) -> None:
    with pytest.raises(UsageError, match=rf"odd\.txt .*{what}"):
        content(save(tmp_path, REFUSED[what], "odd.txt"), Lines())


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("count", [1, 1000])
def test_text_that_is_utf_16_in_one_part_is_refused(
    tmp_path: Path, count: int, encoding: str
) -> None:
    ours = "größer\r\nsecond line\r\n".encode(encoding) * count
    appended = "third\r\nПривет\r\n"
    for data in (ours + appended.encode("utf-16-le"), appended.encode("utf-16") * count + ours):
        entry = save(tmp_path, data)
        assert not is_read_in_place(entry, Lines())
        with pytest.raises(UsageError, match=r"a\.txt is UTF-16 in one part"):
            content(entry, Lines())


@pytest.mark.parametrize(
    "damage",
    [lambda data: data[:-9], lambda data: data[:40] + bytes(8) + data[48:]],
    ids=["incomplete", "changed"],
)
@pytest.mark.parametrize("way", ["gzip", "bzip2", "xz", "zip", "zstd"])
def test_damaged_file_is_named(tmp_path: Path, way: str, damage: Callable[[bytes], bytes]) -> None:
    entry = save(tmp_path, damage(SAVED[way]), "broken")
    with pytest.raises(JobFailed, match=r"broken: .*(damaged|incomplete)"):
        content(entry, Native())


def test_missing_decompressor_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "compression.zstd", None)  # importing it fails
    decompression._find_decoder.cache_clear()
    with pytest.raises(UsageError, match=r"a\.txt .*zstd.* use a Python that has it"):
        content(save(tmp_path, SAVED["zstd"]), Lines())


def test_undecodable_file_names_are_kept(tmp_path: Path) -> None:
    for name in (b"caf\xe9.gz", "é".encode() * 120 + b".gz"):
        assert content(save(tmp_path, SAVED["gzip"], os.fsdecode(name)), Lines()) == CLEAN
