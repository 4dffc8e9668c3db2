"""Execution of single Redis commands, MULTI transactions and scripts on a `Keyspace`. Each of these
is called a *task* (see `requests`), and runs as a generator that yields while it waits for the Lua
process."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from time import monotonic_ns, time_ns

from engine.record import Record
from engine.redis.commands.command_table import BY_WORD, EVAL_COMMANDS, check_arity, look_up
from engine.redis.commands.scripts import find_known_script
from engine.redis.datatypes.arguments import parse_database
from engine.redis.datatypes.command import Args, Command, WouldBlockError, wrong_argument_count
from engine.redis.datatypes.keyspace import READ_BYTES_MAX, AbortError, Keyspace, OtherShardError
from engine.redis.datatypes.patterns import check_pattern
from engine.redis.executor.requests import TIMED_OUT, WAITS, Result, Scripts, Task
from engine.redis.executor.subscribers import Subscribers
from engine.redis.internal_errors import report_exception
from engine.redis.lua.process import LuaProcess
from engine.redis.lua.protocol import LuaCall
from engine.redis.replies import (
    NULL_ARRAY,
    OK,
    TASK_BYTES_MAX,
    TASK_REPLY_TOO_LONG,
    CommandError,
    Reply,
    SimpleString,
    encode_error,
    encode_reply,
)

NANOS_PER_REMOVED_ROW = 5000
_NOT_IN_SCRIPTS = "ERR This Redis command is not allowed from script"


class Shortage(Record):
    """Remaining capacity of a nearly full store: `room` is the number of bytes that still fit, and
    `error` is the reply to a command that needs more."""

    room: int
    error: str


class TaskRunner:
    """Runs the commands, transactions and scripts of a batch, one after the other.

    `subscribers` computes the replies to PUBLISH and PUBSUB. `shortage` is set if the store has
    refused the previous batch for lack of space.
    """

    def __init__(
        self, space: Keyspace, lua: LuaProcess, subscribers: Subscribers, shortage: Shortage | None
    ) -> None:
        self.space, self._lua, self._subscribers, self._shortage = space, lua, subscribers, shortage
        space.reply_room = TASK_BYTES_MAX
        self.size = 0
        """Bytes that this batch's log entry needs in addition to its changes: for the replies, and
        for the revision checks on the keys that failed commands have read."""

    def run(
        self, task: Task, scripts: Scripts, kind: int, awaited: Args = ()
    ) -> Generator[None, None, Result]:
        """Run one command, transaction or script, and return its result. Yields while it waits for
        the Lua process.

        `kind` is the type of the gateway's request, such as `READS`, `WRITES`, or `WAITS` for a
        command that may block, and `awaited` are the keys on which the command was blocked, if any.
        Raises WouldBlockError if `kind` is `WAITS` and the command finds nothing.
        """
        space, self.space.awaited = self.space, awaited
        savepoint, size = space.savepoint(), space.size
        shortage = self._shortage
        growth_max = 0 if shortage is None else max(space.growth(), shortage.room)
        try:
            database, resp3, slot, commands, watched = task
            space.begin(database, slot)
            if watched and self._has_changed(watched):
                return encode_reply(NULL_ARRAY, resp3)
            replies, reply_bytes = [], 0
            for args in commands:
                try:
                    command = BY_WORD.get(args[0].lower()) or _NEWER_COMMAND
                    if command.run is not None:
                        reply = command.run(space, args)
                    else:
                        reply = yield from self._run_other(command, args, scripts, resp3)
                except CommandError as error:
                    reply = error.with_traceback(None)
                except WouldBlockError as blocked:
                    if kind == WAITS:
                        raise
                    reply = NULL_ARRAY if kind == TIMED_OUT else blocked.reply
                space.end_command()
                replies.append(encoded := encode_reply(reply, resp3))
                reply_bytes += len(encoded) + 5
                if reply_bytes + space.size - size > TASK_BYTES_MAX:
                    raise AbortError(TASK_REPLY_TOO_LONG)
            if shortage is not None and space.growth() > growth_max:
                raise AbortError(shortage.error)
            self.size += reply_bytes
            return replies[0] if watched is None else replies
        except WouldBlockError:
            raise
        except AbortError as error:
            result: Result = encode_error(str(error))
        except OtherShardError as error:
            result = {"key": error.key}
        except Exception:
            result = bytes(report_exception())
        self.size += space.size - size
        space.roll_back(savepoint)
        return result

    def _has_changed(self, watched: Sequence[tuple[int, bytes, int]]) -> bool:
        space, selected = self.space, self.space.database
        for database, key, mod in watched:
            space.select(database)
            if space.revision_of(key) != mod:
                return True
        space.select(selected)
        return False

    def _run_other(
        self, command: Command, args: Args, scripts: Scripts, resp3: bool
    ) -> Generator[None, None, Reply]:
        """Run a command that is not a plain function of its keys, and return its reply: WATCH, a
        script, or a command such as PUBLISH or SELECT. Yields while it waits for the Lua process.
        """
        space = self.space
        if command.name == "watch":
            return [space.revision_of(key) for key in args[1:]]
        if command.name not in EVAL_COMMANDS:
            return self._run_without_keys(command.name, args)
        if command.name in ("eval", "evalsha") and (known := find_known_script(args[1], args)):
            return known.call(args[1].decode(), space, args)
        call = LuaCall(command.name, args[1], scripts[args[1]], resp3, args[2:])
        database = space.database
        undo = partial(_undo_script, space, space.savepoint(), database)
        steps, resumed_at = self._lua.run(call, self._serve_script, undo), monotonic_ns()
        space.reply_room = READ_BYTES_MAX
        try:
            while True:
                next(steps)
                # Yielding suspends and resumes the keyspace, which moves every removed row twice.
                # So the more rows were removed, the longer the script runs without yielding.
                pause_at = resumed_at + NANOS_PER_REMOVED_ROW * space.removed_rows
                if space.removed_rows and monotonic_ns() < pause_at:
                    self._lua.wait_until = max(self._lua.wait_until, pause_at)
                else:
                    yield
                    resumed_at = monotonic_ns()
        except StopIteration as end:
            reply: Reply = end.value
            return reply
        finally:
            steps.close()
            space.reply_room = TASK_BYTES_MAX
            space.select(database)

    def _serve_script(self, args: Args, resp3: bool, is_read_only: bool) -> bytes:
        """Run a command that a Lua script has issued with `redis.call`, and return its encoded
        reply."""
        reply: Reply
        try:
            command = look_up(args)
            if command is None:
                raise CommandError("ERR Unknown Redis command called from script")
            if not check_arity(command, len(args)):
                raise CommandError("ERR Wrong number of args calling Redis command from script")
            if "noscript" in command.flags:
                raise CommandError(_NOT_IN_SCRIPTS)
            if is_read_only and ("write" in command.flags or command.name == "publish"):
                raise CommandError("ERR Write commands are not allowed from read-only scripts.")
            if command.name in ("xread", "xreadgroup") and _may_wait(command, args):
                name = args[0].decode()
                raise CommandError(
                    f"ERR {name} command is not allowed with BLOCK option from scripts"
                )
            if command.run is not None:
                reply = command.run(self.space, args)
            else:
                reply = self._run_without_keys(command.name, args)
        except CommandError as error:
            reply = error.with_traceback(None)
        except WouldBlockError as blocked:
            reply = blocked.reply
        self.space.end_command()
        return encode_reply(reply, resp3)

    def _run_without_keys(self, name: str, args: Args) -> Reply:
        if name == "publish":
            self.space.publish(args[1], args[2])
            return self._subscribers.count(args[1])
        if name == "select":
            self.space.select(parse_database(args[1]))
            return OK
        if name == "keys":
            return self.space.keys(check_pattern(args[1]))
        if name == "pubsub":
            return self._subscribers.describe(args)
        if name == "time":
            return [b"%d" % part for part in divmod(time_ns() // 1000, 1_000_000)]
        if name in ("ping", "echo"):
            if len(args) > 2:
                raise wrong_argument_count(name)
            return args[1] if len(args) == 2 else SimpleString("PONG")
        raise CommandError(_NOT_IN_SCRIPTS)


def _undo_script(space: Keyspace, savepoint: tuple[int, ...], database: int) -> None:
    space.roll_back(savepoint)
    space.select(database)


def _may_wait(command: Command, args: Args) -> bool:
    return command.find_timeout is not None and command.find_timeout(args) is not None


def _unknown(space: Keyspace, args: Args) -> Reply:
    raise CommandError("ERR the leader does not know this command: upgrade all replicas")


_NEWER_COMMAND = Command("", -1, "", run=_unknown)
