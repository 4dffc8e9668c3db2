"""Random sequences of Redis commands on a few keys, from a seed.

A template is one command, or several with `;` between them. `[…]` is optional, `{…}` appears one to
three times, and `a|b` is either word. `key`, `counted` (keys after their number), `duration` and
the names in `WORDS` are random values, and `same` is the last `key`; any other word stands for
itself. A command that begins with `!` is never damaged, because Redis would then wait, or have a
choice of replies.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product
from random import Random

from engine.redis.commands.scripts import script_digest

Words = list[bytes]
Step = list[Words]
"""Commands that only make sense together."""

KEYS = [b"{t}a", b"{t}b", b"{t}c", b"{t}\xff\r\n"]
FAR_FUTURE = 5_000_000_000
"""Unix time from which expiry times were given as such, and must read back exactly."""
ALL = b"100"
"""A count that is greater than any container."""

SCRIPTS = [
    b"return redis.call(unpack(ARGV))",
    b"return redis.pcall(unpack(ARGV))",
    b"redis.setresp(3) return redis.call(unpack(ARGV))",
]

_INT_MAX, _ID_MAX = str((1 << 63) - 1), str((1 << 64) - 1)
_SCORES = [
    "0",
    "1",
    "1",
    "2",
    "3",
    "-1",
    "-0",
    "0.1",
    "2.5",
    "1e17",
    "1e308",
    "inf",
    "-inf",
    "0x10",
]
_LONG = "long" * 150
"""A container with this word is not packed."""
_MEMBERS = ["a", "b", "c", "d", "a\0", "ab", "", "7", "\xff", _LONG]
_IDS = [*"0123456789", "0-1", "1-1", "2-1", "3-5", "5-0", "07-01", f"12-{_ID_MAX}"]
WORDS = {
    "value": ["", "a", "text", "0", "5", "-3", "1.5", "007", "a\0\r\n\xff", _INT_MAX, "1e3", _LONG],
    "member": _MEMBERS,
    "element": ["a", "a", "b", "c", "", _LONG],
    "integer": ["0", "1", "-1", "7", "-12", _INT_MAX, f"-{_INT_MAX}"],
    "float": ["0", "1", "0.1", "-2.5", "1e3", "3.0e-5", "inf", "0x1p2"],
    "index": ["0", "0", "1", "2", "3", "-1", "-1", "-2", "-4", "100", "-100"],
    "count": ["0", "1", "1", "2", "3", ALL.decode()],
    "sample": ["0", "1", "2", "-1", "-5", ALL.decode(), ALL.decode(), "x"],
    "pattern": ["*", "a*", "?", "[a-c]", "[^a]*", "*b", "\\a", "{t}[ab]"],
    "score": _SCORES,
    "min": ["-inf"] * 8 + _SCORES + [f"({score}" for score in _SCORES] + ["(", " 1", "-1e999"],
    "max": ["+inf"] * 8 + _SCORES + [f"({score}" for score in _SCORES],
    "from": ["-"] * 8 + ["+"] + [mark + member for mark in "[(" for member in _MEMBERS],
    "to": ["+"] * 8 + ["-"] + [mark + member for mark in "[(" for member in _MEMBERS],
    "id": [*_IDS, "-", f"{_ID_MAX}-{_ID_MAX}"],
    "new_id": _IDS + [f"{number}-*" for number in range(12)] * 2 + [f"{_ID_MAX}-{_ID_MAX}"],
    "start": ["-"] * 12 + _IDS + [f"({entry}" for entry in _IDS] + [f"({_ID_MAX}-{_ID_MAX}"],
    "end": ["+"] * 12 + _IDS + [f"({entry}" for entry in _IDS] + ["(0-0", "(+"],
    "entry": [*"1122334455", "1-1", "1-2", "2-1", "3-1", "9"],
    "next_id": [f"{number}-*" for number in range(1, 6)],
    "group": ["g"] * 12 + ["g\xff", "g\0\n", "", _LONG],
    "consumer": ["a", "a", "a", "b", "b", "a\xff", "", _LONG],
    "idle": ["0", "0", "0", "-1", "500000", "1500000"],  # far from the time that a test takes
    "seconds_at": [str(FAR_FUTURE + number) for number in range(3)],
    "milliseconds_at": [str(FAR_FUTURE * 1000 + number) for number in (0, 1, 499, 1500)],
    "timeout": ["0.002"],
    "database": ["0", "0", "0", "1", "15"],
    "kind": ["string", "hash", "list", "set", "zset", "stream", "ZSET"],
}
_JUNK = ["", "x", "-1", "0", "1.5", " 1", "+1", "nan", "1e999", _INT_MAX, f"-{1 << 63}", _ID_MAX]

_EXPIRY = "EX|PX duration", "EXAT seconds_at", "PXAT milliseconds_at"
_SCAN_OPTIONS = "[MATCH pattern] [COUNT 1|0|x] COUNT 1000"
_BY_LEX = "!ZADD {t}lex {0 member}"  # the order is defined only if all scores are equal
_AGGREGATE = "[AGGREGATE SUM|MIN|MAX]"
_OPERANDS = "counted", "2 key key WEIGHTS score score", "3 key key key WEIGHTS score score score"
KINDS = {
    "string": [
        "SET key value",
        "SET key value [NX|XX] [GET] [KEEPTTL]",
        *[f"SET key value [NX|XX] {expiry} [GET|KEEPTTL|XX]" for expiry in _EXPIRY],
        *[f"GETEX key {expiry} [PERSIST]" for expiry in _EXPIRY],
        "GETEX key [PERSIST] [PXAT 1]",
        "!SET {t}own value EXAT|PXAT 1 ; !EXISTS {t}own",
        "GET|GETDEL|STRLEN|INCR|DECR key",
        "SETNX|GETSET|APPEND key value",
        "!SETEX|PSETEX key duration|duration|0|-1|x value",
        "MGET {key}",
        "MSET|MSETNX {key value}",
        "GETRANGE|SUBSTR key index index",
        "SETRANGE key count value",
        "INCRBY|DECRBY key integer",
        "INCRBYFLOAT key float",
    ],
    "hash": [
        "HSET|HMSET key {member value}",
        "HSETNX key member value",
        "HGET|HEXISTS|HSTRLEN key member",
        "HMGET|HDEL key {member}",
        "HGETALL|HKEYS|HVALS|HLEN key",
        "HINCRBY key member integer",
        "HINCRBYFLOAT key member float",
        "HRANDFIELD key [sample [WITHVALUES]]",
        f"!HSCAN key 0|0|0|x {_SCAN_OPTIONS}",
    ],
    "list": [
        "LPUSH|RPUSH key {element} {element}",
        "LPUSHX|RPUSHX key {element}",
        "LPOP|RPOP key [count]",
        "LLEN key",
        "LINDEX key index",
        "LSET|LREM key index element",
        "LRANGE key index index",
        "!RPUSHX key element ; LTRIM same index index",  # in Redis, WATCH notices every LTRIM
        "LINSERT key BEFORE|AFTER element element",
        "LPOS key element [RANK index] [COUNT count] [MAXLEN count]",
        "LMOVE key key LEFT|RIGHT LEFT|RIGHT",
        "RPOPLPUSH key key",
        "LMPOP counted LEFT|RIGHT [COUNT count]",
        "BLPOP|BRPOP {key} timeout",
        "BLMOVE key key LEFT|RIGHT LEFT|RIGHT timeout",
        "BRPOPLPUSH key key timeout",
        "BLMPOP timeout counted LEFT|RIGHT [COUNT count]",
    ],
    "set": [
        "SADD key {member} {member}",
        "SREM|SMISMEMBER key {member}",
        "SMEMBERS|SCARD key",
        "SISMEMBER key member",
        "SMOVE key key member",
        "!SPOP key 0|100|-1|x",
        "!SUNIONSTORE {t}own key ; !SPOP {t}own [1|2] ; !SCARD {t}own ; !DEL {t}own",
        "SRANDMEMBER key [sample]",
        f"!SSCAN key 0|0|0|x {_SCAN_OPTIONS}",
        "SINTER|SUNION|SDIFF {key}",
        "SINTERSTORE|SUNIONSTORE|SDIFFSTORE key {key}",
        "SINTERCARD counted [LIMIT count]",
    ],
    "zset": [
        "ZADD key {score member} {score member}",
        "ZADD key [NX|XX] [GT|LT] [CH] {score member}",
        "ZADD key [NX|XX] [GT|LT] [NX|CH] INCR score member",
        "ZINCRBY key score member",
        "ZREM|ZMSCORE key {member}",
        "ZSCORE|ZRANK|ZREVRANK key member",
        "ZCARD key",
        "ZCOUNT|ZREMRANGEBYSCORE key min max",
        "ZREMRANGEBYRANK key index index",
        "ZRANGE|ZREVRANGE key index index [REV] [WITHSCORES]",
        "ZRANGE key index index LIMIT index index",
        "ZRANGE key min max BYSCORE [LIMIT index index] [WITHSCORES]",
        "ZRANGE key max min REV BYSCORE [WITHSCORES] [LIMIT index index]",
        "ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT index index]",
        "ZREVRANGEBYSCORE key max min [LIMIT index index] [WITHSCORES]",
        "ZRANGESTORE key key index index [REV|WITHSCORES]",
        "ZRANGESTORE key key min max BYSCORE [LIMIT index index]",
        f"{_BY_LEX} ; ZLEXCOUNT|ZREMRANGEBYLEX|ZRANGEBYLEX {{t}}lex from to",
        f"{_BY_LEX} ; ZRANGEBYLEX {{t}}lex from to LIMIT index index [WITHSCORES]",
        f"{_BY_LEX} ; ZREVRANGEBYLEX {{t}}lex to from [LIMIT index index]",
        f"{_BY_LEX} ; ZRANGE {{t}}lex to from BYLEX REV [LIMIT index index]",
        f"{_BY_LEX} ; ZRANGESTORE key {{t}}lex from to BYLEX",
        "ZLEXCOUNT|ZREMRANGEBYLEX key - +",
        "ZPOPMIN|ZPOPMAX key [count]",
        "ZMPOP counted MIN|MAX [COUNT count]",
        "BZPOPMIN|BZPOPMAX {key} timeout",
        "BZMPOP timeout counted MIN|MAX [COUNT count]",
        "ZRANDMEMBER key [sample [WITHSCORES]]",
        f"!ZSCAN key 0|0|0|x {_SCAN_OPTIONS}",
        *[f"ZUNION|ZINTER {keys} {_AGGREGATE} [WITHSCORES]" for keys in _OPERANDS],
        *[f"ZUNIONSTORE|ZINTERSTORE key {keys} {_AGGREGATE}" for keys in _OPERANDS],
        "ZDIFF counted [WITHSCORES]",
        "ZDIFFSTORE key counted",
        "ZINTERCARD counted [LIMIT count]",
    ],
    "stream": [
        "XADD key new_id {member value}",
        "XADD key [NOMKSTREAM] [MAXLEN [=] count [LIMIT count]] [MINID id] new_id member value",
        "!XADD {t}own * a b ; !XADD {t}own MAXLEN 1 * c d ; !XLEN {t}own ; !DEL {t}own",
        "!XADD key MAXLEN ~ 0|1000 [LIMIT 0|1000|-1] new_id member value",  # all or nothing
        "XTRIM key MAXLEN [=] count",
        "XTRIM key MINID [=] id [LIMIT count]",
        "XDEL key {id}",
        "XLEN key",
        "XRANGE key start end [COUNT index]",
        "XREVRANGE key end start [COUNT index]",
        "XREAD [COUNT index] STREAMS key id|id|$|>",
        "!XREAD BLOCK 2 [COUNT count] STREAMS key id|$",
        "XREAD [COUNT count] STREAMS {t}a {t}b id id|$",
        "XINFO STREAM key [FULL [COUNT index]]",
        "XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]",
    ],
    "group": [
        "XGROUP CREATE key group 0 MKSTREAM ; XADD same next_id a b ; XADD same next_id a value"
        " ; XREADGROUP GROUP group consumer COUNT 1|2 STREAMS same >",
        "XADD key [MAXLEN count] next_id member value",
        "XDEL key {entry}",
        "XTRIM key MINID entry",
        "XSETID key id [ENTRIESADDED count] [MAXDELETEDID entry]",
        "XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD index]",
        "XGROUP SETID key group id|0|$|+ [ENTRIESREAD index]",
        "XGROUP DESTROY|HELP key group",
        "XGROUP CREATECONSUMER|DELCONSUMER key group consumer",
        "XREADGROUP GROUP group consumer [COUNT index] [NOACK] STREAMS key >|>|0|entry|id|$",
        "XREADGROUP [COUNT count] GROUP group consumer STREAMS key key >|0 >|entry",
        "!XREADGROUP GROUP group consumer BLOCK 2 [COUNT count] STREAMS key >|>|entry",
        "XACK key group {entry}",
        "XPENDING key group",
        "!XPENDING key group [IDLE idle] start end index [consumer]",
        "XPENDING key group - + count [consumer]",
        "!XCLAIM key group consumer idle {entry} [IDLE 1000000|-5] [FORCE] [JUSTID]",
        "!XCLAIM key group consumer 0 {entry} [TIME 1000|-1] [RETRYCOUNT index] [LASTID id]",
        "XCLAIM key group consumer 0 {entry} [FORCE] [RETRYCOUNT count]",
        "!XAUTOCLAIM key group consumer idle start [COUNT count] [JUSTID]",
        "XAUTOCLAIM key group consumer 0 start [COUNT count]",
        "XINFO GROUPS key",
        "XINFO CONSUMERS key group",
        "XINFO STREAM key [FULL [COUNT index]]",
    ],
}
"""Templates by the kind of key. The first one of each adds to it."""
ANY_KIND = [
    "DEL|UNLINK|EXISTS|TOUCH {key}",
    "TYPE|TTL|PTTL|EXPIRETIME|PEXPIRETIME|PERSIST key",
    "RENAME|RENAMENX key key",
    "COPY key key [DB database] [REPLACE]",
    "EXPIRE|PEXPIRE key duration [NX|XX|GT|LT] [XX|GT]",
    "EXPIREAT key seconds_at|seconds_at|1 [NX|XX|GT|LT]",
    "PEXPIREAT key milliseconds_at|milliseconds_at|1 [NX|XX|GT|LT]",
    "!PEXPIREAT key milliseconds_at ; RENAME|COPY same key ; !PEXPIRETIME same",
    "PUBLISH channel value",
    "PING [value]",
    "ECHO value",
    "TIME",
]
WHOLE_DATABASE = [
    "KEYS pattern",
    f"!SCAN 0 [TYPE kind] {_SCAN_OPTIONS}",
    "DBSIZE|RANDOMKEY",
    "FLUSHDB|FLUSHALL [SYNC|ASYNC]",
]
CONNECTION = [
    "SELECT database",
    # WATCH does not notice that a missing key was created and deleted again.
    "!SETNX {t}a 1 ; !SETNX {t}c 1 ; !WATCH {t}a {t}c",
    "UNWATCH|EXEC|DISCARD",
    "!MULTI ; !MULTI ; !WATCH key ; !EXEC",
    "!SUBSCRIBE channel ; !PING ; !UNSUBSCRIBE [channel]",
    "!PSUBSCRIBE pattern ; !PING value ; !PUNSUBSCRIBE",
    "!PUBSUB CHANNELS|NUMSUB|NUMPAT [pattern]",
    "!SCRIPT EXISTS value",
    "!CLIENT SETNAME member ; !CLIENT GETNAME",
]
"""Templates that are used outside transactions and scripts."""
SCRIPT_COMMANDS = [b"EVAL", b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"]


def generated_names() -> set[str]:
    """Return the names of all commands that a sequence can have."""
    templates = [*ANY_KIND, *WHOLE_DATABASE, *CONNECTION]
    templates += [template for of_kind in KINDS.values() for template in of_kind]
    firsts = [command.split()[0] for template in templates for command in template.split(" ; ")]
    names = {name for first in firsts for name in first.lstrip("!").split("|")}
    return {name.lower() for name in names | {name.decode() for name in SCRIPT_COMMANDS}}


class RandomCommands:
    """Steps for two kinds of keys, each of which mostly uses two of `KEYS`.

    Commands for a `sharded` store are not damaged, which would give them keys in other slots.
    """

    def __init__(self, seed: int, *, sharded: bool = False, kinds: Sequence[str] = ()) -> None:
        self._random, self._sharded = Random(seed), sharded
        self._kinds = kinds or self._random.choices([*KINDS, "zset"], k=2)
        self._keys, self._last_key = KEYS, KEYS[0]

    def step(self) -> Step:
        step = self._step()
        if "group" in self._kinds:  # in Redis, WATCH does not notice that a group has changed
            return [words for words in step if words[0].upper() != b"WATCH"]
        return step

    def every_command(self) -> Step:
        """Return commands of all templates, with each of their names, except for flushes. Each
        finds its keys missing or of its own kind."""
        self._keys, step = KEYS[:2], []
        for kind in self._kinds:
            step += [[b"DEL", *KEYS], *self._with_each_name([KINDS[kind][0], *KINDS[kind]])]
        step += self._with_each_name([*ANY_KIND, *WHOLE_DATABASE[:-1], *CONNECTION])
        for name in SCRIPT_COMMANDS:
            script = script_digest(SCRIPTS[0]).encode() if b"SHA" in name else SCRIPTS[0]
            step.append([name, script, b"1", KEYS[0], b"EXISTS", KEYS[0]])
        return step

    def _with_each_name(self, templates: Sequence[str]) -> Step:
        step = []
        for template in templates:
            for names in product(*[one.split()[0].split("|") for one in template.split(" ; ")]):
                commands = self._expand(template, may_wait=True)
                for name, (_, *arguments) in zip(names, commands, strict=True):
                    step.append([name.lstrip("!").encode(), *arguments])
        return step

    def _step(self) -> Step:
        chance = self._random.random()
        if chance < 0.04:
            return self._expand(self._random.choice(CONNECTION), may_wait=True)
        if chance < 0.06:
            return self._expand(self._random.choice(WHOLE_DATABASE), may_wait=True)
        if chance < 0.16:
            return self._transaction()
        return self._commands(may_wait=True)

    def _transaction(self) -> Step:
        random, step = self._random, []
        if random.random() < 0.5:
            step += [[b"WATCH", random.choice(KEYS)], *self._commands(may_wait=True)]
        step.append([b"MULTI"])
        for _ in range(random.randrange(5)):
            if random.random() < 0.05:
                step += self._expand(random.choice(["SELECT database", "UNWATCH"]), may_wait=False)
            step += self._commands(may_wait=False)
        return [*step, [b"EXEC" if random.random() < 0.9 else b"DISCARD"]]

    def _commands(self, *, may_wait: bool) -> Step:
        random, which = self._random, self._random.randrange(2)
        self._keys = KEYS + KEYS[2 * which : 2 * which + 2] * 8
        of_kind = KINDS[self._kinds[which]]
        (templates,) = random.choices([of_kind[:1], of_kind, ANY_KIND], [2, 7, 1.5])
        if random.random() < 0.85:
            return self._expand(random.choice(templates), may_wait=may_wait)
        name, script = random.choice(SCRIPT_COMMANDS), random.choice(SCRIPTS)
        if b"SHA" in name:
            script = script_digest(script).encode()
        step = self._expand(random.choice(templates), may_wait=False)
        return [[name, script, b"1", KEYS[0], *words] for words in step]

    def _expand(self, template: str, *, may_wait: bool) -> Step:
        random, step = self._random, []

        def choose(group: re.Match[str]) -> str:
            count = random.randint(0, 1) if group[1] else random.randint(1, 3)
            return " ".join([group[1] or group[2]] * count)

        found = 1
        while found:
            template, found = re.subn(r"\[([^][]+)\]|\{(?!t\})([^{}]+)\}", choose, template)
        for command in template.split(" ; "):
            words = [word for part in command.lstrip("!").split() for word in self._words(part)]
            is_fixed = command[0] == "!" or (
                may_wait and words[0].startswith((b"BL", b"BR", b"BZ"))
            )
            if not (is_fixed or self._sharded) and random.random() < 0.12:
                self._damage(words)
            step.append(words)
        return step

    def _words(self, part: str) -> Words:
        random = self._random
        name = random.choice(part.split("|"))
        if name == "key":
            self._last_key = random.choice(self._keys)
        if name in ("key", "same"):
            return [self._last_key]
        if name == "counted":
            count = random.randint(1, 3)
            return [b"%d" % count, *random.choices(self._keys, k=count)]
        if name == "duration":  # two are never so close that the time of the call decides
            return [b"%d" % random.randrange(10**6, 10**9)]
        return [random.choice(WORDS.get(name, [name])).encode("latin-1")]

    def _damage(self, words: Words) -> None:
        """Remove, add or replace an argument, or change the case of all."""
        random, junk = self._random, self._random.choice(_JUNK).encode()
        how, index = random.randrange(6), random.randint(1, max(1, len(words) - 1))
        if how == 0:
            del words[index:]
        elif how == 1:
            words.append(junk)
        elif how == 2:
            words[:] = [word.lower() for word in words]
        elif not b"".join(words[index : index + 1]).startswith(b"{t}"):
            words[index : index + 1] = [junk]
