"""From bytes to text: tells the Unicode encodings apart, and decodes small files."""

from __future__ import annotations

import codecs

from engine.errors import UsageError

_HEAD_BYTES = 4096
_WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_FIRST_ASCII = rb"(?s)(?:....)*?(?=\0\0\0.|.\0\0\0)|(?:..)*?(?=\0\s|\s\0)|(?:..)*?(?=.?\0)|"
"""Matches the text before an ASCII character of UTF-32 or UTF-16. White space is preferred, because
some other characters also have a NUL byte."""


def unicode_encoding(head: bytes) -> str:
    """Return the codec for a file that begins with `head` if it is text in UTF-16 or UTF-32, with
    or without a byte-order mark. Otherwise return "utf-8"."""
    head = head[:_HEAD_BYTES]
    is_marked = head.startswith(_WIDE_MARKS)
    if not is_marked and 0 not in head:
        return "utf-8"
    import json
    import re

    # Without a mark, the library's answer is right only from an ASCII character on.
    encoding = json.detect_encoding(head if is_marked else re.sub(_FIRST_ASCII, b"", head, count=1))
    if is_marked:
        return encoding
    if encoding == "utf-8-sig" or not is_text(head, encoding):
        return "utf-8"
    has_separators = is_text(head.replace(b"\0", b"\n"), "utf-8")  # as from `find -print0`
    return "utf-8" if has_separators and not head.decode(encoding, "ignore").isascii() else encoding


def is_text(head: bytes, encoding: str) -> bool:
    """Return whether the beginning of a file is valid in an encoding, and has no control characters
    that texts lack. It may end in the middle of a character."""
    import re

    try:
        text = codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeDecodeError:
        return False
    return bool(text) and not re.search("[\0-\x08\x0e-\x1a\x1c-\x1f]", text)


def decode_text(data: bytes, name: str) -> str:
    """Return the text of the small file `name`, without a byte-order mark. Raises UsageError unless
    it is in UTF-8, UTF-16 or UTF-32."""
    encoding = unicode_encoding(data)
    try:
        return data.decode(encoding).removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "ignore").count("\n") + 1
        raise undecodable(name, line, encoding) from None


def undecodable(name: str, line: int, encoding: str) -> UsageError:
    """Return the error for a line of a file that is not valid in its Unicode encoding."""
    return UsageError(f"{name}: line {line} is not {encoding.upper()}; save the file as UTF-8.")
