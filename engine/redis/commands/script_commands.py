"""EVAL, its variants, and SCRIPT, with the gateway's script cache.

A well-known script that has a Python version (`scripts`) is recognized by its digest. Any other
script runs in the Lua process.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING

from engine.redis.commands.client_commands import help_reply
from engine.redis.commands.command_table import unknown_subcommand
from engine.redis.commands.scripts import SCRIPTS, find_known_script, script_digest
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.datatypes.command import Args, Command
from engine.redis.datatypes.keyspace import NO_SLOT, AbortError
from engine.redis.executor.requests import Result
from engine.redis.internal_errors import report_exception
from engine.redis.lua.process import POLL_INTERVAL, LuaProcess
from engine.redis.lua.protocol import LuaCall
from engine.redis.replies import OK, CommandError, EncodedReply, Reply, encode_error
from engine.redis.store.jobs import Job, words_size
from engine.sansio import NEVER, Nanos

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

SCRIPT_BYTES_MAX = 256 << 10
CACHE_BYTES_MAX = 16 << 20
CACHE_SCRIPTS_MAX = 10_000

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."
COMPILE_ERROR = b"-ERR Error compiling script"
HELP = {
    "EXISTS <sha1> [<sha1> ...]": "Return for each digest whether this replica has the script.",
    "FLUSH [ASYNC|SYNC]": "Empty the script cache of this replica.",
    "KILL": "End a slow script, without an effect.",
    "LOAD <script>": "Add a script to the cache of this replica and return its digest.",
    "HELP": "Print this help.",
}


class ScriptCache:
    """Cache of script texts by SHA-1 digest. When it is full, the least recently used scripts are
    dropped."""

    def __init__(self) -> None:
        self._texts: OrderedDict[str, bytes] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._texts)

    def get(self, digest: str) -> bytes | None:
        if digest in self._texts:
            self._texts.move_to_end(digest)
        return self._texts.get(digest)

    def add(self, text: bytes) -> str:
        """Add a script and return its digest. Raises CommandError if it is too long."""
        if len(text) > SCRIPT_BYTES_MAX:
            limit = f"{SCRIPT_BYTES_MAX >> 10} KiB"
            raise CommandError(f"ERR a script may have at most {limit}, not {len(text):,} bytes")
        digest = script_digest(text)
        if self.get(digest) is None:
            self._texts[digest] = text
            self._bytes += len(text)
            while self._bytes > CACHE_BYTES_MAX or len(self._texts) > CACHE_SCRIPTS_MAX:
                self.discard(next(iter(self._texts)))
        return digest

    def discard(self, digest: str) -> None:
        self._bytes -= len(self._texts.pop(digest, b""))


class _Compilation:
    """Compilation of a script for SCRIPT LOAD, in the replica's own Lua process, so that it needs
    no leader. `on_done` receives the encoded reply. The class implements
    `engine.redis.store.forwarder.Sender`."""

    def __init__(self, lua: LuaProcess, call: LuaCall, on_done: Callable[[bytes], None]) -> None:
        self._lua, self._on_done = lua, on_done
        self._steps = lua.run(call, serve=lambda *_: b"", undo=lambda: None)  # it runs no command
        self._due_at: Nanos = 0

    def due_at(self, now: Nanos) -> Nanos:
        return self._due_at

    def send_due(self, now: Nanos) -> None:
        self._lua.wait_until, self._due_at = now + 10 * POLL_INTERVAL, now + POLL_INTERVAL
        try:
            next(self._steps)
            return
        except StopIteration as end:
            reply = end.value
        except (AbortError, CommandError) as error:
            reply = encode_error(str(error))
        except Exception:
            reply = report_exception()
        self._due_at = NEVER
        self._on_done(reply)


class ScriptCommands:
    """EVAL, its variants, and SCRIPT in one gateway. The leader has no script cache: each request
    to it carries the texts of the scripts that it calls."""

    def __init__(self, gateway: CommandGateway) -> None:
        self._gateway, self.cache = gateway, ScriptCache()

    def resolve(self, command: Command, args: Args) -> tuple[Args, bytes | None]:
        """Prepare EVAL, EVALSHA or a variant for sending to the leader. Return a pair: the
        command's arguments, in which the script is replaced by its digest, and the script's text.
        The text is None for a well-known script that has a Python version. Raises CommandError."""
        by_digest = command.name.startswith("evalsha")
        digest = args[1].decode("latin-1").lower() if by_digest else script_digest(args[1])
        words = [args[0], digest.encode("latin-1"), *args[2:]]
        if not command.name.endswith("_ro") and find_known_script(words[1], words):
            return words, None
        _check_key_count(args)
        if (text := self.cache.get(digest)) is None:
            if by_digest:
                raise CommandError(NO_SCRIPT)
            self._add_to_cache(text := args[1])
        return words, text

    def evaluate(self, client: Client, command: Command, args: Args) -> None:
        """Run a command of `EVAL_COMMANDS`. Raises CommandError."""
        gateway, (words, text) = self._gateway, self.resolve(command, args)
        keys = command.keys(words) if gateway.store.is_sharded else ()
        shard, slot = gateway.store.locate(client.database, keys)
        gateway.await_other_shards(client, shard)
        task = client.database, client.stream.resp3, slot, (words,), None
        job = Job(task, shard, words_size(words), "readonly" not in command.flags)
        known = find_known_script(words[1], words) if text is None else None
        disconnects = known is not None and known.disconnects

        def on_result(result: Result) -> None:
            assert isinstance(result, bytes)
            job.reply = result
            if result.startswith(COMPILE_ERROR):
                self.cache.discard(words[1].decode())
            elif disconnects and result.startswith(b"-") and words[1] not in result:
                client.close_after_reply = client.discard_input = True
                job.reply = b""

        job.on_result = on_result
        if text is not None and (
            client.pipeline is None or words[1] not in client.pipeline.scripts
        ):
            job.size += len(text)
        pipeline = gateway.add_job(client, job)
        pipeline.is_closed |= disconnects or slot == NO_SLOT
        if text is not None:
            pipeline.scripts[words[1]] = text

    def script(self, client: Client, args: Args) -> None:
        """Run SCRIPT. Raises CommandError."""
        self._gateway.await_pipeline(client)
        subcommand, count = args[1].upper(), len(args)
        reply: Reply = OK
        if subcommand == b"LOAD" and count == 3:
            self._load(client, args[2])
            return
        if subcommand == b"KILL" and count == 2:
            self._kill(client)
            return
        if subcommand == b"EXISTS" and count > 2:
            digests = [digest.decode("latin-1").lower() for digest in args[2:]]
            reply = [int(one in SCRIPTS or self.cache.get(one) is not None) for one in digests]
        elif subcommand == b"FLUSH":
            if [option.upper() for option in args[2:]] not in ([], [b"SYNC"], [b"ASYNC"]):
                raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            self.cache = ScriptCache()
        elif subcommand == b"HELP" and count == 2:
            reply = help_reply("SCRIPT", HELP)
        else:
            raise unknown_subcommand("script", args, ("LOAD", "EXISTS", "KILL", "HELP"))
        self._gateway.reply(client, reply)

    def _kill(self, client: Client) -> None:
        def on_done(is_killed: bool) -> None:
            not_busy = CommandError("NOTBUSY No scripts in execution right now.")
            self._gateway.finish_command(client, OK if is_killed else not_busy)

        client.busy = True
        self._gateway.store.kill_script(on_done)

    def _load(self, client: Client, text: bytes) -> None:
        """Add a script to the cache, and reply once this replica's Lua process has compiled it."""
        store, digest = self._gateway.store, script_digest(text)
        if digest in SCRIPTS:
            if store.lua.has_lupa:
                self.cache.add(text)  # for calls that the known function does not cover
            self._gateway.reply(client, digest.encode())
            return
        self._add_to_cache(text)

        def on_done(reply: bytes) -> None:
            if reply.startswith(COMPILE_ERROR):
                self.cache.discard(digest)
            self._gateway.finish_command(client, EncodedReply(reply))

        client.busy = True
        call = LuaCall("script", digest.encode(), text, client.stream.resp3, ())
        store.forwarder.wake(_Compilation(store.lua, call, on_done))

    def _add_to_cache(self, text: bytes) -> None:
        self._gateway.store.lua.require_lupa()
        self.cache.add(text)


def _check_key_count(args: Args) -> None:
    count = parse_integer(args[2])
    if count > len(args) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
