"""Inputs in other encodings and compressed inputs are read like the plain UTF-8 file."""

from __future__ import annotations

import bz2
import gzip
import lzma
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from mapreduce.corpora import compress, zip_of
from mapreduce.input_jobs import entry_of, reader_of, records_in

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job
from engine.mapreduce.client import Request, run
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


def warnings_of(folder: Path, app: str, encoding: str = "") -> tuple[str, ...]:
    request = Request(app, (str(folder),), str(folder / ".out"), on="inline", force=True)
    return run(request._replace(encoding=encoding)).warnings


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


@pytest.mark.parametrize("data", [CLEAN, b"", b"\xef\xbb\xbf", b"one line", b"caf\xe9\n"])
def test_plain_text_is_read_in_place(tmp_path: Path, data: bytes) -> None:
    for job in (Lines(), Files(), Native()):
        assert is_read_in_place(save(tmp_path, data), job)


def test_text_with_separating_nul_bytes_is_not_utf_16(tmp_path: Path) -> None:
    for data in (b"abc\0def\0ghi\0", b"one\0two three\0", b"text\n" + bytes(100)):
        assert content(save(tmp_path, data), Lines()) == data


@pytest.mark.parametrize(
    "text", ["Привет, мир\nопять\n", "一二三，中文\n第二行 2\n", "Zażółć gęślą\n", "a\n"]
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
    late = text.encode() * 100_000 + b"caf\xe9\n"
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


@pytest.mark.parametrize(
    ("name", "suggested"),
    [("ansi", "cp1252"), ("utf16le", "utf-16-le"), ("cp-1251", "cp1251"), ("hex", ""), ("?", "")],
)
def test_unknown_encoding_is_refused_with_a_suggestion(name: str, suggested: str) -> None:
    with pytest.raises(UsageError, match=f"--encoding .*{suggested or 'common'}"):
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
    binary = b"\x89PNG\r\n\x1a\n\0\0" + appended.encode("utf-16-le")
    assert content(save(tmp_path, binary), Lines()) == binary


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


# --- malformed text ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "encoding", "text"),
    [
        (b"caf\xe9\n", "", r"a\.txt: 1 byte is not UTF-8; --encoding cp1252"),
        (
            gzip.compress(b"caf\xe9 na\xefve\n", mtime=0),
            "",
            "2 bytes are not UTF-8; --encoding cp1252",
        ),
        ("Привет\n".encode("cp1251"), "", "6 bytes .*for example --encoding cp1251"),
        ("ééé\n".encode() + b"\xe9", "", "1 byte .*the file is damaged"),
        ("très élevé\r".encode("mac-roman"), "", "for example --encoding mac-roman"),
        ("für Müller’s\n".encode("cp1252"), "", "--encoding cp1252 decodes it"),
        (b'<?xml version="1.0" encoding="koi8-r"?>\xc1', "", "--encoding koi8-r, which"),
        (b"\x01\0\xff\xd0\0\0\0\7\xff", "", "binary"),
        (b"caf\x81\n", "cp1252", "1 place cannot be decoded as cp1252; check --encoding"),
        (b"\xff\xfea\0b", "", "1 place cannot be decoded as utf-16; the file is damaged"),
    ],
)
def test_malformed_text_is_described(tmp_path: Path, data: bytes, encoding: str, text: str) -> None:
    save(tmp_path, CLEAN, "clean.txt")
    save(tmp_path, data)
    for app in ("stream", "wordcount"):
        (line,) = [one for one in warnings_of(tmp_path, app, encoding) if "to be XML" not in one]
        assert re.search(text, line), line


def test_malformed_bytes_of_all_splits_of_a_file_are_added_up(tmp_path: Path) -> None:
    save(tmp_path, b"caf\xe9 au lait\n" * 30_000)
    for app in ("stream", "wordcount", "index"):
        (line,) = warnings_of(tmp_path, app)
        assert "a.txt: 30,000 bytes are not UTF-8" in line


def test_only_ten_malformed_files_are_named(tmp_path: Path) -> None:
    for number in range(130):
        save(tmp_path, b"caf\xe9", f"{number}.txt")
    lines = warnings_of(tmp_path, "wordcount")
    assert len(lines) == 11
    assert lines[-1].startswith("and 120 more")
