"""`engine raft`: a replicated log of commands on a group of members; `raft_class` has the verbs
for a replicated class."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from engine.errors import ConnectionFailed, UsageError
from engine.kv.class_folder import class_folders
from engine_cmd.flags import (
    CommandGroup,
    client_flags,
    connection_flags,
    connection_options,
    non_negative_int,
    parse_client_flags,
    print_result,
    require_cluster,
)
from engine_cmd.kv.values import read_bytes
from engine_cmd.raft_class import call, down, up
from engine_cmd.replica_flags import add_replica_flags, replica_config

if TYPE_CHECKING:
    from engine.replica.client import AdminClient, CommandClient
    from engine.replica.client_messages import Status

CLIENT_ENDPOINTS = "the folders or client endpoints of its replicas: A,B,C"
ADMIN_ENDPOINTS = "the folders or admin endpoints of its replicas: A,B,C"
EXAMPLES = """\
examples, for a class of your own (docs/store/library.md):
  engine raft up app.py:Counter --detach    three replicas, in the folder Counter.raft
  engine raft call app.py:Counter add 5
  engine raft down --dir Counter.raft

examples, for a log of commands in a group of three on this computer (a, b and c are folders):
  engine raft init a b c                    prints the member IDs, such as 11, 12 and 13
  I=11=ipc://$PWD/a/peers,12=ipc://$PWD/b/peers,13=ipc://$PWD/c/peers
  engine raft serve --dir a --initial $I    and the same for b and c
  engine raft submit hello --cluster a,b,c
  engine raft status --cluster a,b,c

A cluster is given by the folders of its replicas, or by their endpoints: client endpoints for
submit and look, admin endpoints for the other commands.
"""


def init(argv: list[str]) -> int:
    """create data directories and print their member IDs"""
    parser = RAFT.parser(
        "init", "Create a member's data directory and print its random ID; an existing one is kept."
    )
    parser.add_argument("folders", metavar="DIR", nargs="+")
    parser.flag("--json", "one JSON object, errors too")
    flags = parser.parse_args(argv)
    from engine.storage.member_dir import create_member_dir

    member_ids = {folder: create_member_dir(folder) for folder in flags.folders}
    lines = "\n".join(f"{member} {folder}" for folder, member in member_ids.items())
    print_result(flags, {"members": member_ids}, lines)
    return 0


def serve(argv: list[str]) -> int:
    """run a member until it is stopped"""
    parser = RAFT.parser("serve", "Run the member of this data directory until it is stopped.")
    add_replica_flags(parser)
    help_text = "entries between snapshots (default: 100000); 0 for none"
    parser.option("--snapshot-every", "N", help_text, type=non_negative_int, default=100_000)
    parser.option("--trace", "FILE", "write an event trace for `engine verify`", default="")
    parser.flag("--json", "print one JSON object when it is ready")
    connection_flags(parser, "; created if missing")
    flags = parser.parse_args(argv)
    from engine.replica.process import serve as serve_member
    from engine.replica.server import ServerLimits

    config = replica_config(flags, ServerLimits(flags.snapshot_every), trace=flags.trace)
    if flags.force_new_cluster:
        from engine.replica.force_new_cluster import force_new_cluster

        force_new_cluster(config)
    serve_member(config)
    return 0


def submit(argv: list[str]) -> int:
    """append a command and print its number in the log"""
    parser = RAFT.parser("submit", "Append a command; returns when it is committed.")
    parser.add_argument("command", metavar="COMMAND", help="the text, or - to read stdin")
    flags = parse_client_flags(parser, argv, CLIENT_ENDPOINTS)
    command = flags.command.encode("utf-8", "surrogateescape")
    if flags.command == "-":
        from engine.replica.client_messages import COMMAND_BYTES_MAX

        command = read_bytes(None, COMMAND_BYTES_MAX)
    with _connect(flags) as client:
        number = client.submit(command)
    print_result(flags, {"command": number}, str(number))
    return 0


def look(argv: list[str]) -> int:
    """print the number of commands"""
    description = "Print the number of commands, including all that were completed before."
    flags = parse_client_flags(RAFT.parser("look", description), argv, CLIENT_ENDPOINTS)
    with _connect(flags) as client:
        count = client.count_commands()
    result = {"commands": count.commands, "digest": count.digest}
    print_result(flags, result, str(count.commands))
    return 0


def status(argv: list[str]) -> int:
    """print the status of the replicas"""
    parser = RAFT.parser("status", "Print the status of each replica.")
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    addresses = _endpoints(flags, "admin")
    by_address = fetch_statuses(flags, addresses)
    replicas = [_status_json(by_address.get(address), address) for address in addresses]
    lines = [_status_line(by_address.get(address), address) for address in addresses]
    print_result(flags, {"replicas": replicas}, "\n".join(lines))
    if not by_address:
        raise ConnectionFailed(f"0 of {len(addresses)} replicas reachable.")
    return 0


def fetch_statuses(flags: Namespace, addresses: list[str]) -> dict[str, Status]:
    """Return the status of each replica that answers."""
    from engine.replica.client import AdminClient

    statuses = {}
    options = {**connection_options(flags), "timeout": min(flags.timeout or 2.0, 2.0)}
    for address in addresses:
        try:
            with AdminClient(address, **options) as client:
                statuses[address] = client.status()
        except ConnectionFailed:
            pass
    return statuses


def _status_json(status: Status | None, address: str) -> dict[str, Any]:
    if status is None:
        return {"admin": address, "reachable": False}
    fields = status._asdict()
    del fields["number"], fields["slow"], fields["redis"]  # only used by the store
    fields["seats"] = [member._asdict() for member in status.seats]
    fields["counters"] = dict(status.counters)
    return {"admin": address, "reachable": True, **fields}


def _status_line(status: Status | None, address: str) -> str:
    if status is None:
        return f"{address}: no answer"
    marks = (", full" if status.full else "") + (", lost" if status.lost else "")
    return (
        f"{address}: member {status.member} (pid {status.pid}), {status.role} of term "
        f"{status.term}, {status.commands} commands, committed {status.commit}, applied "
        f"{status.applied}, last {status.last}{marks}"
    )


def metrics(argv: list[str]) -> int:
    """print metrics for Prometheus, or serve them"""
    parser = RAFT.parser("metrics", "Print metrics as Prometheus text, or serve them.")
    client_flags(parser, ADMIN_ENDPOINTS)
    parser.option(
        "--listen", "127.0.0.1:PORT", "serve them at /metrics instead, until it is stopped"
    )
    flags = parser.parse_args(argv)
    from engine.replica.metrics import render_metrics

    addresses = _endpoints(flags, "admin")

    def text() -> str:
        return render_metrics(addresses, fetch_statuses(flags, addresses))

    if flags.listen:
        from engine.web.http_server import serve_text

        serve_text(flags.listen, text, as_json=flags.json)
    else:
        print(text(), end="")
    return 0


def members(argv: list[str]) -> int:
    """add, remove or replace members"""
    description = "Add and remove members; returns when the change is in the log."
    parser = RAFT.parser("members", description)
    parser.repeatable("--add", "MEMBER=ENDPOINT")
    parser.repeatable("--learner", "MEMBER=ENDPOINT")
    parser.repeatable("--remove", "MEMBER", type=non_negative_int)
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    from engine.raft.membership import LEARNER
    from engine.replica.config import parse_members

    def change_members(leader: AdminClient, status: Status) -> None:
        votes_by_member = {seat.id: (seat.address, seat.role != LEARNER) for seat in status.seats}
        for member in flags.remove:
            if votes_by_member.pop(member, None) is None:
                raise UsageError(f"There is no member {member}.")
        for texts, votes in ((flags.add, True), (flags.learner, False)):
            for member, address in parse_members(texts).items():
                votes_by_member[member] = (address, votes)
        leader.change_members([(member, *rest) for member, rest in votes_by_member.items()])

    return _with_leader(flags, change_members)


def lead(argv: list[str]) -> int:
    """transfer leadership to another member"""
    parser = RAFT.parser("lead", "Transfer leadership to a member, or to the most up-to-date one.")
    parser.add_argument("member", metavar="MEMBER", type=non_negative_int, nargs="?", default=0)
    flags = parse_client_flags(parser, argv, ADMIN_ENDPOINTS)
    return _with_leader(flags, lambda leader, status: leader.transfer_leadership(flags.member))


def _with_leader(flags: Namespace, command: Any) -> int:
    from engine.replica.client import AdminClient, leader_of

    statuses = fetch_statuses(flags, _endpoints(flags, "admin"))
    address = leader_of(statuses)
    with AdminClient(address, **connection_options(flags)) as leader:
        command(leader, statuses[address])
    print_result(flags, {"leader": address}, "")
    return 0


def _connect(flags: Namespace) -> CommandClient:
    from engine.replica.client import CommandClient

    return CommandClient(_endpoints(flags, "clients"), **connection_options(flags))


def _endpoints(flags: Namespace, socket: str) -> list[str]:
    """Return the endpoints of the cluster; a folder stands for the socket in it, or for those of
    its replicas after `up`."""
    if socket == "admin" and os.path.isfile(f"{flags.cluster}/cluster.json"):
        from engine.kv.cluster_config import load_cluster

        return [replica.admin for replica in load_cluster(flags.cluster)]
    if socket == "clients" and flags.cluster and class_folders(flags.cluster):
        raise UsageError(
            f"{flags.cluster} holds a replicated class: use `engine raft call CLASS METHOD`."
        )
    return [
        replica if "://" in replica else f"ipc://{os.path.abspath(replica)}/{socket}"
        for replica in require_cluster(flags.cluster, "A,B,C").split(",")
    ]


RAFT = CommandGroup(
    "raft", EXAMPLES, (up, call, down, init, serve, submit, look, status, metrics, members, lead)
)
main = RAFT.main
