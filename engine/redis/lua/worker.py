"""The child process that runs Lua scripts: `python -m engine.redis.lua.worker PARENT PROGRESS`.

It receives jobs on the socket that is its stdin, and applies their transactions to the values in
the job. It has no access to the store, so it can be killed at any moment without an effect. The
kernel does so when a transaction exceeds its CPU time: some functions of Lua's library, such as
`string.find`, cannot be interrupted otherwise.
"""

from __future__ import annotations

import mmap
import resource
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

from engine.bounded_input import over_limit
from engine.redis.commands.command_table import CommandFunction, find_command
from engine.redis.commands.scripts import find_known_script
from engine.redis.commands.transaction import run_commands
from engine.redis.lua.jobs import (
    CPU_SECONDS_MAX,
    LENGTH,
    NOT_RUNNING,
    PROGRESS,
    Deferred,
    JobResult,
    JobTransaction,
    LuaCall,
    LuaJob,
    pack_result,
    unpack_job,
)
from engine.redis.lua.sandbox import OUT_OF_MEMORY, Sandbox, ScriptAbortedError, ScriptView
from engine.redis.replies import REPLY_BYTES_MAX, REPLY_TOO_LONG, CommandError, Reply, reply_size
from engine.runtime.child_setup import become_child

ADDRESS_SPACE_MAX = 1 << 30
"""Limit of the whole process, which also holds the values that scripts read and write."""
WRITE_BYTES_MAX = 4 << 20
"""Maximum bytes of the values that a job writes: a longer frame would block other commands.
The store has a lower limit of its own."""
TOO_MUCH_WRITTEN = "ERR the script writes more than the store allows ({}); nothing was executed"
SLICE_SECONDS = 0.05
SLICE_REPLY_BYTES = 8 << 20
"""CPU time and bytes of replies after which the other transactions of a job are deferred, so that
other jobs get their turn."""


def run_job(sandbox: Sandbox, job: LuaJob, on_start: Callable[[int], None]) -> JobResult:
    """Apply the transactions of a job in order; `on_start` receives the index of each."""
    view = ScriptView(job.read_values, job.now)
    results: list[Reply | Deferred] = []
    deferred_keys: set[bytes] = set()
    slice_end, reply_bytes = time.process_time() + SLICE_SECONDS, 0
    for index, transaction in enumerate(job.transactions):
        slice_used = reply_bytes > SLICE_REPLY_BYTES or time.process_time() > slice_end
        # A deferred script finds the same values, and so needs the same keys, when it runs again.
        if (index and slice_used) or not deferred_keys.isdisjoint(transaction.keys):
            result: Reply | Deferred = Deferred()
        else:
            on_start(index)
            result = _run_transaction(sandbox, transaction, view)
        if type(result) is Deferred:
            deferred_keys |= transaction.keys
        reply_bytes += reply_size(result)
        results.append(result)
    return JobResult(results, view.write_set, view.read_set)


def _run_transaction(
    sandbox: Sandbox, transaction: JobTransaction, view: ScriptView
) -> Reply | Deferred:
    """Return the result of a transaction, and undo its writes unless it is complete."""
    writes_before, view.keys = dict(view.write_set), transaction.keys
    commands = [(_function(sandbox, call, args), args) for call, args in transaction.commands]
    try:
        replies = run_commands(commands, transaction.watched, view)
        if reply_size(replies) > REPLY_BYTES_MAX:
            raise ScriptAbortedError(CommandError(REPLY_TOO_LONG))
        size = sum([len(write.value or b"") for write in view.write_set.values()])
        if size > WRITE_BYTES_MAX:
            error = CommandError(TOO_MUCH_WRITTEN.format(over_limit("it", size, WRITE_BYTES_MAX)))
            raise ScriptAbortedError(Deferred() if writes_before else error)
        return replies
    except ScriptAbortedError as aborted:
        result = aborted.result
    except MemoryError:
        result = CommandError(OUT_OF_MEMORY)
    view.write_set = writes_before
    return result


def _function(sandbox: Sandbox, call: LuaCall | None, args: Sequence[bytes]) -> CommandFunction:
    if call is not None:
        return partial(sandbox.run, call)
    if args[0].lower() in (b"eval", b"evalsha"):
        known = find_known_script(args)
        assert known is not None
        return partial(known[1].call, known[0])
    run = find_command(args).run
    assert run is not None
    return run


def _restrict_process() -> None:
    """Limit memory, and forbid core dumps and new files, sockets and processes."""
    for limit, value in (
        (resource.RLIMIT_AS, ADDRESS_SPACE_MAX),
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_NOFILE, 0),
        (resource.RLIMIT_NPROC, 0),
    ):
        current, _ = resource.getrlimit(limit)
        lowest = value if current == resource.RLIM_INFINITY else min(value, current)
        resource.setrlimit(limit, (lowest, lowest))


def main(parent: int, progress_fd: int) -> None:
    """Run jobs until the gateway closes the socket."""
    become_child("engine lua", parent, None)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    progress = mmap.mmap(progress_fd, PROGRESS.size)
    connection = socket.socket(fileno=0)
    reader, sandbox = connection.makefile("rb"), Sandbox()
    _restrict_process()

    def on_start(index: int) -> None:
        PROGRESS.pack_into(progress, 0, index)
        signal.setitimer(signal.ITIMER_PROF, 0 if index == NOT_RUNNING else CPU_SECONDS_MAX)

    while head := reader.read(LENGTH.size):
        result = run_job(sandbox, unpack_job(reader.read(*LENGTH.unpack(head))), on_start)
        on_start(NOT_RUNNING)
        message = pack_result(result)
        connection.sendall(LENGTH.pack(len(message)) + message)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
