"""Parser for inline commands: a line of words, with the quoting rules of redis-cli."""

from __future__ import annotations

import re

_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_WORD = re.compile(
    rb"""
    ([^\s\x00'"]*+)                          # plain text; *+ means without backtracking
    (?: "((?:[^"\\]|\\.)*+)"                 # text with escapes
      | '((?:[^'\\]|\\'|\\(?!'))*+)' )?      # text in which only the quote is escaped
    (?:[\s\x00]+|\Z)
    """,
    re.DOTALL | re.VERBOSE,
)
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)


def split_args(line: bytes) -> list[bytes] | None:
    """Return the words of a line, or None if quotes are unbalanced or a closing quote is followed
    by text."""
    words: list[bytes] = []
    line, position = line.lstrip(b" \t\n\r\f\v\0"), 0
    while position < len(line):
        word = _WORD.match(line, position)
        if word is None:
            return None
        plain, double_quoted, single_quoted = word.groups(b"")
        unescaped = _ESCAPE.sub(_unescape, double_quoted)
        words.append(plain + unescaped + single_quoted.replace(b"\\'", b"'"))
        position = word.end()
    return words


def _unescape(match: re.Match[bytes]) -> bytes:
    escaped = match.group(1)
    if len(escaped) == 3:
        return bytes([int(escaped[1:], 16)])
    return _ESCAPES.get(escaped, escaped)
