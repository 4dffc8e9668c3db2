"""Decoded copies: inputs that are not plain UTF-8 are read through a UTF-8 copy.

Before a job starts, `detect_decoding` reads the beginning of each input. A text that is compressed
or in another encoding is decoded into a file of the job's scratch directory (`make_copies`), and
splits are cut on that copy. Plain UTF-8 files are read directly.

The byte-order mark determines the encoding of a text. Without one, it is UTF-16 or UTF-32 if only
these are possible, then the encoding that the user has given, then UTF-8. Sequences that cannot be
decoded become the byte FF in the copy, which is malformed there too. So jobs handle malformed text
in the same way in all files, and `engine.mapreduce.malformed_text` can count it.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import IO, TYPE_CHECKING

from engine.errors import JobFailed, UsageError
from engine.mapreduce.formats import explain_damage, is_known_format, open_texts
from engine.mapreduce.job import Job
from engine.mapreduce.record_reader import RECORD_BYTES_MAX
from engine.mapreduce.splits import HEAD_BYTES, Copies, Identity, InputFile, needs_line_ends
from engine.record import Record
from engine.storage.files import is_disk_full, unlink_if_exists, write_all, write_at

if TYPE_CHECKING:
    from threading import Event

_CHUNK_BYTES = 1 << 20
_NAME_BYTES_MAX = 150
_UNDECODABLE = "engine.undecodable"
"""Codec error handler that writes the byte FF in place of malformed sequences."""
_WIDE = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
_UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_UNICODE_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of it
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UTF16_LINE_END = "\r\n".encode("utf-16-le")
_ascii_line = re.compile(rb"[ -~]{4}\r\n")
"""End of an ASCII line. UTF-16 text cannot contain these bytes: U+0A0D is not a character."""


def _mark_undecodable(error: UnicodeError) -> tuple[str | bytes, int]:
    if isinstance(error, UnicodeDecodeError):
        return "\udcff", error.end
    assert isinstance(error, UnicodeEncodeError), error
    return b"\xff" * (error.end - error.start), error.end


codecs.register_error(_UNDECODABLE, _mark_undecodable)


# --- encodings -----------------------------------------------------------------------------------


def check_encoding(name: str) -> str:
    """Return Python's name of the encoding that the user has given. Raises UsageError."""
    try:
        found = codecs.lookup(name)
        b"a".decode(name, "ignore")  # LookupError for codecs of other kinds, such as "hex"
    except (LookupError, UnicodeError, ValueError):
        raise UsageError(f"--encoding {name}: unknown encoding; {_suggestion(name)}") from None
    if found.name in ("idna", "punycode"):
        raise UsageError(f"--encoding {name}: not an encoding of files; {_suggestion(name)}")
    return "utf-8" if found.name == "utf-8-sig" else found.name


def _converts_bytes(codec: str) -> bool:
    """Return whether a codec of Python converts bytes to bytes, such as hex_codec."""
    return codec.endswith("_codec") or codec == "rot_13"


def _suggestion(name: str) -> str:
    """Return advice with the known encoding whose name is most similar."""
    from difflib import get_close_matches
    from encodings.aliases import aliases

    def plain(alias: str) -> str:
        return re.sub(r"[^a-z0-9]", "", alias.lower())

    by_alias = {alias: codec for alias, codec in aliases.items() if not _converts_bytes(codec)}
    names = (*by_alias, *by_alias.values())  # Python's own names replace aliases
    known = {plain(alias): alias.replace("_", "-") for alias in names}
    known |= {"ansi": "cp1252", "unicode": "utf-16-le", "sjis": "shift-jis"}
    if close := get_close_matches(plain(name), known, n=1):
        return f"did you mean {known[close[0]]}?"
    return "common ones are cp1252, cp1251, shift-jis, gbk and utf-16-le."


@cache
def _is_ambiguous_with_utf8(encoding: str) -> bool:
    """Return whether text of this encoding can be well-formed UTF-8 with another meaning."""
    for character in "aé日я한":
        data = character.encode(encoding, "ignore")
        try:
            if data and data.decode("utf-8") != character:
                return True
        except UnicodeDecodeError:
            if character == "a":  # EBCDIC
                return False
    return False


def detect_encoding(file: IO[bytes], head: bytes, option: str) -> str:
    """Return the encoding of a text that begins with `head`; leaves `file` at its beginning."""
    for mark, encoding in _UNICODE_MARKS:
        if head.startswith(mark):
            return encoding
    if option in ("utf-16", "utf-32"):
        return _detect_wide_encoding(head) or f"{option}-le"
    if option == "utf-8" or (option and _is_ambiguous_with_utf8(option)):
        return option
    if b"\0" in head and (encoding := _detect_wide_encoding(head)):
        return encoding
    return "utf-8" if not option or _is_utf8(file) else option


def _is_utf8(file: IO[bytes]) -> bool:
    """Return whether a text is well-formed UTF-8; stops reading at the first error."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        while data := file.read(_CHUNK_BYTES):
            decoder.decode(data)
        decoder.decode(b"", True)
    except UnicodeDecodeError:
        return False
    finally:
        file.seek(0)
    return True


def _detect_wide_encoding(head: bytes) -> str:
    """Return the encoding of UTF-16 or UTF-32 text without a byte-order mark, or "".

    The text must have no control characters in that encoding. If text with NUL bytes is also valid
    UTF-8, such as the output of `find -print0`, it counts as UTF-16 only if all of it is ASCII.
    """
    found = {}
    separated = is_text(head.replace(b"\0", b"\n"), "utf-8")
    for encoding in _WIDE:
        if is_text(head, encoding):
            text = head.decode(encoding, "ignore")
            ascii_share = sum(map(str.isascii, text)) / len(text)
            if ascii_share == 1 or not separated:
                found[encoding] = ascii_share
    # In the wrong byte order, spaces and line ends are not ASCII characters.
    return max(found, key=found.__getitem__, default="")


def is_text(head: bytes, encoding: str) -> bool:
    """Return whether `head` decodes to text without control characters; the end may be cut off."""
    from unicodedata import category

    try:
        text = codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeDecodeError:
        return False
    unusual = [c for c in text if not (c.isprintable() or c.isspace())]
    unassigned = sum(category(c) in ("Cn", "Co") for c in unusual)
    return bool(text) and unassigned * 50 <= len(text) and "Cc" not in map(category, unusual)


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


def detect_decoding(entry: InputFile, job: Job, encoding: str = "") -> Decoding | None:
    """Return the decoding that an input needs, or None if the job can read it directly.

    `encoding` is a result of `check_encoding`, or "". Raises UsageError for files without plain
    text, and JobFailed for damaged ones.
    """
    if not entry.size or job.records == "fixed":
        return None
    lines = needs_line_ends(job)
    fd = os.open(entry.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        head = os.pread(fd, HEAD_BYTES, 0)
        tail = os.pread(fd, HEAD_BYTES, max(entry.size - HEAD_BYTES, 0))
        returns = lines and b"\n" not in head and _only_carriage_returns(fd, head)
    finally:
        os.close(fd)
    known = is_known_format(head)
    if job.records == "pairs":
        return Decoding(entry.path, entry.identity, "", False, False, True) if known else None
    if not (known or returns or b"\0" in head + tail or head.startswith(_UTF16_MARKS)):
        small = entry.size <= len(head) and head.isascii()
        if not encoding or (small and not _is_ambiguous_with_utf8(encoding)):
            return None
    decoding = Decoding(entry.path, entry.identity, encoding, lines, job.native == "words")
    with explain_damage(entry.path):
        found = [detect_encoding(*text, encoding) for text in open_input_texts(decoding)]
    if not known and _mixes_utf16(head, tail, found[0]):
        raise UsageError(
            f"{entry.path} is UTF-16 in one part and not in another, as >> of Windows PowerShell "
            "makes it; write the file again in one encoding."
        )
    return decoding if known or returns or found != ["utf-8"] else None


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
    return open_texts(decoding.path, several=decoding.several)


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
    what = repr((os.fsencode(decoding.path), *decoding.identity, *decoding[2:], boot))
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
    try:
        if not stop.is_set() and _write_copy(decoding, private, stop):
            os.rename(private, copy)
            return os.stat(copy).st_size
    except BaseException:
        stop.set()
        raise
    finally:
        unlink_if_exists(private)
    return 0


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
        if decoding.lines and returns and not newlines:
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
