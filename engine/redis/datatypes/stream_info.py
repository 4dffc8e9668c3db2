"""XINFO, which describes a stream, its consumer groups and their consumers."""

from __future__ import annotations

from itertools import islice

from engine.kv.containers import STREAM, UNKNOWN_READ_COUNT
from engine.redis.datatypes.arguments import INT64_MAX, parse_integer
from engine.redis.datatypes.command import Args, Command
from engine.redis.datatypes.keys import NO_SUCH_KEY
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.stream_group_rows import (
    Group,
    ReadCounter,
    all_groups,
    as_int64,
    group_count,
)
from engine.redis.datatypes.stream_groups import named_group
from engine.redis.datatypes.stream_rows import (
    entry_count,
    first_row,
    format_id,
    read_entries,
    read_head,
)
from engine.redis.datatypes.subcommands import help_command, subcommand, subcommand_syntax_error
from engine.redis.replies import CommandError, Reply

_HELP = """\
CONSUMERS <key> <groupname>
    Show consumers of <groupname>.
GROUPS <key>
    Show the stream consumer groups.
STREAM <key> [FULL [COUNT <count>]
    Show information about the stream."""
_FULL_COUNT = 10


def _require_stream(space: Keyspace, key: bytes) -> Container:
    if (stream := space.container(key, STREAM)) is None:
        raise CommandError(NO_SUCH_KEY)
    return stream


def consumers(space: Keyspace, args: Args) -> Reply:
    group = named_group(_require_stream(space, args[2]), args)
    return [
        {b"name": name, b"pending": group.pending_count(name), b"idle": max(space.now - seen, 0)}
        for name, seen in group.consumers()
    ]


def groups(space: Keyspace, args: Args) -> Reply:
    return [
        {
            b"name": group.name,
            b"consumers": group.consumer_count(),
            b"pending": group.pending_count(),
            **_describe_position(group),
        }
        for group in all_groups(_require_stream(space, args[2]))
    ]


def _describe_position(group: Group) -> dict[bytes, Reply]:
    return {
        b"last-delivered-id": format_id(group.last),
        b"entries-read": None if group.read_count == UNKNOWN_READ_COUNT else group.read_count,
        b"lag": ReadCounter(group.stream).lag(group),
    }


def stream_(space: Keyspace, args: Args) -> Reply:
    """Run XINFO STREAM. The sizes of Redis' radix tree are reported as 0, since there is none."""
    stream = _require_stream(space, args[2])
    (last, added, deleted), length = read_head(stream), entry_count(stream)
    head: dict[bytes, Reply] = {
        b"length": length,
        b"radix-tree-keys": 0,
        b"radix-tree-nodes": 0,
        b"last-generated-id": format_id(last),
        b"max-deleted-entry-id": format_id(deleted),
        b"entries-added": as_int64(added),
        b"recorded-first-entry-id": format_id(first_row(stream)),
    }
    if len(args) > 3:
        count = _parse_full(args)
        return head | {
            b"entries": read_entries(stream, 1, 1 + min(length, count)),
            b"groups": [_describe_group(group, count) for group in all_groups(stream)],
        }
    return head | {
        b"groups": group_count(stream),
        b"first-entry": read_entries(stream, 1, 2)[0] if length else None,
        b"last-entry": read_entries(stream, length, length + 1)[0] if length else None,
    }


def _parse_full(args: Args) -> int:
    """Parse the options of XINFO STREAM FULL, and return the maximal number of items in each list
    of its reply. Raises CommandError."""
    options = [word.upper() for word in args[3:5]]
    if (len(args), options) not in ((4, [b"FULL"]), (6, [b"FULL", b"COUNT"])):
        raise subcommand_syntax_error(args)
    count = parse_integer(args[5]) if len(args) == 6 else _FULL_COUNT
    return _FULL_COUNT if count < 0 else count or INT64_MAX


def _describe_group(group: Group, count: int) -> Reply:
    return {
        b"name": group.name,
        **_describe_position(group),
        b"pel-count": group.pending_count(),
        b"pending": [
            [format_id(one.row), one.consumer, one.delivered, as_int64(one.deliveries)]
            for one in islice(group.scan_pending(), count)
        ],
        b"consumers": [_describe_consumer(group, *one, count) for one in group.consumers()],
    }


def _describe_consumer(group: Group, name: bytes, seen: int, count: int) -> Reply:
    return {
        b"name": name,
        b"seen-time": seen,
        b"pel-count": group.pending_count(name),
        b"pending": [
            [format_id(one.row), one.delivered, as_int64(one.deliveries)]
            for one in islice(group.scan_pending(consumer=name), count)
        ],
    }


SUBCOMMANDS: tuple[Command, ...] = (
    subcommand("xinfo|consumers", 4, "readonly", consumers),
    subcommand("xinfo|groups", 3, "readonly", groups),
    subcommand("xinfo|stream", -3, "readonly", stream_),
    help_command("xinfo", _HELP),
)
