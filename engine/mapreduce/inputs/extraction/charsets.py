"""Converts documents that may declare their encoding, such as HTML, XML and mail, to UTF-8."""

from __future__ import annotations

import codecs
import re
from functools import lru_cache

from engine.mapreduce.inputs.decoding.invalid_text import first_invalid, proves_utf8
from engine.text_decoding import unicode_encoding

WELL_FORMED = "well-formed"
MALFORMED = "\ufdd1".encode()
"""Placeholder for bytes that cannot be decoded. It is a Unicode noncharacter, so it survives the
parsers. After extraction it is replaced by an invalid byte, which the job treats as in any text."""
_HANDLER = "engine.malformed"
_AS_IN_BROWSERS = {"gbk": "gb18030", "iso2022_jp": "iso2022_jp_ext"}
_SEVEN_BITS = ("iso2022", "hz", "utf-7")
_declaration = re.compile(
    rb"""<(?:\?xml\s[^>]{0,100}?encoding|meta\s[^>]{0,200}?charset)\s*=\s*["']?([\w.:-]+)""", re.I
)


def encoding_of(data: bytes, option: str, label: str = "", *, is_whole: bool = True) -> str:
    """Return the encoding of a document: `WELL_FORMED` if it is valid UTF-8, else the name of a
    codec, or "" if it is unknown.

    UTF-8, UTF-16 and UTF-32 take precedence over any declaration, since converted files often keep
    their old one. Next are `label`, the charset of a header of HTTP or mail; a declaration in the
    document; and `option`, the job's `--encoding`.
    """
    if (wide := unicode_encoding(data)) != "utf-8":
        return wide
    if data.isascii():
        may_shift = option or label or 0x1B in data or b"~{" in data  # as ISO-2022 and HZ do
        declared = _declared(data, option, label) if may_shift or not is_whole else ""
        applies = declared.startswith(_SEVEN_BITS) or (declared and not is_whole)
        return declared if applies else WELL_FORMED
    if (at := first_invalid(data, is_whole=is_whole)) < 0:
        return WELL_FORMED
    is_utf8 = data.startswith(codecs.BOM_UTF8) or proves_utf8(data[:at])
    return "utf-8" if is_utf8 else _declared(data, option, label)


def _declared(data: bytes, option: str, label: str) -> str:
    declared = _codec(label) if label else ""
    if not declared and (found := _declaration.search(data)):
        declared = _codec(found[1].decode())
        if declared.startswith("utf"):  # UTF-16 could not be read as ASCII, and HTML bans UTF-7
            declared = "utf-8"
    return option if option and declared in ("", "utf-8") else declared


@lru_cache
def _codec(label: str) -> str:
    """Return the codec for a label of the web, or else for one that Python knows, or ""."""
    import webencodings  # type: ignore[import-untyped]

    found = webencodings.lookup(label)
    if found is None or found.name in ("replacement", "x-user-defined"):
        try:
            name = codecs.lookup(label).name
            b"\xff".decode(name, _HANDLER)  # fails for codecs of other kinds, such as "hex"
        except LookupError, ValueError:
            return ""
        if name.endswith("escape"):
            return ""
    else:
        name = found.codec_info.name
    return _AS_IN_BROWSERS.get(name, name)


def to_utf8(data: bytes, option: str, label: str = "") -> bytes:
    """Convert a document to UTF-8 without a byte-order mark. Bytes that cannot be decoded become
    the placeholder `MALFORMED`."""
    if (encoding := encoding_of(data, option, label)) != WELL_FORMED:
        data = data.decode(encoding or "utf-8", _HANDLER).encode("utf-8", "replace")
    return data.removeprefix(codecs.BOM_UTF8)


def _mark(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError), error
    pair = error.object[error.start : error.start + 2]
    # Windows and browsers know a row of circled numbers that Python has only in a later codec.
    in_row = error.encoding.startswith(("iso2022_jp", "euc_jp")) and pair[0] & 0x7F == 0x2D
    if in_row and (sign := bytes(byte | 0x80 for byte in pair).decode("euc_jis_2004", "ignore")):
        return sign, error.start + 2
    return MALFORMED.decode(), error.end


codecs.register_error(_HANDLER, _mark)
