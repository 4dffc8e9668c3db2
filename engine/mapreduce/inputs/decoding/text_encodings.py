"""Text encodings: validates `--encoding`, chooses the encoding of a file, and converts it to UTF-8.

A text in UTF-8, UTF-16 or UTF-32 is read as that. Any other text needs `--encoding`.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator

from engine.errors import UsageError
from engine.mapreduce.inputs.decoding.invalid_text import beyond_ascii, first_invalid, proves_utf8
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.text_decoding import WIDE_MARKS, is_text, unicode_encoding

_UNDECODABLE = "engine.undecodable"
_UTF16_LINE_END = b"\r\0\n\0"


def check_encoding(name: str) -> str:
    """Return Python's name for the encoding that the user has given. Raises UsageError if it is not
    a usable text encoding."""
    try:
        found = codecs.lookup(name).name
        b"a".decode(name, _UNDECODABLE)  # raises for codecs such as "hex" and "idna"
    except LookupError, ValueError:
        examples = "cp1252 (ANSI in Western Europe), cp1251, shift-jis and gbk"
        raise UsageError(f"--encoding {name}: no such encoding; some are {examples}.") from None
    return "utf-8" if found == "utf-8-sig" else found


def overrides_utf8(option: str) -> bool:
    """Return whether `--encoding` applies even to valid UTF-8, because the texts of this encoding
    can be valid UTF-8 too."""
    return option.startswith(("utf-16", "utf-32", "utf-7", "hz"))


def detect_encoding(head: bytes, option: str) -> str:
    """Return the encoding of a text that begins with `head`. `option` is the value of `--encoding`,
    or "".

    The result is "" if the beginning does not decide. The caller must then use UTF-8 if
    `is_utf8_text` says so, and otherwise `option`.
    """
    if option == "utf-8" and not head.startswith(WIDE_MARKS):
        return option
    if (found := unicode_encoding(head)) != "utf-8" or head.startswith(codecs.BOM_UTF8):
        return found
    if option in ("utf-16", "utf-32"):  # Python's decoders of these names need a byte-order mark
        return f"{option}-le"
    if not option or overrides_utf8(option):
        return option or found
    return ""


def is_utf8_text(pieces: Iterable[bytes], *, is_whole: bool = True) -> bool:
    """Return whether the text in `pieces` is in UTF-8: it is valid and not ISO-2022, or its first
    invalid byte is a stray one (see `proves_utf8`). Reading stops as soon as that is clear. Unless
    `is_whole` is set, the text may end in the middle of a character."""
    last = seen = b""
    for piece in pieces:
        at = first_invalid(text := last + piece, is_whole=False)
        seen += beyond_ascii(text[len(last) : at if at >= 0 else None])
        if proves_utf8(seen) or at >= 0:
            return proves_utf8(seen)
        last = text[-8:].lstrip(bytes(range(0x80, 0xC0)))  # from the start of a character
    return not is_whole or first_invalid(last) < 0


def without_wide_encoding(source: Source) -> Source:
    """Convert a text to UTF-8 if it is in UTF-16 or UTF-32. Any other text is returned
    unchanged."""
    encoding = unicode_encoding(source.fill(HEAD_BYTES))
    return source if encoding == "utf-8" else Source(b"", transcode(source, encoding))


def transcode(pieces: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Yield a text converted from `encoding` to UTF-8. Each sequence that cannot be decoded becomes
    the byte 0xFF, which later stages refuse or replace."""
    decoder = codecs.getincrementaldecoder(encoding)(_UNDECODABLE)
    for piece in pieces:
        yield decoder.decode(piece).encode("utf-8", _UNDECODABLE)
    yield decoder.decode(b"", True).encode("utf-8", _UNDECODABLE)


def _mark_undecodable(error: UnicodeError) -> tuple[str | bytes, int]:
    if isinstance(error, UnicodeDecodeError):
        return "\udcff", error.end
    assert isinstance(error, UnicodeEncodeError), error
    return b"\xff" * (error.end - error.start), error.end


codecs.register_error(_UNDECODABLE, _mark_undecodable)


def check_not_mixed(path: str, head: bytes, tail: bytes, encoding: str) -> None:
    """Raise UnreadableFile if a text has both UTF-16 lines and lines in another encoding. Its bytes
    may all be valid, but would give wrong words.

    This happens because PowerShell appends UTF-16 to any file, and other programs append 8-bit text
    to files that PowerShell has written.
    """
    if encoding.startswith("utf-16"):
        # The end of an ASCII line cannot be in UTF-16 text: U+0A0D is not a character. A bare
        # line feed can, except as the last byte of little-endian text.
        is_little = head.startswith(codecs.BOM_UTF16_LE) or encoding.endswith("le")
        has_ascii_end = re.search(rb"[ -~]{4}(\r\n|\n+\Z)" if is_little else rb"[ -~]{4}\r\n", tail)
        is_mixed = bool(has_ascii_end or re.match(rb"[\t\r\n -~]*[ -~]{4}\r?\n", head))
    else:
        lines = head.partition(b"\0")[0].rpartition(b"\n")[0]
        is_mixed = _UTF16_LINE_END in head + tail and is_text(lines, "latin-1")
    if is_mixed:
        raise UnreadableFile(
            f"{path} is UTF-16 in one part and not in another, as >> of Windows PowerShell "
            "makes it; write the file again in one encoding.",
            "several encodings",
        )
