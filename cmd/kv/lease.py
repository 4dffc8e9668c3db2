"""The `engine kv lease` command, which manages leases. A key expires together with its lease."""

from __future__ import annotations

import sys
from argparse import Namespace
from contextlib import suppress
from typing import TYPE_CHECKING

from engine.errors import EngineError, UsageError
from engine.terminal import print_lines, print_notice
from engine_cmd.flags import kv_parser, print_json, print_result
from engine_cmd.kv.client_flags import connect, count_keys, parse_flags

if TYPE_CHECKING:
    from engine.kv.client.operations import LeaseInfo
    from engine.kv.client.store import Store

HELP = """\
Manage leases; keys that were written with a lease are deleted when it ends.
  grant SECONDS   grant a lease and print its id
  list            print all leases
  show ID         print the remaining time and the number of keys
  keep-alive ID   renew it until interrupted (or once, with --once); exit code 3 if it has ended
  revoke ID       end it and delete its keys
"""


def lease(argv: list[str]) -> int:
    """grant, list, renew and revoke leases"""
    parser = kv_parser("lease", HELP)
    with_argument = ("grant", "show", "keep-alive", "revoke")
    parser.add_argument("what", choices=("list", *with_argument))
    # It cannot be optional: argparse would not find it in `lease show --json ID`.
    if "list" not in argv or {*with_argument} & {*argv}:
        help_text = "the ttl for grant; the id of a lease for show, keep-alive and revoke"
        parser.add_argument("argument", metavar="SECONDS|ID", help=help_text)
    parser.flag("--once", "with keep-alive: renew it once, and print the remaining seconds")
    flags = parse_flags(parser, argv)
    if flags.once and flags.what != "keep-alive":
        parser.error("--once is only valid with keep-alive")
    with connect(flags) as store:
        if flags.what == "grant":
            _grant(flags, store)
        elif flags.what == "list":
            _list(flags, store)
        elif flags.what == "keep-alive" and not flags.once:
            _keep_alive(flags, store, _lease_id(flags.argument))
        else:
            _run_once(flags, store, _lease_id(flags.argument))
    return 0


def _lease_id(text: str) -> int:
    from engine.kv.commands import INTEGER_MAX

    if not text.isdecimal() or len(text) > len(str(INTEGER_MAX)) or int(text) > INTEGER_MAX:
        raise UsageError(f"{text!a} is not a lease id.")
    return int(text)


def _grant(flags: Namespace, store: Store) -> None:
    try:
        ttl = float(flags.argument)
    except ValueError:
        raise UsageError(f"{flags.argument!a} is not a number of seconds.") from None
    granted = store.lease(ttl)
    print_result(flags, {"lease": granted.id, "ttl": granted.ttl}, str(granted.id))


def _list(flags: Namespace, store: Store) -> None:
    if flags.json:
        print_json({"leases": [_lease_json(found) for found in store.leases()], "error": None})
    else:
        for found in store.leases():
            times = f"{found.remaining:.12g} of {found.ttl:.12g} s"
            print_lines(f"{found.id}\t{times}, {count_keys(found.keys)}")


def _run_once(flags: Namespace, store: Store, number: int) -> None:
    """Show, renew or revoke a lease."""
    from engine.kv.client import operations

    if flags.what == "show":
        found = operations.LeaseInfo(number, *store.run(operations.lease_time_to_live(number)))
        # Scripts parse this line, so it has "keys" for every number.
        line = f"{found.remaining:g} of {found.ttl:g} s, {found.keys} keys"
        print_result(flags, _lease_json(found), line)
    elif flags.once:
        _print_renewal(flags, number, store.run(operations.lease_keep_alive(number)))
    else:
        store.run(operations.lease_revoke(number))
        print_result(flags, {"lease": number})


def _keep_alive(flags: Namespace, store: Store, number: int) -> None:
    """Renew a lease until it ends or a signal arrives. Print the first renewal, and afterwards only
    a notice when renewals begin to fail or succeed again."""
    from engine.kv.locks.lease_renewal import renewals
    from engine.kv.locks.signals import SignalQueue

    was_failing = False
    with SignalQueue() as signals:
        for attempt, outcome in enumerate(renewals(store, number, signals)):
            fails = isinstance(outcome, EngineError)
            if not attempt and not isinstance(outcome, EngineError):
                _print_renewal(flags, number, outcome)
            elif fails != was_failing:
                state = f"was not renewed, retrying: {outcome}" if fails else "is renewed again"
                with suppress(OSError):  # a full disk or a closed stderr must not end the lease
                    print_notice(f"lease {number} {state}")
            was_failing = fails


def _print_renewal(flags: Namespace, number: int, remaining: float) -> None:
    print_result(flags, {"lease": number, "remaining": remaining}, f"{remaining:g}")
    sys.stdout.flush()


def _lease_json(found: LeaseInfo) -> dict[str, object]:
    return {"lease": found.id, "ttl": found.ttl, "remaining": found.remaining, "keys": found.keys}


VERBS = (lease,)
