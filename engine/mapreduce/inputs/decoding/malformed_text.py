"""Malformed text: counts the bytes of a block that are not UTF-8, and suggests an encoding.

Jobs read malformed bytes as U+FFFD, which is not a letter.
"""

from __future__ import annotations

import codecs
import re

from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.decoding.text_encodings import is_text
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.input_warnings import MALFORMED
from engine.mapreduce.messages import InputNote
from engine.mapreduce.store_url import is_store_url

_ASCII = bytes(range(128))
_NO_LATIN_LETTERS = bytes(byte for byte in range(256) if not chr(byte).isalpha() or byte > 127)
_inside_words = re.compile(rb"(?<=[A-Za-z])[\x80-\xff](?=[A-Za-z])")
_PUNCTUATION = bytes([0x92, *range(0xA0, 0x100)])
"""The non-ASCII bytes that can occur inside a word in cp1252: the apostrophe and the accented
letters. Other non-ASCII bytes inside words suggest an encoding of macOS or DOS."""


def describe_malformed(block: Block, option: str) -> InputNote:
    """Return an `InputNote` that counts the bytes of a block which are not valid text, and advises
    how to decode them. `option` is the job's `--encoding`."""
    data, document = block.data[block.context :], block.document
    text = data.decode("utf-8", "ignore")
    count = len(data) - len(text.encode())
    if is_store_url(document.path):
        advice = 'a job with records = "pairs" gets such values as bytes'
    elif document.encoding == "utf-8":
        characters = len(text) - len(text.encode("ascii", "ignore"))
        advice = _advice(data[:HEAD_BYTES], data, characters > count)
    elif document.encoding == option:
        advice = "check --encoding"
    else:
        advice = "the file is damaged or mixes encodings"
    return InputNote(MALFORMED, document.path, count, document.encoding, advice)


def _advice(head: bytes, sample: bytes, is_mostly_utf8: bool) -> str:
    """Return advice on which `--encoding` may decode a text that is not UTF-8, guessed from its
    bytes."""
    for encoding in ("utf-16-le", "utf-16-be"):
        if b"\0" in sample and is_text(head, encoding):
            return f"--encoding {encoding} decodes the file"
    if b"\0" in sample:
        return "it looks like a binary file; leave it out of the inputs"
    if is_mostly_utf8:
        return "the rest is, so the file is damaged or mixes encodings; correct it"
    if declared := _declared_encoding(head):
        return f"--encoding {declared}, which the file declares, decodes it"
    beyond_ascii = len(sample.translate(None, _ASCII))
    if beyond_ascii > len(sample.translate(None, _NO_LATIN_LETTERS)):
        return "name its encoding, for example --encoding cp1251, shift_jis or gbk"
    inside = b"".join(_inside_words.findall(sample))
    if len(inside.translate(None, _PUNCTUATION)) * 2 > len(inside):
        return "name its encoding, for example --encoding mac-roman or cp850 (DOS)"
    return "--encoding cp1252 decodes it if it is a Western European text from Windows"


def _declared_encoding(head: bytes) -> str:
    """Return the encoding that an XML or HTML text declares, or "" if it is UTF-8 or unknown."""
    found = re.search(rb"""(?:encoding|charset)\s*=\s*["']?([\w.:-]+)""", head)
    try:
        name = codecs.lookup(found[1].decode()).name if found else "utf-8"
    except LookupError:
        return ""
    return "" if name.startswith(("utf-", "ascii")) else name
