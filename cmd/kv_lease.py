"""`engine kv lease`: leases, with which keys expire."""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import (
    kv_parser,
    print_result,
)
from engine_cmd.kv_client import (
    connect,
    parse_flags,
)

if TYPE_CHECKING:
    pass


def lease(argv: list[str]) -> int:
    """grant, renew, show and revoke leases"""
    parser = kv_parser(
        "lease", "Manage leases; keys that were written with a lease are deleted when it ends."
    )
    parser.add_argument("what", choices=("grant", "alive", "show", "revoke"))
    parser.add_argument("argument", metavar="SECONDS|ID")
    flags = parse_flags(parser, argv)
    from engine.kv.client import operations

    with connect(flags) as store:
        if flags.what == "grant":
            try:
                ttl = float(flags.argument)
            except ValueError:
                raise UsageError(f"{flags.argument!a} is not a number of seconds.") from None
            lease_ = store.lease(ttl)
            print_result(flags, {"lease": lease_.id, "ttl": lease_.ttl}, str(lease_.id))
            return 0
        if not flags.argument.isdecimal():
            raise UsageError(f"{flags.argument!a} is not a lease id.")
        number = int(flags.argument)
        result, line = {"lease": number}, ""
        if flags.what == "alive":
            remaining = store.run(operations.lease_keep_alive(number))
            result["remaining"], line = remaining, f"{remaining:g}"
        elif flags.what == "show":
            ttl, remaining, keys = store.run(operations.lease_time_to_live(number))
            result |= {"ttl": ttl, "remaining": remaining, "keys": keys}
            line = f"{remaining:g} of {ttl:g} s, {keys} keys"
        else:
            store.run(operations.lease_revoke(number))
    print_result(flags, result, line)
    return 0


VERBS = (lease,)
