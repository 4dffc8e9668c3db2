"""EVAL, its variants and SCRIPT: the script cache, and the choice between a script that is known by
its digest (`scripts`) and the Lua process."""

from __future__ import annotations

import random
import time
from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from engine.extras import install_advice
from engine.redis.commands.client_commands import help_reply
from engine.redis.commands.command_table import Command, unknown_subcommand
from engine.redis.commands.scripts import SCRIPTS, find_known_script, script_digest
from engine.redis.commands.strings import parse_integer
from engine.redis.commands.transaction import Transaction, check_script_keys
from engine.redis.lua.jobs import LuaCall
from engine.redis.lua.process import LuaProcess
from engine.redis.replies import CommandError, EncodedReply, Reply, SimpleString

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]

SCRIPT_BYTES_MAX = 256 << 10
CACHE_BYTES_MAX = 16 << 20
CACHE_SCRIPTS_MAX = 10_000

NO_SCRIPT = "NOSCRIPT No matching script. Please use EVAL."
NEEDS_LUA = "ERR this script needs Lua on the hosts of the replicas"
COMPILE_ERROR = "ERR Error compiling script"
HELP = {
    "EXISTS <sha1> [<sha1> ...]": "Return for each digest whether this replica has the script.",
    "FLUSH [ASYNC|SYNC]": "Empty the script cache of this replica.",
    "KILL": "End the script that this replica is running, without an effect.",
    "LOAD <script>": "Add a script to the cache of this replica and return its digest.",
    "HELP": "Print this help.",
}


class ScriptCache:
    """Texts of scripts by digest. The least recently used ones make room for others."""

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


class ScriptCommands:
    """Runs the script commands of a gateway's clients."""

    def __init__(self, gateway: CommandGateway, lua: LuaProcess) -> None:
        self._gateway, self._lua = gateway, lua
        self.cache = ScriptCache()
        self._found_lupa = False

    def resolve(self, client: Client, command: Command, args: Args) -> Command | LuaCall:
        """Return what a command of `EVAL_COMMANDS` runs. Raises CommandError."""
        known = find_known_script(args) if command.name in ("eval", "evalsha") else None
        if known is not None:
            digest, script = known
            return command._replace(run=partial(script.call, digest), uses_ttl=script.uses_ttl)
        key_count = _parse_key_count(args)
        if command.name.startswith("evalsha"):
            digest = args[1].decode("latin-1").lower()
        else:
            digest = self._add_to_cache(args[1])
        text = self.cache.get(digest)
        if text is None:
            raise CommandError(NO_SCRIPT)
        seed = random.getrandbits(31)
        return LuaCall(command.name, digest, text, key_count, client.stream.resp3, seed)

    def evaluate(self, client: Client, command: Command | LuaCall, args: Args) -> None:
        """Run a script that `resolve` has returned. Raises CommandError."""
        on_done = partial(self._on_done, client, command, args)
        transaction = Transaction([(command, args)], None, on_done, time.monotonic_ns())
        check_script_keys(len(transaction.keys))
        part = self._gateway.store.find_part(transaction.keys)
        client.busy = True
        part.batches.add(transaction)

    def _on_done(
        self, client: Client, command: Command | LuaCall, args: Args, result: Reply
    ) -> None:
        reply = result[0] if type(result) is list else result
        if isinstance(command, LuaCall):
            if type(reply) is CommandError and str(reply).startswith(COMPILE_ERROR):
                self.cache.discard(command.digest)
        elif type(result) is not list and _disconnects(args):
            client.close_after_reply = client.discard_input = True
            reply = EncodedReply(b"")
        self._gateway.finish_command(client, reply)

    def script(self, client: Client, args: Args) -> None:
        """Run SCRIPT. Raises CommandError."""
        subcommand, count = args[1].upper(), len(args)
        reply: Reply = SimpleString("OK")
        if subcommand == b"LOAD" and count == 3:
            self._load(client, args)
            return
        if subcommand == b"EXISTS" and count > 2:
            digests = [digest.decode("latin-1").lower() for digest in args[2:]]
            reply = [int(one in SCRIPTS or self.cache.get(one) is not None) for one in digests]
        elif subcommand == b"FLUSH":
            if [option.upper() for option in args[2:]] not in ([], [b"SYNC"], [b"ASYNC"]):
                raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            self.cache = ScriptCache()
        elif subcommand == b"KILL" and count == 2:
            if not self._lua.kill_script():
                raise CommandError("NOTBUSY No scripts in execution right now.")
        elif subcommand == b"HELP" and count == 2:
            reply = help_reply("SCRIPT", HELP)
        else:
            raise unknown_subcommand("script", args, ("LOAD", "EXISTS", "KILL", "HELP"))
        self._gateway.reply(client, reply)

    def _load(self, client: Client, args: Args) -> None:
        """Add a script to the cache, and reply once the Lua process has compiled it."""
        digest = script_digest(args[2])
        if digest not in SCRIPTS:
            call = LuaCall("script", self._add_to_cache(args[2]), args[2], 0, False, 0)
            self.evaluate(client, call, args[:2])
            return
        if self._has_lupa():
            self.cache.add(args[2])  # for calls that the known function does not cover
        self._gateway.reply(client, digest.encode())

    def _add_to_cache(self, text: bytes) -> str:
        if not self._has_lupa():
            raise CommandError(f"{NEEDS_LUA}; {install_advice('lua')}")
        return self.cache.add(text)

    def _has_lupa(self) -> bool:
        """Return whether lupa is installed; it may be installed while the replica runs."""
        if not self._found_lupa:
            from importlib.util import find_spec

            self._found_lupa = find_spec("lupa") is not None
        return self._found_lupa


def _disconnects(args: Args) -> bool:
    known = find_known_script(args)
    return known is not None and known[1].disconnects


def _parse_key_count(args: Args) -> int:
    count = parse_integer(args[2])
    if count > len(args) - 3:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    return count
