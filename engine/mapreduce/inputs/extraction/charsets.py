"""Detects and converts the encoding of documents that may declare it themselves, such as HTML and
XML."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable

from engine.mapreduce.inputs.decoding.text_encodings import detect_encoding, is_all_utf8
from engine.mapreduce.inputs.input_files import HEAD_BYTES

WELL_FORMED = "well-formed"
MALFORMED = "\ufdd1".encode()
"""Placeholder for bytes that cannot be decoded. It is a Unicode noncharacter, so it survives the
parsers. After extraction it is replaced by an invalid byte, so that the job gives its usual warning
about malformed text."""
_HANDLER = "engine.malformed"
_SUPERSETS = {
    **dict.fromkeys(("ascii", "iso8859-1"), "cp1252"),
    **dict.fromkeys(("gb2312", "gbk"), "gb18030"),
    "shift_jis": "cp932",
    "euc_kr": "cp949",
    "big5": "big5hkscs",
    "iso8859-9": "cp1254",
    **dict.fromkeys(("tis-620", "iso8859-11"), "cp874"),
}
"""Maps a declared encoding to the superset that browsers use for it, because authors usually mean
that one."""
_LABELS = {"windows-874": "cp874", "x-sjis": "cp932", "windows-31j": "cp932", "x-gbk": "gbk"}
_NOT_CHARSETS = ("utf-7", "utf-16", "utf-32", "idna", "punycode", "unicode", "raw", "undefined")
_declaration = re.compile(
    rb"""(?:<\?xml\s[^>]{0,100}?encoding|<meta\s[^>]{0,200}?charset)\s*=\s*["']?([\w.:-]+)""", re.I
)


def _declared(head: bytes, option: str, label: str = "") -> str:
    """Return the encoding that is declared for a document that begins with `head`, or "".

    `label`, the charset that the document's server has sent, takes precedence over a declaration in
    the document. If these give nothing or UTF-8, the job's `--encoding` (`option`) applies, if it
    is set.
    """
    found = _declaration.search(head, 0, HEAD_BYTES)
    declared = _codec(label) or _codec(found[1].decode() if found else "")
    if option and declared in ("", "utf-8"):
        return option
    return declared


def encoding_of(data: bytes, option: str, label: str = "", *, is_whole: bool = True) -> str:
    """Return the encoding of a document: `WELL_FORMED` if it is valid UTF-8, else the name of a
    codec, or "" if it is unknown.

    A byte-order mark and valid UTF-8 take precedence over a declared encoding, since converted
    files often keep their old declaration. But for pure ASCII the declaration wins if `data` is not
    the whole document, or has escape characters, as ISO-2022 does. `option` is the job's
    `--encoding`, and `label` the charset that a server has sent.
    """
    if (marked := detect_encoding(data[:HEAD_BYTES], "")) != "utf-8":
        return marked
    if data.isascii():
        is_certain = is_whole and b"\x1b" not in data  # with which ISO-2022 begins other scripts
        return ("" if is_certain else _declared(data, option, label)) or WELL_FORMED
    if is_all_utf8([data], is_whole=is_whole):
        return WELL_FORMED
    return "utf-8" if data.startswith(codecs.BOM_UTF8) else _declared(data, option, label)


def _codec(label: str) -> str:
    try:
        name = codecs.lookup(_LABELS.get(label.lower(), label)).name
        b"a".decode(name, "ignore")  # LookupError for codecs of other kinds, such as "hex"
    except LookupError, ValueError:
        return ""
    return "" if name.startswith(_NOT_CHARSETS) else _SUPERSETS.get(name, name)


def to_utf8(
    data: bytes, option: str, label: str = "", guess: Callable[[bytes], str] | None = None
) -> bytes:
    """Convert a document to UTF-8 without a byte-order mark. Bytes that cannot be decoded become
    the placeholder `MALFORMED`."""
    encoding = encoding_of(data, option, label) or (guess(data) if guess else "utf-8")
    if encoding != WELL_FORMED:
        data = data.decode(encoding, _HANDLER).encode("utf-8", "replace")
    return data.removeprefix(codecs.BOM_UTF8)


def _mark(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError), error
    return MALFORMED.decode(), error.end


codecs.register_error(_HANDLER, _mark)
