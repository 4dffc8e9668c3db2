"""A Lua 5.1 interpreter for scripts: Python's side of `sandbox.lua`, which has their globals.

Only the Lua process imports this module.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import Any

from lupa import lua51

from engine.redis.commands.command_table import COMMANDS, find_command
from engine.redis.commands.scripts import script_digest
from engine.redis.commands.transaction import check_script_keys
from engine.redis.commands.txn_view import KEEP_TTL, TxnView
from engine.redis.lua.jobs import Deferred, LuaCall
from engine.redis.replies import (
    CommandError,
    EncodedReply,
    Reply,
    SimpleString,
    check_limit,
    reply_size,
)
from engine.runtime.stderr_log import log_info

MEMORY_MAX = 64 << 20
"""Limit of Lua's memory, including garbage that is not collected yet."""
GARBAGE_MAX = 8 << 20
"""Memory in use after which the interpreter is replaced before the next script."""
REPLY_BYTES_MAX = 8 << 20
REPLY_DEPTH_MAX = 100
UNDECLARED_KEY_BYTES_MAX = 4096
LOG_LINES_MAX, LOG_LINE_BYTES_MAX = 10, 1000
"""Limits of `redis.log` in one run of a script."""
SHEBANG_FLAGS = {
    b"no-writes",
    b"allow-oom",
    b"allow-stale",
    b"no-cluster",
    b"allow-cross-slot-keys",
}

OUT_OF_MEMORY = "ERR the script needs more than 64 MiB of memory; nothing was executed"
ABORT_REASONS = {
    b"memory": OUT_OF_MEMORY,
    b"size": "ERR the script's reply is longer than 8 MiB; nothing was executed",
    b"depth": f"ERR the script's reply has over {REPLY_DEPTH_MAX} levels; nothing was executed",
}


class ScriptAbortedError(Exception):
    """The transaction of a script must have no effect; `result` replaces its replies."""

    def __init__(self, result: Deferred | CommandError) -> None:
        self.result = result


class ScriptView(TxnView):
    """A view that defers a transaction which needs more than its batch has read."""

    keys: frozenset[bytes] = frozenset()
    """Keys of the transaction that is running."""

    def require(self, keys: Sequence[bytes]) -> None:
        """Raise ScriptAbortedError unless the transaction has these keys."""
        missing = set(keys) - self.keys
        if not missing:
            return
        try:
            check_script_keys(len(missing))
            size = max(map(len, missing))
            check_limit(
                "a key that is not in KEYS may have", size, UNDECLARED_KEY_BYTES_MAX, "bytes"
            )
        except CommandError as error:
            raise ScriptAbortedError(error) from None
        raise ScriptAbortedError(Deferred(list(missing)))

    def ttl(self, key: bytes) -> int | None:
        remaining = super().ttl(key)
        write = self.write_set.get(key)
        keeps_ttl = write is None or write.ttl == KEEP_TTL
        if remaining is None and keeps_ttl and self.read_values[key].lease:
            raise ScriptAbortedError(Deferred(uses_ttl=True))
        return remaining


class Sandbox:
    """Compiles scripts and runs them, one at a time."""

    _view: ScriptView

    def __init__(self) -> None:
        self._sources = [_read_source(name) for name in ("sandbox", "cjson", "bit")]
        self._read_only = False
        self._log_lines_left = 0
        self._interruption: Exception | None = None
        self._start_interpreter()

    def _start_interpreter(self) -> None:
        self._runtime = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_refuse_attribute,
            unpack_returned_tuples=True,
            max_memory=MEMORY_MAX,
        )
        sandbox, *libraries = self._sources
        self._compile, self._run = self._runtime.execute(
            sandbox,
            self._on_request,
            self._limit_memory,
            REPLY_BYTES_MAX,
            REPLY_DEPTH_MAX,
            *libraries,
        )
        self._compiled: dict[str, tuple[Any, set[bytes] | None]] = {}

    def run(self, call: LuaCall, view: TxnView, args: Sequence[bytes]) -> Reply:
        """Return the reply to EVAL, one of its variants, or SCRIPT LOAD.

        Raises CommandError if the script is invalid, and ScriptAbortedError.
        """
        assert isinstance(view, ScriptView)
        if self._runtime.get_memory_used() > GARBAGE_MAX:
            self._start_interpreter()
        try:
            function, flags = self._compiled.get(call.digest) or self._compile_script(call)
            if call.name == "script":
                return call.digest.encode()
            self._view, self._read_only = view, _is_read_only(call.name, flags)
            self._log_lines_left, writes_before = LOG_LINES_MAX, dict(view.write_set)
            reply = self._call(function, call, args, trace=False)
            if reply is None:
                view.write_set, self._log_lines_left = writes_before, 0
                reply = self._call(function, call, args, trace=True)
            return reply
        except lua51.LuaMemoryError:
            raise ScriptAbortedError(CommandError(OUT_OF_MEMORY)) from None

    def _compile_script(self, call: LuaCall) -> tuple[Any, set[bytes] | None]:
        flags, text = _split_shebang(call.text)
        function, error = self._compile(text)
        if function is None:
            raise CommandError(f"ERR Error compiling script (new function): {_decode(error)}")
        self._compiled[call.digest] = function, flags
        return function, flags

    def _call(
        self, function: Any, call: LuaCall, args: Sequence[bytes], *, trace: bool
    ) -> EncodedReply | None:
        """Run a script once. Returns None if it has failed in a tail call, whose line is known
        only with `trace`."""
        table, keys_end = self._runtime.table_from, 3 + call.key_count
        keys, argv = table(args[3:keys_end]), table(args[keys_end:])
        self._interruption = None
        reply, reason = self._run(
            function, call.digest.encode(), keys, argv, call.resp3, call.seed, trace
        )
        if self._interruption is not None:
            raise self._interruption
        if reason in ABORT_REASONS:
            raise ScriptAbortedError(CommandError(ABORT_REASONS[reason]))
        return None if reply is None else EncodedReply(reply)

    # --- requests of the running script -----------------------------------------------------------

    def _on_request(self, kind: bytes, *words: bytes) -> tuple[bytes | None, object]:
        """Return the type and the value of the response. The type None ends the script.

        lupa hangs if Lua's memory runs out while it converts the response. So there is no limit
        until Lua calls `_limit_memory`.
        """
        self._runtime.set_max_memory(0)
        try:
            if kind == b"call":
                return self._to_lua(self._run_command(words))
            if kind == b"sha1hex":
                return b"value", script_digest(words[0]).encode()
            if self._log_lines_left:
                self._log_lines_left -= 1
                log_info(f"script log: {_decode(words[0][:LOG_LINE_BYTES_MAX])!r}")
            return b"value", None
        except CommandError as error:
            return b"err", str(error).encode("utf-8", "surrogateescape")
        except Exception as error:  # raised by `_call`, so that no Python object reaches Lua
            self._interruption = error
            return None, None

    def _limit_memory(self) -> None:
        self._runtime.set_max_memory(MEMORY_MAX)

    def _run_command(self, args: Sequence[bytes]) -> Reply:
        command = COMMANDS.get(args[0].decode("latin-1").lower())
        if command is None:
            raise CommandError("ERR Unknown Redis command called from script")
        count, arity = len(args), command.arity
        if count < abs(arity) or 0 < arity < count:
            raise CommandError("ERR Wrong number of args calling Redis command from script")
        if command.run is None:
            return _run_without_keys(command.name, args)
        if self._read_only and "readonly" not in command.flags:
            raise CommandError("ERR Write commands are not allowed from read-only scripts.")
        self._view.require(find_command(args).keys(args))
        return command.run(self._view, args)

    def _to_lua(self, reply: Reply) -> tuple[bytes, object]:
        if reply_size(reply) > MEMORY_MAX:
            raise ScriptAbortedError(CommandError(OUT_OF_MEMORY))
        if type(reply) is SimpleString:
            return b"ok", reply.encode()
        if type(reply) is list:
            items = [False if item is None else item for item in reply]
            return b"array", self._runtime.table_from(items)
        return b"value", reply


def _run_without_keys(name: str, args: Sequence[bytes]) -> Reply:
    if name == "time":
        return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]
    if name in ("ping", "echo") and len(args) <= 2:
        return args[1] if len(args) == 2 else SimpleString("PONG")
    if name == "select" and args[1] == b"0":
        return SimpleString("OK")
    raise CommandError("ERR This Redis command is not allowed from script")


def _split_shebang(text: bytes) -> tuple[set[bytes] | None, bytes]:
    """Return the flags in a first line such as `#!lua flags=no-writes`, or None without such a
    line, and the code. Raises CommandError."""
    if not text.startswith(b"#!"):
        return None, text
    line, newline, code = text.partition(b"\n")
    if not newline:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {_decode(engine)}")
    flags: set[bytes] = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {_decode(option)}")
        flags.update(filter(None, option.removeprefix(b"flags=").split(b",")))
    if unknown := flags - SHEBANG_FLAGS:
        raise CommandError(f"ERR Unexpected flag in script shebang: {_decode(min(unknown))}")
    return flags, newline + code


def _is_read_only(name: str, flags: set[bytes] | None) -> bool:
    """Return whether a script may not write. Raises CommandError if command and flags disagree."""
    if flags is None:
        return name.endswith("_ro")
    if name.endswith("_ro") and b"no-writes" not in flags:
        raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
    return b"no-writes" in flags


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "surrogateescape")


def _read_source(name: str) -> bytes:
    with open(os.path.join(os.path.dirname(__file__), f"{name}.lua"), "rb") as file:
        return file.read()


def _refuse_attribute(owner: object, name: object, is_setting: bool) -> None:
    raise AttributeError("scripts have no access to Python objects")
