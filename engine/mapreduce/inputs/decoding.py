"""Decoded copies: inputs that are not plain UTF-8 are read through a UTF-8 copy.

Before a job starts, `detect_decoding` reads the beginning of each input. A text that is compressed
or in another encoding is decoded into a file of the job's scratch directory (`make_copies`), and
splits are cut on that copy. Plain UTF-8 files are read directly.

A file at a URL always has a copy, which is downloaded first and examined afterwards.

Sequences that cannot be decoded become the byte FF in the copy, which is malformed there too. So
jobs handle malformed text in the same way in all files, and
`engine.mapreduce.inputs.malformed_text` can count it.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterable, Iterator
from typing import IO, TYPE_CHECKING

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.formats import (
    explain_damage,
    is_compressed,
    is_known_format,
    open_texts,
)
from engine.mapreduce.inputs.input_files import HEAD_BYTES, Identity, InputFile, is_url
from engine.mapreduce.inputs.record_types import (
    BINARY_TYPES,
    RECORD_BYTES_MAX,
    needs_line_ends,
    record_type,
    type_by_name,
)
from engine.mapreduce.inputs.splits import Copies
from engine.mapreduce.inputs.text_encodings import detect_encoding, is_ambiguous_with_utf8, is_text
from engine.mapreduce.job import Job
from engine.record import Record
from engine.storage.files import is_disk_full, unlink_if_exists, write_all, write_at

if TYPE_CHECKING:
    from threading import Event

_CHUNK_BYTES = 1 << 20
_NAME_BYTES_MAX = 150
_UNDECODABLE = "engine.undecodable"
"""Codec error handler that writes the byte FF in place of malformed sequences."""
_UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_UTF16_LINE_END = "\r\n".encode("utf-16-le")
_ascii_line = re.compile(rb"[ -~]{4}\r\n")
"""End of an ASCII line. UTF-16 text cannot contain these bytes: U+0A0D is not a character."""


def _mark_undecodable(error: UnicodeError) -> tuple[str | bytes, int]:
    if isinstance(error, UnicodeDecodeError):
        return "\udcff", error.end
    assert isinstance(error, UnicodeEncodeError), error
    return b"\xff" * (error.end - error.start), error.end


codecs.register_error(_UNDECODABLE, _mark_undecodable)


# --- detection -----------------------------------------------------------------------------------


class Decoding(Record):
    """Decoding of an input: its encoding, and how its texts are read."""

    path: str
    identity: Identity
    encoding: str
    """Encoding of texts without a byte-order mark, or ""."""
    lines: bool
    """Carriage returns end lines if there is no newline."""
    several: bool
    """A zip file may contain several texts, which are concatenated."""
    binary: bool = False
    """The input is only decompressed, since it is not a text."""
    verbatim: bool = False
    """The input is not even decompressed; it is only downloaded."""
    source: str = ""
    """See `InputFile.source`."""
    table: bool = False
    """Carriage returns also end lines if one ends the header, since fields may have newlines."""


def detect_decoding(entry: InputFile, job: Job, encoding: str = "") -> Decoding | None:
    """Return the decoding that an input needs, or None if the job can read it directly.

    `encoding` is a result of `check_encoding`, or "". Raises UsageError for files without plain
    text, and JobFailed for damaged ones.
    """
    kind = record_type(job, entry.path)
    decoding = Decoding(
        entry.path,
        entry.identity,
        encoding,
        lines=needs_line_ends(job, entry.path),
        several=job.native == "words",
        binary=kind in BINARY_TYPES,
        verbatim=kind == "fixed",
        source=entry.source,
        table=kind == "csv",
    )
    return decoding if is_url(entry.source) or _is_needed(decoding) else None


def _is_needed(decoding: Decoding) -> bool:
    """Return whether the decoding of a local file changes it."""
    path, size, encoding = decoding.path, decoding.identity[0], decoding.encoding
    if not size or decoding.verbatim:
        return False
    fd = os.open(decoding.source or path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        head = os.pread(fd, HEAD_BYTES, 0)
        tail = os.pread(fd, HEAD_BYTES, max(size - HEAD_BYTES, 0))
        returns = decoding.lines and b"\n" not in head and _only_carriage_returns(fd, head)
    finally:
        os.close(fd)
    if decoding.binary:
        return is_compressed(head)
    returns = returns or (decoding.table and _header_ends_with_return(head))
    known = is_known_format(head) or type_by_name(path) == "pairs"
    if not (known or returns or b"\0" in head + tail or head.startswith(_UTF16_MARKS)):
        small = size <= len(head) and head.isascii()
        if not encoding or (small and not is_ambiguous_with_utf8(encoding)):
            return False
    with explain_damage(path):
        found = [detect_encoding(*text, encoding) for text in open_input_texts(decoding)]
    if not known and _mixes_utf16(head, tail, found[0]):
        raise UsageError(
            f"{path} is UTF-16 in one part and not in another, as >> of Windows PowerShell "
            "makes it; write the file again in one encoding."
        )
    return known or returns or found != ["utf-8"]


def _mixes_utf16(head: bytes, tail: bytes, encoding: str) -> bool:
    """Return whether a text has both UTF-16 lines and lines in another encoding.

    PowerShell appends UTF-16 to any file, and other programs append 8-bit text to its files.
    """
    if encoding.startswith("utf-16"):
        return bool(_ascii_line.search(tail))
    if _UTF16_LINE_END not in head and _UTF16_LINE_END not in tail:
        return False
    lines = head.partition(b"\0")[0].rpartition(b"\n")[0]
    return is_text(lines, "utf-8") or is_text(lines, "cp1252")  # else it is a binary file


def open_input_texts(decoding: Decoding) -> Iterator[tuple[IO[bytes], bytes]]:
    """Yield a reader and the first bytes of each text in an input; see `open_texts`."""
    return open_texts(
        decoding.path, decoding.source, several=decoding.several, binary=decoding.binary
    )


def _header_ends_with_return(head: bytes) -> bool:
    """Return whether the first line of a CSV text ends with CR alone, as in Excel for Mac."""
    line, _, rest = head.partition(b"\r")
    is_whole = b"\n" not in line and line.count(b'"') % 2 == 0
    return is_whole and rest.lstrip(b"\r")[:1] not in (b"", b"\n")


def _only_carriage_returns(fd: int, head: bytes) -> bool:
    """Return whether a file has carriage returns and no newline; reads up to its first newline."""
    offset, chunk, found = 0, head, False
    while chunk:
        if b"\n" in chunk:
            return False
        found = found or b"\r" in chunk
        offset += len(chunk)
        if offset > RECORD_BYTES_MAX and not found:
            return False  # too long for a line anyway
        chunk = os.pread(fd, _CHUNK_BYTES, offset)
    return found


# --- copies --------------------------------------------------------------------------------------


def make_copies(wanted: Iterable[Decoding], folder: str, threads: int = 1) -> Copies:
    """Write a UTF-8 copy of each input into `folder`.

    Existing copies of a resumed job are kept; all other files in `folder` are deleted. Raises
    JobFailed if an input is damaged or the disk is full, and OSError.
    """
    copies = {decoding: os.path.join(folder, _copy_name(decoding)) for decoding in wanted}
    if not copies:
        return {}
    from concurrent.futures import ThreadPoolExecutor
    from threading import Event

    os.makedirs(folder, mode=0o700, exist_ok=True)
    names = {os.path.basename(copy) for copy in copies.values()}
    for name in set(os.listdir(folder)) - names:
        os.unlink(os.path.join(folder, name))
    stop = Event()
    with ThreadPoolExecutor(max(1, min(threads, len(copies)))) as pool:
        try:
            sizes = {one: pool.submit(_make_copy, one, copy, stop) for one, copy in copies.items()}
            return {one.path: (copy, sizes[one].result()) for one, copy in copies.items()}
        finally:
            stop.set()  # after ctrl-C, the pool must not wait for copies that take minutes


def make_copy(decoding: Decoding, folder: str) -> tuple[str, int]:
    """Write one copy into `folder` unless it exists, and leave the other files there as they are.

    Returns its path and size. Several processes may write the same copy at the same time.
    """
    from threading import Event

    os.makedirs(folder, mode=0o700, exist_ok=True)
    copy = os.path.join(folder, _copy_name(decoding))
    return copy, _make_copy(decoding, copy, Event())


def _copy_name(decoding: Decoding) -> str:
    """Return a file name that is the same for the same input, options and boot of the computer.

    Copies are not synced to disk, so those from before a power failure may be damaged. The name
    ends with that of the input, for error messages.
    """
    from hashlib import blake2b

    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            boot = file.read()
    except OSError:  # macOS
        boot = ""
    what = repr(
        (os.fsencode(decoding.path), *decoding.identity, *decoding._replace(source="")[2:], boot)
    )
    digest = blake2b(what.encode(), digest_size=16).hexdigest()
    own = os.fsencode(os.path.basename(decoding.path))[-_NAME_BYTES_MAX:]
    return f"{digest}-{os.fsdecode(own)}"


def _make_copy(decoding: Decoding, copy: str, stop: Event) -> int:
    """Write one copy unless it exists; return its size. An error sets `stop` for the others."""
    try:
        return os.stat(copy).st_size
    except FileNotFoundError:
        pass
    private = f"{copy}.{os.urandom(4).hex()}.part"
    write = _download_copy if is_url(decoding.source) else _write_copy
    try:
        if not stop.is_set() and write(decoding, private, stop):
            os.rename(private, copy)
            return os.stat(copy).st_size
    except BaseException:
        stop.set()
        raise
    finally:
        unlink_if_exists(private)
    return 0


def _download_copy(decoding: Decoding, path: str, stop: Event) -> bool:
    """Download an input to `path`, and decode it if it needs that; see `_write_copy`."""
    from engine.mapreduce.inputs.remote_files import download

    size, version, _ = decoding.identity
    local = decoding._replace(source=f"{path}.download")
    try:
        if not download(decoding.source, (size, version, 0), local.source, stop.is_set):
            return False
        if _is_needed(local):
            return _write_copy(local, path, stop)
        os.rename(local.source, path)
        return True
    finally:
        unlink_if_exists(local.source)


def _write_copy(decoding: Decoding, path: str, stop: Event) -> bool:
    """Write an input as UTF-8 to `path`; return False if `stop` was set before the end."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        returns = newlines = False
        for data in decode_to_utf8(decoding):
            if stop.is_set():
                return False
            returns = returns or b"\r" in data
            newlines = newlines or b"\n" in data
            _write_chunk(fd, data, decoding.path, path)
        is_mac_table = decoding.table and _header_ends_with_return(os.pread(fd, HEAD_BYTES, 0))
        if is_mac_table or (decoding.lines and returns and not newlines):
            _end_lines_with_newlines(fd)
        return True
    finally:
        os.close(fd)


def decode_to_utf8(decoding: Decoding) -> Iterator[bytes]:
    """Yield an input as UTF-8 in chunks; each text of a zip file begins on a new line."""
    with explain_damage(decoding.path):
        ended = True
        for file, head in open_input_texts(decoding):
            if not ended:
                yield b"\n"
            found = "utf-8" if decoding.binary else detect_encoding(file, head, decoding.encoding)
            for data in _transcode(file, found):
                ended = data.endswith(b"\n")
                yield data


def _transcode(file: IO[bytes], encoding: str) -> Iterator[bytes]:
    decoder = None if encoding == "utf-8" else codecs.getincrementaldecoder(encoding)(_UNDECODABLE)
    while data := file.read(_CHUNK_BYTES):
        if decoder is not None:
            data = decoder.decode(data).encode("utf-8", _UNDECODABLE)
        if data:
            yield data
    if decoder is not None and (data := decoder.decode(b"", True).encode("utf-8", _UNDECODABLE)):
        yield data


def _write_chunk(fd: int, data: bytes, path: str, copy: str) -> None:
    try:
        write_all(fd, data)
    except OSError as error:
        if not is_disk_full(error):
            raise
        raise JobFailed(
            f"{os.path.dirname(copy)}: no space left for the decoded text of {path}; "
            "free some, or name another disk with --scratch."
        ) from error


def _end_lines_with_newlines(fd: int) -> None:
    """Replace each carriage return of a copy by a newline."""
    offset = 0
    while data := os.pread(fd, _CHUNK_BYTES, offset):
        write_at(fd, data.replace(b"\r", b"\n"), offset)
        offset += len(data)
