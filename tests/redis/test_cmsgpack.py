"""The library `cmsgpack` of scripts, compared with that of a real Redis."""

from __future__ import annotations

import random
import struct
from pathlib import Path

import msgpack
import pytest
from raw_redis_client import RawRedisClient, redis_server
from support import ci_or_full, import_or_skip

from engine.redis import lua

DESCRIBE = b"""
local function describe(value)
  if type(value) == "number" then return string.format("%.17g", value) end
  if type(value) ~= "table" then return type(value) .. " " .. tostring(value) end
  local items = {}
  for key, item in pairs(value) do items[#items + 1] = describe(key) .. "=" .. describe(item) end
  table.sort(items)
  return "{" .. table.concat(items, ",") .. "}"
end
local function results(...) return describe({count = select("#", ...), ...}) end
"""


@pytest.fixture(scope="module")
def compare(tmp_path_factory):
    """A function that asserts that an expression has the same values, or error, here and in Redis.
    Its argument is `text`."""
    runtime = import_or_skip("lupa.lua51", "lua").LuaRuntime(encoding=None)
    load = runtime.eval("function(source, name) return assert(loadstring(source, name))() end")
    source = Path(lua.__file__).with_name("cmsgpack.lua").read_bytes()
    runtime.globals()[b"cmsgpack"] = load(source, b"=cmsgpack")

    def compare(expression, text=b""):
        function = b"function() local text = ARGV[1] return results(%b) end" % expression.encode()
        script = DESCRIBE + b"return select(2, pcall(%b))" % function
        runtime.globals()[b"ARGV"] = runtime.table(text)
        ours = load(script, b"@user_script")
        assert b"$%d\r\n%b\r\n" % (len(ours), ours) == redis.call("EVAL", script, "0", text), text

    with redis_server(tmp_path_factory.mktemp("s")) as path, RawRedisClient(path) as redis:
        yield compare


@pytest.mark.parametrize(
    "values",
    [
        "",
        "nil, true, false, type",
        "0, -0, 0.5, 0.1, -1e300, 1/0, -1/0, tonumber('nan'), tonumber('-nan')",
        "{}, {{}}, {1, nil, 3}, {[2] = 1}, {[0] = 1}, {[1.5] = 1}, {1, a = {b = false}}",
        "{[true] = 1}, {[-1] = 1}, {'a', 'b', [3] = 'c'}",
        "(function() local cycle = {} cycle[1] = cycle return cycle end)()",
    ],
)
def test_pack(compare, values):
    compare(f"cmsgpack.pack({values})")


@pytest.mark.parametrize("size", [0, 15, 16, 31, 32, 255, 256, 65535, 65536])
def test_headers_by_size(compare, size):
    for key in ("index", "-index"):
        table = (
            f"(function() local t = {{}} for index = 1, {size} do t[{key}] = 1 end return t end)"
        )
        compare(f"cmsgpack.pack({table}()):sub(1, {1 if size < 16 else 3})")
        compare(f"#cmsgpack.pack(cmsgpack.unpack(cmsgpack.pack({table}())))")
    compare("cmsgpack.pack(text), cmsgpack.unpack(cmsgpack.pack(text))", b"x" * size)


def test_numbers_at_the_limits_of_each_format(compare):
    for power in [*range(-152, -124), *range(-2, 66), 127, 128, 1023, -1022, -1023, -1074]:
        near = "n, n - 1, n + 1, n * 1.5, n * (1 + 2^-23), n * (1 + 2^-24), n * (1 + 2^-52)"
        for sign in ("", "-"):
            packed = f"cmsgpack.pack((function(n) return {near} end)({sign}2^{power}))"
            compare(f"{packed}, cmsgpack.unpack({packed})")


def random_value(rng, depth=0):
    kind = rng.randrange(7 if depth < 3 else 5)
    if kind == 5:
        return [random_value(rng, depth + 1) for _ in range(rng.choice([0, 1, 3, 17]))]
    if kind == 6:
        return {f"k{n}": random_value(rng, depth + 1) for n in range(rng.choice([0, 2, 16]))}
    integer = rng.choice(
        [rng.getrandbits(rng.randint(1, 64)), -rng.getrandbits(rng.randint(1, 63))]
    )
    (double,) = struct.unpack("d", rng.randbytes(8))
    return [rng.choice([None, True, False]), integer, double, "é" * rng.randrange(20), 1.5][kind]


def test_unpack_of_random_values_and_of_their_beginnings(compare):
    rng = random.Random(0)
    for _ in range(ci_or_full(200, 5000)):
        packed = msgpack.packb(random_value(rng))
        compare("cmsgpack.unpack(text)", packed)
        compare("cmsgpack.unpack(text)", packed[: rng.randrange(len(packed))])


def test_unpack_of_every_marker(compare):
    for marker in range(256):
        for rest in (b"", b"\0\0\0\1\1\1\1\1", b"\xff\xf0\0\0\0\0\0\0", b"\x7f\x80\0\1", b"\xc0\1"):
            compare("cmsgpack.unpack(text)", bytes([marker]) + rest)


@pytest.mark.parametrize("function", ["unpack", "unpack_one", "unpack_limit"])
def test_offsets_limits_and_wrong_arguments(compare, function):
    numbers = ["0", "1", "2", "4", "5", "-1", "1.5", "'1'", "nil", "'x'"]
    pairs = [f"text, {first}, {second}" for first in numbers for second in numbers]
    for arguments in ["", "text", "12, 1", "{}, 1", "nil, 1", "'', 1", *pairs]:
        compare(f"cmsgpack.{function}({arguments})", b"\1\xc0\x91\2")
