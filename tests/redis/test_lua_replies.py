"""Lua scripts at a gateway and at a real Redis: all replies must be equal, byte for byte."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Iterator

import pytest
from code_rules import ROOT
from in_process_gateway import InProcessGateway
from raw_redis_client import RawRedisClient, redis_server
from support import import_or_skip

from engine.redis.net.inline_commands import split_args

Pair = tuple[RawRedisClient, RawRedisClient]

SCRIPTS = {
    "replies": r"""
        return
        return nil, 1
        return {1, -3.99, 'a\0b', true, false, {}, {{2}}, 2^53, 1e30, 0/0, type}
        return {1, nil, 3}
        return {ok = 'fine\r\nmore'}
        return {err = 'MINE text\nmore'}
        return {err = 'word'}
        return {1, {err = 'E nested'}, {ok = 'yes'}, {ok = 1}}
        return {double = 3.1}
        return {{double = 1/0}, {double = -1/0}, {double = 3}}
        return {big_number = '123456789012345678901234567890'}
        return {verbatim_string = {format = 'txt', string = 'a b'}}
        return {map = {a = {1}}}
        return {set = {a = true}}
        return setmetatable({1}, {__index = function() return 'x' end})
        redis.setresp(3) return {true, false}
        return {redis.status_reply('a b'), redis.status_reply(), redis.status_reply(1)}
        return {redis.error_reply('word'), redis.error_reply('-MY text'), redis.error_reply('a b')}
        return {redis.error_reply(''), redis.error_reply(1), redis.error_reply('MY text\n')}
        return {KEYS, ARGV, #KEYS, #ARGV}
    """,
    "commands": r"""
        return {redis.call('get', KEYS[1]) == false, redis.call('mget', KEYS[1], KEYS[2])}
        redis.setresp(3) return {redis.call('get', KEYS[1]) == nil, redis.call('mget', 'a', 'b')}
        return {redis.call('SET', KEYS[1], 5), redis.call('set', KEYS[1], 5).ok}
        return {redis.call('incrby', KEYS[1], ARGV[1]), redis.call('type', KEYS[1])}
        redis.call('mset', 'a', 0.1, 'b', 1e15) return redis.call('mget', 'a', 'b')
        redis.call('mset', 'a', 1e20, 'b', -0) return redis.call('mget', 'a', 'b')
        return {redis.call('expire', KEYS[1], 100), redis.call('ttl', KEYS[1])}
        return {redis.call('incr', 'k1') > 0 or 0, redis.call('ttl', 'k1')}
        redis.call('set', 'k1', 1, 'ex', 100) redis.call('set', 'u', 1, 'ex', 200)
        return {redis.call('incr', 'u'), redis.call('ttl', 'u'), redis.call('persist', 'k1')}
        for n = 1, 20 do redis.call('set', 'n' .. n, n) end return redis.call('get', 'n20')
        return {pcall(redis.call, 'get', 'n7')}
        return {redis.call('ping'), redis.call('echo', 'x'), #redis.call('time')}
        redis.call('set', KEYS[2], 'text') redis.call('incr', KEYS[2])
        return redis.call('get', KEYS[2])
        return redis.pcall('incr', KEYS[2])
        return redis.pcall('incr', KEYS[2]).err
        return {pcall(redis.call, 'incr', KEYS[2])}
        redis.call('incr', 'once') ;; return redis.call('incr', KEYS[2])
        return redis.call('get', 'once')
        local function f() ;; return redis.call('incr', KEYS[2]) ;; end ;; f()
        redis.call()
        redis.call('nonsense')
        redis.call('get')
        redis.call('mset', 'a', 1, 'b')
        redis.call('get', {})
        redis.call('get', nil)
        redis.call('multi')
        redis.call('eval', 'return 1', 0)
        return {redis.sha1hex(''), redis.sha1hex(12), redis.replicate_commands()}
        redis.sha1hex()
        redis.setresp(4)
        redis.log(redis.LOG_DEBUG, 'a', 1) redis.set_repl(redis.REPL_ALL)
        redis.log(9, 'a')
        redis.log(1)
    """,
    "errors": r"""
        return +
        ;; ;; error('text')
        error('text', 0)
        error({err = 'MINE text'})
        error(redis.error_reply('MINE text'))
        error()
        return nil + 1
        return missing
        created = 1
        string.len = 1
        redis.call = 1
        return os
        return {pcall(error, {err = 'E x'})}
        return {pcall(function() error('inner') end)}
        return {xpcall(function() error('inner') end, function(e) return e .. '!' end)}
        assert(false, 'text')
        return ('x'):bad()
        local function f() return 1 + f() end ;; f()
    """,
    "libraries": r"""
        return {tonumber('0x10'), tonumber('z', 36), tostring(1e15), tostring(0.1), _VERSION}
        return {unpack({1, 2, 3}, 2)}
        return {select('#', unpack(ARGV)), ('a,b'):gsub(',', ';'), string.format('%5.2f', 1)}
        local t = {3, 1} table.insert(t, 2) table.sort(t) return table.concat(t, '-')
        return {math.floor(2.5), math.max(1, 2), math.fmod(7, 4), math.random(1, 1)}
        return {bit.band(0xff, 0x0f, 6), bit.bor(1, 2^31), bit.bxor(-1, 5), bit.bnot(0)}
        return {bit.lshift(-3, 31), bit.rshift(-1, 28), bit.arshift(-256, 4), bit.tobit(2^40 + 2.5)}
        return {bit.rol(0x12345678, 12), bit.ror(0x12345678, 12), bit.bswap(0x12345678)}
        return {bit.tohex(-1), bit.tohex(255, -4), bit.tohex(0x1234, 2), bit.ror(5, 0)}
        return cjson.encode({1, 'a"/\\\n\1\127\200', 0.1, 1e15, true, cjson.null, {}, {a = {1}}})
        return {cjson.encode({[3] = 1}), cjson.encode({[0.5] = 1}), cjson.encode(nil)}
        return cjson.decode(' [1, -2.5e1, "\\u00e9\\u20ac\\ud83d\\ude00\\n", [true], {}] ')
        local t = cjson.decode('{"a": null, "b": false}') return {t.a == cjson.null, t.b == false}
        return {pcall(cjson.decode, '{"a" 1}')}
        return {pcall(cjson.decode, '[1,')}
        return {pcall(cjson.decode, 'nonsense')}
        return {pcall(cjson.decode, '"a\\x"')}
        return {pcall(cjson.decode, '1 2')}
        return {pcall(cjson.decode, string.rep('[', 2000))}
        return {pcall(cjson.encode, {[100] = 1})}
        return {pcall(cjson.encode, type)}
        local t = {} t[1] = t return {pcall(cjson.encode, t)}
    """,
}
"""Scripts, one a line with `;;` for a line break. Each is called with two keys and an argument."""

ONE = hashlib.sha1(b"return 1").hexdigest()
INVALID = hashlib.sha1(b"return +").hexdigest()
COMMANDS = rf"""
    script flush
    evalsha {ONE} 0
    script exists {ONE} x
    script load "return 1"
    script exists {ONE.upper()} x
    evalsha {ONE.upper()} 0
    evalsha_ro {ONE} 1 k
    script load "return +"
    script exists {INVALID}
    script flush async
    evalsha {ONE} 0
    eval "return 1" 0
    evalsha {ONE} 0
    eval "" 0
    eval "return 1"
    eval "return 1" x
    eval "return 1" -1
    eval "return 1" 2 k
    script flush bogus
    script load
    script bogus
    script kill
    set k 1
    eval_ro "return redis.call('get', KEYS[1])" 1 k
    eval_ro "return redis.call('del', KEYS[1])" 1 k
    eval_ro "return redis.pcall('getex', KEYS[1])" 1 k
    eval "#!lua\nreturn redis.call('incr', 'k')" 0
    eval "#!lua flags=no-writes,allow-stale\nreturn redis.call('incr', 'k')" 0
    eval_ro "#!lua\nreturn 1" 0
    eval "#!lua flags=bogus\nreturn 1" 0
    eval "#!lua bogus\nreturn 1" 0
    eval "#!python\nreturn 1" 0
    eval "#!lua" 0
    watch k
    multi
    set k 5
    eval "return redis.call('incr', KEYS[1])" 1 k
    eval "return +" 0
    eval "return redis.call('incr', 'undeclared')" 0
    ping
    eval "redis.call('incr', KEYS[1]) error('late')" 1 k
    mget k absent
    incrby k x
    exec
    watch k
    eval "return redis.call('incr', KEYS[1])" 1 k
    multi
    eval "return redis.call('incr', KEYS[1])" 1 k
    exec
    get k
"""


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    import_or_skip("lupa", "test")
    with (
        redis_server(tmp_path_factory.mktemp("s")) as path,
        InProcessGateway() as gateway,
        RawRedisClient(path) as theirs,
        RawRedisClient(gateway.address) as ours,
    ):
        yield theirs, ours


@pytest.fixture(params=["2", "3"])
def clients(servers: Pair, request: pytest.FixtureRequest) -> Pair:
    for client in servers:
        client.call("hello", request.param)
        client.call("flushdb")
    return servers


def compare(clients: Pair, commands: list[list[bytes]]) -> None:
    replies = [(args, *[client.call(*args) for client in clients]) for args in commands]
    different = [
        f"{args}\n  {theirs!r}\n  {ours!r}" for args, theirs, ours in replies if theirs != ours
    ]
    assert not different, "\n".join(different)


@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_reply_as_in_redis(clients: Pair, name: str) -> None:
    lines = SCRIPTS[name].strip().encode().splitlines()
    texts = [line.strip().replace(b";;", b"\n") for line in lines]
    compare(clients, [[b"eval", text, b"2", b"k1", b"k2", b"7"] for text in texts])


def test_script_commands_reply_as_in_redis(clients: Pair) -> None:
    compare(clients, [split_args(line) or [] for line in COMMANDS.strip().encode().splitlines()])


def test_documented_examples(clients: Pair) -> None:
    page = (ROOT / "docs/store/redis.md").read_text()
    examples = re.findall(r"^\$ redis-cli (.+)\n(.+)$", page, re.MULTILINE)
    assert examples
    for command, shown in examples:
        assert clients[1].call(*shlex.split(command)).split()[-1].lstrip(b":") == shown.encode()
