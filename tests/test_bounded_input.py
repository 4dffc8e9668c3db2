"""Reading within limits of size and nesting."""

from __future__ import annotations

import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.bounded_input import DEPTH_MAX, limited_lines, parse_json, read_limited
from engine.errors import RefusedError, UsageError


@pytest.mark.parametrize("limit", [0, 5, 1 << 16, 200_000])
def test_file_is_read_up_to_its_limit(tmp_path: Path, limit: int) -> None:
    assert read_limited(io.BytesIO(b"x" * limit), limit, "stdin") == b"x" * limit
    pipe = io.BytesIO(b"x" * (limit + 9))
    with pytest.raises(UsageError, match=f"^stdin has more than {limit:,} bytes, which is the"):
        read_limited(pipe, limit, "stdin")
    assert pipe.tell() == limit + 1
    (tmp_path / "f").write_bytes(pipe.getvalue())
    message = f"^f has {limit + 9:,} bytes, and the limit is {limit:,}.$"
    with open(tmp_path / "f", "rb") as file, pytest.raises(RefusedError, match=message):
        read_limited(file, limit, "f", RefusedError)


@given(st.text("ab\r\n").map(str.encode), st.integers(1, 8))
def test_lines_are_those_of_the_file_up_to_the_first_long_one(data: bytes, limit: int) -> None:
    expected = io.BytesIO(data).readlines()
    lines = limited_lines(io.BytesIO(data), limit, "f")
    for number, line in enumerate(expected, 1):
        if len(line) > limit:
            with pytest.raises(UsageError, match=f"^f, line {number} has more than {limit} bytes"):
                next(lines)
            return
        assert next(lines) == line
    assert list(lines) == []


@pytest.mark.parametrize(("start", "end"), [("[", "]"), ('{"a":', "}"), ('["[[",', ",1]")])
def test_nesting_has_the_same_limit_in_every_python(start: str, end: str) -> None:
    assert parse_json(f"{start * DEPTH_MAX}0{end * DEPTH_MAX}")
    for depth in (DEPTH_MAX + 1, 900, 200_000):
        with pytest.raises(ValueError, match="nested more than 100 levels"):
            parse_json(f"{start * depth}0{end * depth}")
