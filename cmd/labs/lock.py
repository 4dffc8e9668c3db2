"""`engine lock`: a lock service on two servers, and its clients."""

from __future__ import annotations

from engine.errors import UsageError
from engine_cmd.flags import (
    CommandGroup,
    connection_options,
    ensure_token_file,
    parse_client_flags,
    print_result,
    require_cluster,
    serve_flags,
)

EXAMPLES = """\
examples:
  engine lock serve --backup --listen ipc:///run/me/backup
  engine lock serve --primary --listen ipc:///run/me/primary \\
    --peer ipc:///run/me/backup
  export ENGINE_CLUSTER=ipc:///run/me/primary,ipc:///run/me/backup
  engine lock acquire printer && print && engine lock release printer

acquire does not wait: it exits with 3 if the lock is already held. release exits with 3 if the lock
is already free.
"""
UNCHANGED = 3


def serve(argv: list[str]) -> int:
    """run a lock server as primary or as backup; its state is in memory"""
    parser = LOCK.parser("serve", "Run a lock server as primary or as backup, until it is stopped.")
    role = parser.add_mutually_exclusive_group(required=True)
    for name in ("primary", "backup"):
        help_text = f"serve as the {name}"
        role.add_argument(
            f"--{name}", action="store_const", const=name, dest="role", help=help_text
        )
    parser.option("--peer", "ENDPOINT", "with --primary: the address of the backup", default="")
    serve_flags(parser)
    flags = parser.parse_args(argv)
    if flags.peer and flags.role == "backup":
        raise UsageError("--peer is only valid on the primary; the primary connects to the backup.")
    from engine.labs.locks.process import serve as serve_locks

    serve_locks(
        flags.role,
        flags.listen,
        flags.peer,
        token=ensure_token_file(flags.listen, flags.token),
        via=dict(flags.via),
        as_json=flags.json,
    )
    return 0


def acquire(argv: list[str]) -> int:
    """take a lock if it is free"""
    return _change("acquire", "Take a lock: exit code 0 if it was free, 3 if it is held.", argv)


def release(argv: list[str]) -> int:
    """free a lock, even one that another client took"""
    description = "Free a lock, even another client's: exit code 0 if it was held, 3 if not."
    return _change("release", description, argv)


def _change(verb: str, description: str, argv: list[str]) -> int:
    parser = LOCK.parser(verb, description)
    parser.positional("name", "NAME", "name of the lock")
    flags = parse_client_flags(parser, argv, "addresses of the two servers, as PRIMARY,BACKUP")
    from engine.labs.locks.client import Locks

    servers = require_cluster(flags.cluster, "PRIMARY,BACKUP").split(",")
    with Locks(servers, **connection_options(flags)) as locks:
        changed = locks.acquire(flags.name) if verb == "acquire" else locks.release(flags.name)
    if verb == "acquire":
        outcome = "acquired" if changed else "held already"
    else:
        outcome = "released" if changed else "free already"
    result = {"name": flags.name, verb + "d": changed}
    print_result(flags, result, f"{flags.name}: {outcome}")
    return 0 if changed else UNCHANGED


LOCK = CommandGroup("lock", EXAMPLES, (serve, acquire, release))
main = LOCK.main
