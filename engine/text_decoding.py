"""From bytes to text: tells the Unicode encodings apart, and decodes small files."""

from __future__ import annotations

import codecs

from engine.errors import UsageError

_HEAD_BYTES = 4096
WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
ISO_2022 = rb"\x1b\$(?:[@AB][!-~]|[()][A-H])"
"""Matches an escape sequence with which ISO-2022 begins Japanese, Korean or Chinese. Such a text is
valid UTF-8 too."""
_CONTROL = "[\0-\x08\x0e-\x1a\x1c-\x1f]"
_FIRST_ASCII = rb"(?s)(?:....)*?(?=\0\0\0.|.\0\0\0)|(?:..)*?(?=\0\s|\s\0)|(?:..)*?(?=.?\0)|"
"""Matches the text before an ASCII character of UTF-32 or UTF-16. White space is preferred, because
some other characters also have a NUL byte."""


def unicode_encoding(head: bytes) -> str:
    """Return the codec for a file that begins with `head` if it is text in UTF-16 or UTF-32, with
    or without a byte-order mark. Otherwise return "utf-8"."""
    head = head[:_HEAD_BYTES]
    is_marked = head.startswith(WIDE_MARKS)
    if not is_marked and 0 not in head:
        return "utf-8"
    import json
    import re

    # Without a mark, the library's answer is right only from an ASCII character on.
    encoding = json.detect_encoding(head if is_marked else re.sub(_FIRST_ASCII, b"", head, count=1))
    if is_marked:
        return encoding
    return encoding if encoding != "utf-8-sig" and _is_wide(head, encoding) else "utf-8"


def _is_wide(head: bytes, encoding: str) -> bool:
    """Return whether a file without a byte-order mark is text in UTF-16 or UTF-32. It may also be
    binary, or UTF-8 with NUL bytes, as a log or the output of `find -print0` is."""
    import re

    if not is_text(head, encoding):
        return False
    wide = head.decode(encoding, "ignore")
    if 2 * len(wide.encode("ascii", "ignore")) > len(wide) or 2 * wide.count(" ") > head.count(
        b" "
    ):
        return True
    narrow = head.replace(b"\0", b"").decode("utf-8", "replace")
    return "\ufffd" in narrow[:-1] or 32 * len(re.findall(_CONTROL, narrow)) >= len(narrow)


def is_text(head: bytes, encoding: str) -> bool:
    """Return whether the beginning of a file is valid in an encoding, and has no control characters
    that texts lack. It may end in the middle of a character."""
    import re

    try:
        text = codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeDecodeError:
        return False
    return bool(text) and not re.search(_CONTROL, text)


def decode_text(data: bytes, name: str) -> str:
    """Return the text of the small file `name`, without a byte-order mark. Raises UsageError unless
    it is in UTF-8, UTF-16 or UTF-32."""
    encoding = unicode_encoding(data)
    if encoding == "utf-8" and b"\x1b$" in data:
        import re

        if found := re.search(ISO_2022, data):
            raise undecodable(name, data.count(b"\n", 0, found.start()) + 1, encoding)
    try:
        return data.decode(encoding).removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding, "ignore").count("\n") + 1
        raise undecodable(name, line, encoding) from None


def undecodable(name: str, line: int, encoding: str) -> UsageError:
    """Return the error for a line of a file that is not valid in its Unicode encoding."""
    return UsageError(f"{name}: line {line} is not {encoding.upper()}; save the file as UTF-8.")
