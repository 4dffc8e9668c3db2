"""`engine raft member`: change the members of any group, by their IDs and peer endpoints."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine_cmd.flags import (
    CommandGroup,
    connection_options,
    non_negative_int,
    parse_client_flags,
    print_result,
)
from engine_cmd.raft.flags import ADMIN_ENDPOINTS, endpoints, fetch_statuses

if TYPE_CHECKING:
    from engine.replica.client import AdminClient
    from engine.replica.client_messages import Status

EXAMPLES = """\
examples:
  engine raft member add 14=ipc://$PWD/d/peers --cluster a,b,c
  engine raft member replace 11 15=ipc://$PWD/e/peers --cluster a,b,c,d
  engine raft member lead 14 --cluster b,c,d,e

Each command returns once the change is in the leader's log.
For the folder of a key/value store, use `engine kv member`.
"""
PLACED = "MEMBER=ENDPOINT"


def member(argv: list[str]) -> int:
    """add, remove, replace and move members, or transfer leadership"""
    return MEMBER.main(argv)


def list_(argv: list[str]) -> int:
    """print the ID, the peer endpoint and the role of each member"""
    parser = MEMBER.parser("list", "Print the members of the group, as the leader knows them.")
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    seats = _find_leader(flags)[1].seats
    rows = [{"id": seat.id, "address": seat.address, "role": seat.role} for seat in seats]
    lines = [f"{seat.id}\t{seat.address}\t{seat.role}" for seat in seats]
    print_result(flags, {"members": rows}, *lines)
    return 0


def add(argv: list[str]) -> int:
    """add members, or promote learners"""
    parser = MEMBER.parser("add", "Add members, which vote once they have caught up.")
    parser.positionals("new", PLACED, "the ID from `engine raft init`, and the peer endpoint")
    parser.flag("--learner", "add them as learners, which receive the log but do not vote")
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    return _change(flags, learners=flags.new) if flags.learner else _change(flags, voters=flags.new)


def remove(argv: list[str]) -> int:
    """remove members"""
    parser = MEMBER.parser("remove", "Remove members.")
    parser.add_argument(
        "old", metavar="MEMBER", type=non_negative_int, nargs="+", help="ID of a member"
    )
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    return _change(flags, removed=flags.old)


def replace(argv: list[str]) -> int:
    """replace a member by another"""
    parser = MEMBER.parser("replace", "Remove a member and add a voter in one request.")
    parser.add_argument("old", metavar="MEMBER", type=non_negative_int, help="ID of the old member")
    parser.positional("new", PLACED, "ID and peer endpoint of the new member")
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    return _change(flags, removed=[flags.old], voters=[flags.new])


def move(argv: list[str]) -> int:
    """change the peer endpoint of members"""
    parser = MEMBER.parser("move", "Change the peer endpoint of members; they keep their roles.")
    parser.positionals("moved", PLACED, "a member and its new endpoint")
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    return _change(flags, moved=flags.moved)


def lead(argv: list[str]) -> int:
    """transfer leadership to another member"""
    description = "Transfer leadership to MEMBER, by default to the most up-to-date voter."
    parser = MEMBER.parser("lead", description)
    parser.add_argument("member", metavar="MEMBER", type=non_negative_int, nargs="?", default=0)
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    with _leader(flags) as (leader, _):
        leader.transfer_leadership(flags.member)
    return 0


def _change(
    flags: Namespace,
    removed: Sequence[int] = (),
    voters: Sequence[str] = (),
    learners: Sequence[str] = (),
    moved: Sequence[str] = (),
) -> int:
    """Fetch the current members from the leader, apply these changes to the list, and ask the
    leader to switch to the new list."""
    from engine.raft.membership import LEARNER
    from engine.replica.config import parse_members

    with _leader(flags) as (leader, status):
        members = {seat.id: (seat.address, seat.role != LEARNER) for seat in status.seats}

        def take(number: int) -> bool:
            """Remove a member from the new list of members, and return whether it was a voter."""
            if number not in members:
                raise UsageError(f"There is no member {number}.")
            return members.pop(number)[1]

        for number in removed:
            take(number)
        for number, address in parse_members(moved).items():
            members[number] = (address, take(number))
        for texts, votes in ((voters, True), (learners, False)):
            members |= {number: (at, votes) for number, at in parse_members(texts).items()}
        leader.change_members([(number, *rest) for number, rest in members.items()])
    return 0


def _find_leader(flags: Namespace) -> tuple[str, Status]:
    """Return the admin endpoint and the status of the leader. Raises ConnectionFailed."""
    from engine.replica.client import leader_of

    statuses = fetch_statuses(flags, endpoints(flags, "admin"))
    address = leader_of(statuses)
    return address, statuses[address]


@contextmanager
def _leader(flags: Namespace) -> Iterator[tuple[AdminClient, Status]]:
    """Yield an admin client of the leader, and the leader's status. When the block has succeeded,
    print the command's result."""
    from engine.replica.client import AdminClient

    address, status = _find_leader(flags)
    with AdminClient(address, **connection_options(flags)) as leader:
        yield leader, status
    print_result(flags, {"leader": address})


MEMBER = CommandGroup("raft member", EXAMPLES, (list_, add, remove, replace, move, lead))
