"""Sandboxed Lua 5.1 interpreter for Redis scripts. This is the Python side; `sandbox.lua` defines
the globals that scripts can use.

Only the Lua process imports this module.
"""

from __future__ import annotations

import hashlib
import os
import random
from collections.abc import Callable
from typing import Any

from lupa import lua51

from engine.redis.lua.protocol import CALL, UNDO, LuaCall
from engine.redis.replies import ENCODED_OK, CommandError, encode_reply
from engine.runtime.stderr_log import log_info

MEMORY_MAX = 64 << 20
"""Limit of Lua's memory, including garbage that is not collected yet."""
GARBAGE_MAX = 8 << 20
"""If the Lua interpreter uses more memory than this between two scripts, it is replaced by a new
one."""
REPLY_BYTES_MAX = 8 << 20
REPLY_DEPTH_MAX = 100
LOG_LINES_MAX, LOG_LINE_BYTES_MAX = 10, 1000
"""Limits of `redis.log` in one run of a script."""
ASSUMED_MAX, ASSUMED_BYTES_MAX = 16, 4096
"""A script does not wait for a command such as SET, but assumes the reply OK. It queues at most
`ASSUMED_MAX` such commands between round trips to the replica, each of at most `ASSUMED_BYTES_MAX`
bytes."""
ALWAYS_OK = {b"hmset", b"ltrim", b"mset", b"psetex", b"setex"}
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
    """Aborts a script: all changes of its transaction are undone, and this error is the reply."""


class Sandbox:
    """Compiles scripts and runs them, one at a time. `ask` sends a message of `protocol` to the
    replica, and returns the response."""

    def __init__(self, ask: Callable[[tuple[object, ...]], bytes]) -> None:
        self._ask = ask
        self._sources = [_read_source(name) for name in ("sandbox", "cjson", "bit", "cmsgpack")]
        self.assumed: list[tuple[bytes, ...]] = []
        """Commands for which the script has assumed the reply OK without waiting. They are sent to
        the replica with the next message."""
        self._read_only = self._may_assume = False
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
        self._compiled: dict[bytes, tuple[Any, set[bytes] | None, bool]] = {}

    def forget_scripts(self) -> None:
        """Drop the compiled scripts."""
        self._compiled.clear()

    def run(self, call: LuaCall, may_assume: bool) -> bytes:
        """Compile a script if necessary, run it, and return the encoded reply. For SCRIPT LOAD,
        only compile it. With `may_assume`, the script need not wait for the replies to commands
        such as SET.

        Raises CommandError if the script is invalid, and ScriptAbortedError if it is aborted.
        Exceptions of the callback `ask` propagate.
        """
        if self._runtime.get_memory_used() > GARBAGE_MAX:
            self._start_interpreter()
        try:
            function, flags, logs = self._compiled.get(call.digest) or self._compile_script(call)
            if call.name == "script":
                return encode_reply(call.digest, call.resp3)
            self._read_only, self._log_lines_left = _is_read_only(call.name, flags), LOG_LINES_MAX
            # A script that logs must not be run twice, since its log lines cannot be undone.
            self._may_assume = may_assume and not self._read_only and not logs
            seed = random.getrandbits(31)
            reply = self._call(function, call, seed, trace=False)
            if reply is None:
                self._ask((UNDO,))
                self._log_lines_left = 0
                reply = self._call(function, call, seed, trace=True)
            return reply or b""
        except lua51.LuaMemoryError:
            raise ScriptAbortedError(OUT_OF_MEMORY) from None

    def _compile_script(self, call: LuaCall) -> tuple[Any, set[bytes] | None, bool]:
        flags, text = _split_shebang(call.text)
        function, error = self._compile(text)
        if function is None:
            raise CommandError(f"ERR Error compiling script (new function): {_decode(error)}")
        compiled = self._compiled[call.digest] = function, flags, b"redis.log" in text
        return compiled

    def _call(self, function: Any, call: LuaCall, seed: int, *, trace: bool) -> bytes | None:
        """Run a script once and return its encoded reply. Return None if it has failed in a tail
        call: the error's line number is then unknown, and the script must be run again with
        `trace`."""
        table, keys_end = self._runtime.table_from, 1 + int(call.words[0])
        keys, argv = table(call.words[1:keys_end]), table(call.words[keys_end:])
        self._interruption = None
        reply: bytes | None
        reply, reason = self._run(function, call.digest, keys, argv, call.resp3, seed, trace)
        if self._interruption is not None:
            raise self._interruption
        if reason in ABORT_REASONS:
            raise ScriptAbortedError(ABORT_REASONS[reason])
        return reply

    # --- requests of the running script -----------------------------------------------------------

    def _on_request(
        self, kind: bytes, first: Any, *words: Any
    ) -> bytes | tuple[bytes, bool] | None:
        """Handle a request from the running script, such as `redis.call`, and return the response.
        Returning None aborts the script.

        lupa hangs if Lua runs out of memory while it converts the response. When that could happen,
        the memory limit is lifted, and a second return value tells Lua to restore it by calling
        `_limit_memory`.
        """
        try:
            if kind != b"call":
                response = self._respond(kind, first, words)
            elif self._may_assume and len(self.assumed) < ASSUMED_MAX and _replies_ok(words):
                self.assumed.append(words)
                response = ENCODED_OK
            else:
                response = self._ask((CALL, words, first == 3, self._read_only))
        except Exception as error:  # `_call` raises it later, so that no Python object reaches Lua
            self._interruption = error
            return None
        if self._runtime.get_memory_used() + len(response) < MEMORY_MAX // 2:
            return response
        self._runtime.set_max_memory(0)
        return response, True

    def _respond(self, kind: bytes, first: Any, words: tuple[Any, ...]) -> bytes:
        if kind == b"long call":
            return self._ask((CALL, list(words[0].values()), first == 3, self._read_only))
        if kind == b"sha1hex":
            return hashlib.sha1(first, usedforsecurity=False).hexdigest().encode()
        if self._log_lines_left:
            self._log_lines_left -= 1
            log_info(f"script log: {_decode(first[:LOG_LINE_BYTES_MAX])!r}")
        return b""

    def _limit_memory(self) -> None:
        self._runtime.set_max_memory(MEMORY_MAX)


def _replies_ok(words: tuple[bytes, ...]) -> bool:
    """Return whether a script may assume that a command replies OK, instead of waiting for the
    reply. The command must be short, and one that very rarely replies anything else, such as a
    plain SET."""
    name = words[0].lower()
    is_plain_set = name == b"set" and len(words) in (3, 5)  # with an expiry, but without NX
    return (is_plain_set or name in ALWAYS_OK) and sum(map(len, words)) <= ASSUMED_BYTES_MAX


def _split_shebang(text: bytes) -> tuple[set[bytes] | None, bytes]:
    """Split a first line such as `#!lua flags=no-writes` off a script. Return the set of its flags
    (None if there is no such line), and the Lua code. Raises CommandError."""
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
    """Return whether a script is read-only, because it was called with EVAL_RO or EVALSHA_RO, or
    its `#!lua` line has the flag `no-writes`. Raises CommandError if one of those two commands
    calls a script whose `#!lua` line lacks that flag."""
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
