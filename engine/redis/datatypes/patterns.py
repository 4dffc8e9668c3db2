"""Glob patterns, as in KEYS, in the option MATCH and in PSUBSCRIBE."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache

from engine.kv import commands
from engine.redis.replies import check_limit

PATTERN_BYTES_MAX = 4096
GLOB_CHARACTER = re.compile(rb"[*?\[\\]")


def key_bounds(pattern: bytes) -> tuple[bytes, bytes]:
    """Return a key range (start, exclusive end) that contains all keys that a glob pattern can
    match, based on the pattern's literal prefix. An end of b"" means no limit."""
    prefix = GLOB_CHARACTER.split(pattern, maxsplit=1)[0]
    if prefix == pattern:
        return prefix, commands.next_key(prefix)
    return prefix, commands.prefix_end(prefix) if prefix else b""


def check_pattern(pattern: bytes) -> bytes:
    """Return the pattern. Raises CommandError if it is too long: no key could match, and matching
    would be slow."""
    check_limit("a pattern may have", len(pattern), PATTERN_BYTES_MAX, "bytes")
    return pattern


def matching_keys(pattern: bytes, keys: Sequence[bytes]) -> list[bytes]:
    """Return the keys that match a glob pattern. All `keys` must lie within `key_bounds(pattern)`,
    since a simple prefix pattern is not checked again."""
    if pattern[-1:] == b"*" and not GLOB_CHARACTER.search(pattern[:-1]):
        return list(keys)
    return list(filter(compile_glob(pattern).fullmatch, keys))


def glob_matches(pattern: bytes, key: bytes) -> bool:
    """Return whether a key matches a Redis glob: * ? [a-z] [^x] and backslashes.

    The time is at most proportional to the product of both lengths, whatever the pattern.
    """
    return compile_glob(pattern).fullmatch(key) is not None


@lru_cache(16)
def compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Translate a Redis glob into a regular expression that cannot backtrack exponentially.

    Each piece between two stars becomes an atomic group. Its earliest match is always the best one,
    so no later match is tried.
    """
    parts = [b""]
    index = 0
    while index < len(pattern):
        byte = pattern[index : index + 1]
        index += 1
        if byte == b"*":
            parts.append(b"")
        elif byte == b"?":
            parts[-1] += b"."
        elif byte == b"[":
            character_class, index = _parse_character_class(pattern, index)
            parts[-1] += character_class
        else:
            if byte == b"\\" and index < len(pattern):
                byte = pattern[index : index + 1]
                index += 1
            parts[-1] += re.escape(byte)
    first, *middle = parts
    if middle:
        last = middle.pop()
        first += b"".join([b"(?>.*?%b)" % part for part in middle]) + b".*" + last
    return re.compile(first, re.DOTALL)


def _parse_character_class(pattern: bytes, index: int) -> tuple[bytes, int]:
    """Translate a glob's character class, such as `[a-z]`, whose content begins at `index`. Return
    its regular expression, and the position after the closing bracket."""
    inverted = pattern[index : index + 1] == b"^"
    if inverted:
        index += 1
    listed = b""
    while index < len(pattern) and pattern[index] != ord("]"):
        low = high = pattern[index]
        if low == ord("\\") and index + 1 < len(pattern):
            index += 1
            low = high = pattern[index]
        elif pattern[index + 1 : index + 2] == b"-" and index + 2 < len(pattern):
            index += 2
            low, high = sorted((low, pattern[index]))
        listed += b"\\x%02x-\\x%02x" % (low, high)
        index += 1
    if not listed:
        return b"." if inverted else b"(?!)", index + 1
    return b"[%b%b]" % (b"^" if inverted else b"", listed), index + 1
