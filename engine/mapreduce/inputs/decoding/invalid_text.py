"""Finds the bytes of a decoded text that are no text, and words the refusal."""

from __future__ import annotations

from engine.kernels.lines import is_utf8
from engine.mapreduce.inputs.colour_codes import ESCAPE
from engine.mapreduce.inputs.file_types import UnreadableFile, is_binary
from engine.mapreduce.store_url import is_store_url
from engine.text_decoding import ISO_2022

_SHOWN_BYTES = 20
_PROOF_BYTES = 16


def first_invalid(text: bytes, *, is_whole: bool = True) -> int:
    """Return the offset of the first byte that is not UTF-8, or that switches to ISO-2022. Returns
    -1 if there is none. Unless `is_whole` is set, the text may end within a character."""
    if not is_utf8(text):
        from codecs import utf_8_decode

        try:
            utf_8_decode(text, "strict", is_whole)
        except UnicodeDecodeError as error:
            return error.start
    if ESCAPE not in text:
        return -1
    import re

    return found.start() if (found := re.search(ISO_2022, text)) else -1


def beyond_ascii(text: bytes) -> bytes:
    """Return the bytes of a text that are not ASCII."""
    return b"" if text.isascii() else text.translate(None, bytes(range(128)))


def proves_utf8(start: bytes) -> bool:
    """Return whether the valid `start` of a text shows that it is in UTF-8, so that a later invalid
    byte is a stray one. Other encodings do not begin with so many valid sequences by chance."""
    return len(beyond_ascii(start)) >= _PROOF_BYTES


def invalid_text(
    path: str, place: str, encoding: str, text: bytes, at: int, *, has_option: bool = False
) -> UnreadableFile:
    """Return the error for the invalid byte `text[at]`, which is at `place` of a document. The text
    was converted to UTF-8 from `encoding`. `has_option` says that `--encoding` was given."""
    name, example = encoding.upper(), "cp1252"
    if text[at] == ESCAPE:
        example = "iso-2022-kr" if text.startswith(b"\x1b$)C", at) else "iso-2022-jp"
    replace, leave_out = "replace stray bytes with --replace-invalid", "leave it out with --exclude"
    advice = f"name its encoding, as in --encoding {example}, {replace}, or {leave_out}"
    if is_store_url(path):
        advice = f'read the values as bytes with records = "pairs", or {replace}'
    elif is_binary(text):
        advice = f"it is a binary file, so {leave_out}"
    elif encoding != "utf-8":
        advice = f"check --encoding, or {replace}"
    elif text[at] != ESCAPE and (has_option or proves_utf8(text[:at])):
        advice = f"the text before it is, so {replace}"
    near = text[max(0, at - _SHOWN_BYTES) : at + _SHOWN_BYTES].decode("utf-8", "replace").strip()
    message = f"{path}: {place} is not {name} (near {near!r}); {advice}."
    return UnreadableFile(message, f"not {name}", name=path)
