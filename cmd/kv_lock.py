"""`engine kv lock`: run a command while a lock is held."""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import (
    kv_parser,
    print_json,
)
from engine_cmd.kv_client import (
    connect,
    parse_flags,
)

if TYPE_CHECKING:
    pass


def lock(argv: list[str]) -> int:
    """hold a lock while a command runs"""
    parser = kv_parser(
        "lock",
        "Wait for a lock, run a command while it is held, and release it. The command has the "
        "fencing token in ENGINE_LOCK_TOKEN and gets the signals that are sent to this process. If "
        "the lease cannot be renewed, the command and all that it has started get SIGTERM, and "
        "SIGKILL before the lease ends. Without a command, hold the lock until stdin ends.",
    )
    help_text = "ttl of the lease in seconds (default: 10)"
    parser.option("--ttl", "S", help_text, type=float, default=10.0)
    parser.option("--wait", "S", "timeout in seconds (default: none)", type=float)
    end = argv.index("--") if "--" in argv else len(argv)
    own_flags, command = argv[:end], argv[end + 1 :]
    parser.add_argument("name", metavar="NAME")
    parser.epilog = "usage: engine kv lock NAME [flags] [-- COMMAND …]"
    flags = parse_flags(parser, own_flags)
    from engine.locks.fenced import FencedLock
    from engine.locks.locked_command import LockHolder

    if flags.ttl <= 0:
        raise UsageError("The ttl of a lease is a positive number of seconds.")
    with LockHolder(command) as holder, connect(flags) as store:
        lock = FencedLock(store, flags.name, ttl=flags.ttl)
        try:
            token = lock.acquire(flags.wait)
            if flags.json:
                print_json({"lock": flags.name, "token": token})
            elif not command:
                print(token, flush=True)
            return holder.run_locked(lock)
        except (KeyboardInterrupt, OSError):
            lock.abandon()
            raise


VERBS = (lock,)
