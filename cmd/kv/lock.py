"""`engine kv lock`: run a command while a lock is held, or show its holder."""

from __future__ import annotations

import os
from argparse import ArgumentTypeError, Namespace

from engine.errors import NotFoundError, UsageError
from engine.terminal import data_writer, print_lines
from engine_cmd.flags import kv_parser, print_json
from engine_cmd.kv.client_flags import connect, parse_flags
from engine_cmd.kv.values import text_bytes


def lock(argv: list[str]) -> int:
    """hold a lock while a command runs, or show its holder"""
    parser = kv_parser(
        "lock",
        "Wait for a lock, run a command while it is held, and release it. The command finds the "
        "fencing token in ENGINE_LOCK_TOKEN, and signals to this process are passed on to it. If "
        "the lock's lease cannot be renewed, the command and its child processes get SIGTERM, and "
        "then SIGKILL before the lease ends. They also end if this process is killed. Processes "
        "that outlive the command are ended before the lock is released, unless they have left "
        "its session. Without a command, hold the lock until stdin ends.",
    )
    help_text = (
        "ttl of the lock's lease: seconds for which a dead holder blocks others (default: 10)"
    )
    parser.option("--ttl", "S", help_text, type=float, default=10.0)
    help_text = "give up waiting for the lock after this many seconds, or never (default)"
    parser.option("--wait", "S", help_text, type=_wait_seconds)
    parser.option("--value", "TEXT", "description of this holder (default: host, pid and user)")
    parser.flag("--holder", "only print the holder's value; exit code 3 if the lock is free")
    end = argv.index("--") if "--" in argv else len(argv)
    own_flags, command = argv[:end], argv[end + 1 :]
    parser.add_argument("name", metavar="NAME")
    parser.epilog = "usage: engine kv lock NAME [flags] [-- COMMAND …]"
    flags = parse_flags(parser, own_flags)
    if text_bytes(flags.name).decode(errors="replace") != flags.name:
        raise UsageError(f"The name of a lock must be UTF-8 text, which {flags.name!a} is not.")
    if not flags.holder:
        return _hold(flags, command)
    if command or flags.value is not None or flags.wait is not None:
        raise UsageError("--holder does not take the lock: leave out --value, --wait and commands.")
    _print_holder(flags)
    return 0


def _wait_seconds(text: str) -> float:
    """Parse `--wait`, which unlike `--timeout` may be 0."""
    try:
        return float("inf" if text == "never" else text)
    except ValueError:
        raise ArgumentTypeError(f"{text!r} is not a number of seconds, nor never") from None


def _hold(flags: Namespace, command: list[str]) -> int:
    from engine.kv.locks.fenced import FencedLock
    from engine.kv.locks.locked_command import LockHolder

    if flags.ttl <= 0:
        raise UsageError("The ttl of a lease is a positive number of seconds.")
    value = text_bytes(_this_process() if flags.value is None else flags.value)
    with LockHolder(command) as holder, connect(flags) as store:
        lock = FencedLock(store, flags.name, ttl=flags.ttl, value=value)
        try:
            token = lock.acquire(flags.wait)
            if flags.json:
                print_json({"lock": flags.name, "token": token})
            elif not command:
                print_lines(str(token), flush=True)
            return holder.run_locked(lock)
        except KeyboardInterrupt, OSError:
            lock.abandon()
            raise


def _this_process() -> str:
    import pwd

    try:
        user = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # common in containers
        user = str(os.geteuid())
    return f"host={os.uname().nodename} pid={os.getpid()} user={user}"


def _print_holder(flags: Namespace) -> None:
    from engine.kv.client.json_bytes import bytes_to_json
    from engine.kv.locks.fenced import FencedLock

    with connect(flags) as store:
        found = FencedLock(store, flags.name).holder()
    if found is None:
        raise NotFoundError(f"The lock {flags.name} is free.")
    if flags.json:
        holder = {"token": found.created, "value": bytes_to_json(found.value), "lease": found.lease}
        print_json({"lock": flags.name, **holder, "error": None})
    else:
        data_writer()(found.value + b"\n")


VERBS = (lock,)
