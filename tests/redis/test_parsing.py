"""Inline commands, globs, replies and addresses, each compared with a slow and obvious version."""

from __future__ import annotations

import re
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.errors import UsageError
from engine.redis.datatypes.patterns import glob_matches, key_bounds
from engine.redis.net.inline_commands import split_args
from engine.redis.net.networking import USERS, is_remote
from engine.redis.replies import CommandError, SimpleString, VerbatimString, encode_reply
from engine.runtime.tcp_ports import parse_address


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"", []),
        (b"  \t ", []),
        (b"set a b", [b"set", b"a", b"b"]),
        (b" set  a ", [b"set", b"a"]),
        (b'set "a b" c', [b"set", b"a b", b"c"]),
        (b'"\\x41\\n\\r\\t\\b\\a\\"\\\\\\z"', [b'A\n\r\t\b\a"\\z']),
        (b"'a\\'b\\n\"'", [b"a'b\\n\""]),
        (b'x"y"', [b"xy"]),
        (b'""', [b""]),
        (b'"a', None),
        (b"'a", None),
        (b'"a"b', None),
        (b"'a'b", None),
        (b'"\\', None),
    ],
)
def test_inline_command_is_split_into_arguments(line: bytes, expected: list[bytes] | None) -> None:
    assert split_args(line) == expected


@given(st.binary(max_size=30))
def test_split_args_accepts_any_bytes(line: bytes) -> None:
    found = split_args(line)
    assert found is None or all(isinstance(word, bytes) for word in found)


PIECES = [b"*", b"?", b"a", b"b", b"\\*", b"[ab]", b"[^a]", b"[a-c]", b"[b-a]", b"\\a"]
AS_REGEX = {
    b"*": b"(?s:.*)", b"?": b"(?s:.)", b"[b-a]": b"[a-b]", b"\\*": b"\\*", b"\\a": b"a",
}  # fmt: skip


@settings(max_examples=ci_or_full(300, 20_000))
@given(st.lists(st.sampled_from(PIECES), max_size=6), st.text("abcd*", max_size=6))
def test_glob_matches_like_the_equivalent_regex(pieces: list[bytes], text: str) -> None:
    key = text.encode()
    regex = b"".join([AS_REGEX.get(piece, piece) for piece in pieces])
    pattern = b"".join(pieces)
    expected = re.fullmatch(regex, key) is not None
    assert glob_matches(pattern, key) == expected
    start, end = key_bounds(pattern)
    if expected:
        assert key >= start
        assert not end or key < end


@given(st.binary(max_size=12), st.binary(max_size=12))
def test_glob_matching_accepts_any_pattern(pattern: bytes, key: bytes) -> None:
    assert glob_matches(pattern, key) in (True, False)
    if not set(pattern) & set(b"*?[\\"):
        assert glob_matches(pattern, key) == (pattern == key)


def test_long_glob_is_matched_quickly() -> None:
    assert not glob_matches(b"a*" * 200 + b"b", b"a" * 4000)


@pytest.mark.parametrize(
    ("value", "second", "third"),
    [
        (None, b"$-1\r\n", b"_\r\n"),
        (5, b":5\r\n", b":5\r\n"),
        (b"a\r\n", b"$3\r\na\r\n\r\n", b"$3\r\na\r\n\r\n"),
        (SimpleString("OK"), b"+OK\r\n", b"+OK\r\n"),
        (VerbatimString(b"hi"), b"$2\r\nhi\r\n", b"=6\r\ntxt:hi\r\n"),
        (CommandError("ERR a\r\nb"), b"-ERR a  b\r\n", b"-ERR a  b\r\n"),
        ([1, [None]], b"*2\r\n:1\r\n*1\r\n$-1\r\n", b"*2\r\n:1\r\n*1\r\n_\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
    ],
)
def test_replies_are_encoded_as_resp2_and_resp3(value: Any, second: bytes, third: bytes) -> None:
    assert encode_reply(value, False) == second
    assert encode_reply(value, True) == third


def test_addresses_are_parsed_and_classified() -> None:
    assert parse_address("6379", USERS) == ("127.0.0.1", 6379)
    assert parse_address("localhost:0", USERS) == ("127.0.0.1", 0)
    assert parse_address("[::1]:7", USERS) == ("::1", 7)
    for text in ("x", "70000", "127.0.0.1", "", "example.org:1", "1.2.3:4", ":\u0661"):
        with pytest.raises(UsageError):
            parse_address(text, USERS)
    for text in ("0.0.0.0:6379", "[::]:1", "10.0.0.1:5", "[fe80::1]:0"):
        assert is_remote(parse_address(text, USERS)[0])
    for text in ("1", "127.9.9.9:1", "[::1]:7"):
        assert not is_remote(parse_address(text, USERS)[0])
