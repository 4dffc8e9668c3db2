"""Text encodings: validates `--encoding`, detects the encoding of a file, and converts it to UTF-8.

The first of these rules that applies decides the encoding: a byte-order mark; UTF-16 or UTF-32, if
the bytes can only be that; the encoding that the user has given; UTF-8.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from functools import cache

from engine.errors import UsageError
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.input_files import HEAD_BYTES

_UNDECODABLE = "engine.undecodable"
_UTF16_LINE_END = b"\r\0\n\0"
_WIDE = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
_UNICODE_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of it
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def check_encoding(name: str) -> str:
    """Return Python's name for the encoding that the user has given. Raises UsageError if it is not
    a usable text encoding."""
    try:
        found = codecs.lookup(name)
        b"a".decode(name, "ignore")  # LookupError for codecs of other kinds, such as "hex"
    except LookupError, UnicodeError, ValueError:
        raise UsageError(f"--encoding {name}: unknown encoding; {_suggestion(name)}") from None
    if found.name in ("idna", "punycode"):
        raise UsageError(f"--encoding {name}: not an encoding of files; {_suggestion(name)}")
    return "utf-8" if found.name == "utf-8-sig" else found.name


def _converts_bytes(codec: str) -> bool:
    """Return whether a codec of Python converts bytes to bytes, such as hex_codec."""
    return codec.endswith("_codec") or codec == "rot_13"


def _suggestion(name: str) -> str:
    """Return advice for an unknown encoding `name`: the known encoding with the most similar name,
    or a list of common ones if none is similar."""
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
def is_ambiguous_with_utf8(encoding: str) -> bool:
    """Return whether a text in this encoding can also be well-formed UTF-8, but would then be read
    as other characters."""
    for character in "aé日я한":
        data = character.encode(encoding, "ignore")
        try:
            if data and data.decode("utf-8") != character:
                return True
        except UnicodeDecodeError:
            if character == "a":  # EBCDIC
                return False
    return False


def detect_encoding(head: bytes, option: str) -> str:
    """Return the encoding of a text that begins with `head`. `option` is the value of `--encoding`,
    or "".

    The result is "" if the beginning does not decide. The caller must then use UTF-8 if the whole
    text is valid UTF-8, and `option` if it is not.
    """
    for mark, encoding in _UNICODE_MARKS:
        if head.startswith(mark):
            return encoding
    if option in ("utf-16", "utf-32"):
        return _detect_wide_encoding(head) or f"{option}-le"
    if option == "utf-8" or (option and is_ambiguous_with_utf8(option)):
        return option
    if b"\0" in head and (encoding := _detect_wide_encoding(head)):
        return encoding
    return "" if option else "utf-8"


def is_all_utf8(pieces: Iterable[bytes], *, is_whole: bool = True) -> bool:
    """Return whether the text in `pieces` is well-formed UTF-8. Reading stops at the first error.
    Unless `is_whole` is set, the text may end in the middle of a character."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for piece in pieces:
            decoder.decode(piece)
        decoder.decode(b"", is_whole)
    except UnicodeDecodeError:
        return False
    return True


def without_wide_encoding(source: Source) -> Source:
    """Convert a text to UTF-8 if it is in UTF-16 or UTF-32. Any other text is returned
    unchanged."""
    encoding = detect_encoding(source.fill(HEAD_BYTES)[:HEAD_BYTES], "")
    return source if encoding == "utf-8" else Source(b"", transcode(source, encoding))


def transcode(pieces: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Yield a text converted from `encoding` to UTF-8. Each sequence that cannot be decoded becomes
    the byte 0xFF, which later stages count as malformed text."""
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
    """Raise UsageError if a text has both UTF-16 lines and lines in another encoding.

    This happens because PowerShell appends UTF-16 to any file, and other programs append 8-bit text
    to files that PowerShell has written.
    """
    if encoding.startswith("utf-16"):
        # The end of an ASCII line cannot be in UTF-16 text: U+0A0D is not a character.
        is_mixed = re.search(rb"[ -~]{4}\r\n", tail) is not None
    elif is_mixed := _UTF16_LINE_END in head or _UTF16_LINE_END in tail:
        lines = head.partition(b"\0")[0].rpartition(b"\n")[0]
        is_mixed = is_text(lines, "utf-8") or is_text(lines, "cp1252")  # else it is a binary file
    if is_mixed:
        raise UsageError(
            f"{path} is UTF-16 in one part and not in another, as >> of Windows PowerShell "
            "makes it; write the file again in one encoding."
        )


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
    """Return whether `head`, the beginning of a file, is plausible text in this encoding: it
    decodes without errors, and has no control characters and at most 2 % unassigned or private-use
    ones. It may end in the middle of a character."""
    from unicodedata import category

    try:
        text = codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeDecodeError:
        return False
    unusual = [c for c in text if not (c.isprintable() or c.isspace())]
    unassigned = sum(category(c) in ("Cn", "Co") for c in unusual)
    return bool(text) and unassigned * 50 <= len(text) and "Cc" not in map(category, unusual)
