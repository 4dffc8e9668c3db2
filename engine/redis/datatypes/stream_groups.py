"""XGROUP, which manages the consumer groups of a stream."""

from __future__ import annotations

from engine.kv.containers import STREAM, UNKNOWN_READ_COUNT
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.datatypes.command import Args, Command
from engine.redis.datatypes.keyspace import Container, Keyspace
from engine.redis.datatypes.stream_group_rows import Group, find_group, quoted
from engine.redis.datatypes.stream_rows import (
    parse_bound,
    parse_row,
    read_head,
    row_of,
    write_head,
)
from engine.redis.datatypes.subcommands import help_command, subcommand, subcommand_syntax_error
from engine.redis.replies import OK, CommandError, Reply

_HELP = """\
CREATE <key> <groupname> <id|$> [option]
    Create a new consumer group. Options are:
    * MKSTREAM
      Create the empty stream if it does not exist.
    * ENTRIESREAD entries_read
      Set the group's entries_read counter (internal use).
CREATECONSUMER <key> <groupname> <consumer>
    Create a new consumer in the specified group.
DELCONSUMER <key> <groupname> <consumer>
    Remove the specified consumer.
DESTROY <key> <groupname>
    Remove the specified group.
SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]
    Set the current group ID and entries_read counter."""
_CREATE_WORDS_MAX = 8


def _require_stream(space: Keyspace, key: bytes) -> Container:
    if (stream := space.container(key, STREAM)) is None:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may "
            "want to use the MKSTREAM option to create an empty stream automatically."
        )
    return stream


def named_group(stream: Container, args: Args) -> Group:
    """Return the consumer group that a subcommand of XGROUP or XINFO names after its key. Raises
    CommandError (NOGROUP) if it does not exist."""
    if (group := find_group(stream, args[3])) is None:
        raise CommandError(
            f"NOGROUP No such consumer group {quoted(args[3])} for key name {quoted(args[2])}"
        )
    return group


def _parse_options(args: Args, *, creates: bool) -> tuple[bool, int]:
    """Parse the options of XGROUP CREATE (`creates`) or XGROUP SETID. Return whether MKSTREAM is
    given, and the value of ENTRIESREAD. Raises CommandError."""
    makes_stream, read_count, words = False, UNKNOWN_READ_COUNT, iter(args[5:])
    for word in words:
        if creates and word.upper() == b"MKSTREAM":
            makes_stream = True
        elif word.upper() == b"ENTRIESREAD" and (text := next(words, None)) is not None:
            if (read_count := parse_integer(text)) < UNKNOWN_READ_COUNT:
                raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
        else:
            raise subcommand_syntax_error(args)
    return makes_stream, read_count


def create(space: Keyspace, args: Args) -> Reply:
    makes_stream, read_count = _parse_options(args, creates=True)
    found = space.container(args[2], STREAM) if makes_stream else _require_stream(space, args[2])
    if len(args) > _CREATE_WORDS_MAX:
        raise subcommand_syntax_error(args)
    head = read_head(found)
    last = head[0] if args[4] == b"$" else parse_row(args[4])
    if find_group(found, args[3]) is not None:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    stream = space.create(args[2], STREAM)
    if found is None:
        write_head(stream, *head)
    Group(stream, args[3], last, read_count).save()
    return OK


def setid(space: Keyspace, args: Args) -> Reply:
    _, read_count = _parse_options(args, creates=False)
    group, text = named_group(_require_stream(space, args[2]), args), args[4]
    if len(args) not in (5, 7):
        raise subcommand_syntax_error(args)
    if text in (b"-", b"+"):
        group.last = row_of(parse_bound(text, is_end=False))
    else:
        group.last = read_head(group.stream)[0] if text == b"$" else parse_row(text)
    group.read_count = read_count
    group.save()
    return OK


def destroy(space: Keyspace, args: Args) -> Reply:
    if (group := find_group(_require_stream(space, args[2]), args[3])) is None:
        return 0
    group.destroy()
    return 1


def createconsumer(space: Keyspace, args: Args) -> Reply:
    group = named_group(_require_stream(space, args[2]), args)
    if group.has_consumer(args[4]):
        return 0
    group.touch_consumer(args[4], space.now)
    return 1


def delconsumer(space: Keyspace, args: Args) -> Reply:
    return named_group(_require_stream(space, args[2]), args).remove_consumer(args[4])


SUBCOMMANDS: tuple[Command, ...] = (
    subcommand("xgroup|create", -5, "write denyoom", create),
    subcommand("xgroup|setid", -5, "write", setid),
    subcommand("xgroup|destroy", 4, "write", destroy),
    subcommand("xgroup|createconsumer", 5, "write denyoom", createconsumer),
    subcommand("xgroup|delconsumer", 5, "write", delconsumer),
    help_command("xgroup", _HELP),
)
