"""Comparison of the gateway with a real Redis, reply by reply."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from random_commands import ALL, FAR_FUTURE, KEYS, SCRIPT_COMMANDS, SCRIPTS, Step, Words
from raw_redis_client import Address, RawRedisClient, encode_command

Parsed = tuple[bytes, Any]
"""The type marker of a reply, and its bytes or its items."""

_UNORDERED = {b"SMEMBERS", b"SINTER", b"SUNION", b"SDIFF", b"HKEYS", b"HVALS", b"KEYS"}
_SAMPLES = {b"SRANDMEMBER", b"SPOP", b"HRANDFIELD", b"ZRANDMEMBER"}
_SCANS = {b"SCAN": 1, b"SSCAN": 1, b"HSCAN": 2, b"ZSCAN": 2}
_TIME_UNITS = {b"TTL": 1, b"PTTL": 1000, b"EXPIRETIME": 1, b"PEXPIRETIME": 1000}
_TOLERANCE_SECONDS = 20
_WRONG_IN_REDIS_7 = b"entries-read", b"lag"
"""Fields of XINFO that Redis 7.0 gets wrong after a trim or XDEL; `test_stream_lag` checks them."""
_READ_ALL = b"GET", b"HGETALL", b"SMEMBERS", b"PEXPIRETIME"
_READ_RANGES = b"LRANGE 0 -1", b"ZRANGE 0 -1 WITHSCORES", b"XRANGE - +"


def _parse(stream: io.BytesIO) -> Parsed:
    line = stream.readline()
    marker, text = line[:1], line[1:-2]
    if marker in b"$*" and text == b"-1":
        return marker + text, b""
    if marker in b"$=":
        return marker, stream.read(int(text) + 2)[:-2]
    if marker in b"*%~>":
        return marker, [_parse(stream) for _ in range(int(text) * (2 if marker == b"%" else 1))]
    return marker, text


def _shape(reply: Parsed) -> Parsed:
    marker, content = reply
    return marker, [_shape(item) for item in content] if type(content) is list else None


def _sorted(reply: Parsed, width: int = 1) -> Parsed:
    marker, items = reply
    return marker, sorted(items[start : start + width] for start in range(0, len(items), width))


def _normalise(words: Words, reply: Parsed) -> Parsed:
    """Remove from a reply what Redis leaves open: orders, random choices, and the time."""
    name, (marker, content) = words[0].upper(), reply
    if marker in (b"-", b"+") or content == []:
        return reply
    if name in SCRIPT_COMMANDS and words[2:4] == [b"1", KEYS[0]]:
        return _normalise(words[4:], reply)
    if name in _UNORDERED or name == b"HGETALL":
        return _sorted(reply, 2 if name == b"HGETALL" else 1)
    if name in _SAMPLES and words[2:3] == [ALL]:
        return _sorted(reply, 2 if len(words) > 3 and content[0][0] == b"$" else 1)
    if name in _SAMPLES or name in (b"RANDOMKEY", b"TIME") or (name == b"XADD" and b"*" in words):
        return _shape(reply)
    if name in _SCANS:
        cursor, (page_marker, page) = content
        if name == b"ZSCAN":  # the notation depends on the size of the set
            page[1::2] = [(kind, float(score)) for kind, score in page[1::2]]
        return marker, [cursor, _sorted((page_marker, page), _SCANS[name])]
    if name in _TIME_UNITS:
        time, unit = int(content), _TIME_UNITS[name]
        if time > 0 and (name.endswith(b"TTL") or time < FAR_FUTURE * unit):
            return marker, pytest.approx(time, abs=_TOLERANCE_SECONDS * unit)
    if name == b"XPENDING" and len(words) > 3:
        return _pending_entries(reply)
    return _stream_info(reply) if name == b"XINFO" else reply


def _about(milliseconds: Parsed) -> Parsed:
    return milliseconds[0], pytest.approx(int(milliseconds[1]), abs=_TOLERANCE_SECONDS * 1000)


def _pending_entries(reply: Parsed) -> Parsed:
    """Normalise pending entries, each of which ends with a time and a count."""
    return reply[0], [(kind, [*one[:-2], _about(one[-2]), one[-1]]) for kind, one in reply[1]]


def _stream_info(reply: Parsed) -> Parsed:
    """Normalise the maps in a reply of XINFO, which a script returns in any order."""
    marker, items = reply
    if type(items) is not list or not items or items[0][0] == b"+":
        return reply
    if items[0][0] != b"$":
        return marker, list(map(_stream_info, items))
    fields = {}
    for (_, name), value in zip(items[::2], items[1::2], strict=True):
        if name in (b"idle", b"seen-time"):
            fields[name] = _about(value)
        elif name in _WRONG_IN_REDIS_7:
            fields[name] = None
        elif name == b"pending" and value[0] == b"*":
            fields[name] = _pending_entries(value)
        elif not name.startswith(b"radix-tree"):
            fields[name] = _stream_info(value) if name in (b"groups", b"consumers") else value
    return marker, fields


def _replies(client: RawRedisClient, pipelines: list[list[Words]]) -> Iterator[Parsed]:
    queued: list[Words] = []
    for pipeline in pipelines:
        client.send(b"".join([encode_command(*words) for words in pipeline]))
        for words in pipeline:
            marker, content = reply = _parse(io.BytesIO(client.reply()))
            if words[0].upper() == b"EXEC" and marker == b"*" and len(content) == len(queued):
                yield marker, list(map(_normalise, queued, content))
            else:
                yield _normalise(words, reply)
            if reply == (b"+", b"QUEUED"):
                queued.append(words)
            elif marker != b"-" and words[0].upper() == b"MULTI":
                queued = []


def read_everything() -> Step:
    """Return commands that read all that random commands can have left in `KEYS`."""
    reads = [read.split() for read in (*_READ_ALL, *_READ_RANGES)]
    step = [[name, key, *options] for key in KEYS for name, *options in reads]
    step += [[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"] for key in KEYS]
    return [*step, [b"SELECT", b"0"], *step, [b"KEYS", b"*"]]


class Comparison:
    """Runs commands on a real Redis and on a gateway, which are emptied first."""

    def __init__(self, redis: Address, gateway: Address, protocol: int) -> None:
        self._addresses, self._protocol = (redis, gateway), str(protocol)

    def difference(self, steps: list[Step], pipeline_max: int = 1) -> str | None:
        """Describe the first replies that differ; a pipeline has up to `pipeline_max` commands."""
        commands, pipelines, random = [words for step in steps for words in step], [], Random(0)
        left = commands
        while left:
            count = random.randint(1, pipeline_max)
            pipelines.append(left[:count])
            left = left[count:]
        with (
            RawRedisClient(self._addresses[0]) as theirs,
            RawRedisClient(self._addresses[1]) as ours,
        ):
            for client in (theirs, ours):
                client.call("HELLO", self._protocol)
                assert client.call("FLUSHALL") == b"+OK\r\n"
                for script in SCRIPTS:
                    client.call("SCRIPT", "LOAD", script)
            replies = _replies(theirs, pipelines), _replies(ours, pipelines)
            results = list(zip(commands, *replies, strict=True))
        for words, expected, got in results:
            if got != expected:
                return f"{_show(words)}\n  Redis: {expected}\n  ours:  {got}"
        return None

    def check(self, steps: list[Step], pipeline_max: int = 1) -> None:
        """Fail with a shortened sequence if any reply differs."""
        if (difference := self.difference(steps, pipeline_max)) is None:
            return
        size = len(steps)
        while size := size // 2:
            for start in reversed(range(0, len(steps), size)):
                shorter = steps[:start] + steps[start + size :]
                if found := self.difference(shorter, pipeline_max):
                    steps, difference = shorter, found
        shown = "\n".join(_show(words) for step in steps for words in step)
        pytest.fail(f"RESP{self._protocol}:\n{shown}\nReplies differ for {difference}")


def _show(words: Words) -> str:
    return " ".join(json.dumps(word.decode("latin-1")) for word in words)
