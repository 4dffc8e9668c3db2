"""`engine raft`: run a Raft group that replicates a log of commands. The verbs for a replicated
Python class are in the module `replicated`."""

from __future__ import annotations

import re
from argparse import Namespace
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed
from engine.kv.store_files import store_files
from engine.terminal import print_data
from engine_cmd.flags import (
    CommandGroup,
    client_flags,
    connection_flags,
    connection_options,
    fail_with_result,
    non_negative_int,
    parse_client_flags,
    print_result,
)
from engine_cmd.kv.reports import print_warnings, warnings_json
from engine_cmd.kv.values import read_bytes
from engine_cmd.raft.flags import ADMIN_ENDPOINTS, CLIENT_ENDPOINTS, endpoints, fetch_statuses
from engine_cmd.raft.members import member
from engine_cmd.raft.replicated import call, down, up
from engine_cmd.replica_flags import add_replica_flags, replica_config

if TYPE_CHECKING:
    from engine.replica.client import CommandClient
    from engine.replica.client_messages import Status

EXAMPLES = """\
examples, for a class of your own (docs/store/library.md):
  engine raft up app.py:Counter --detach  # three replicas, in Counter.raft
  engine raft call app.py:Counter add 5
  engine raft down --cluster Counter.raft

examples, for a log of commands in a group of three on this computer (a, b and c are folders):
  engine raft init a b c                  # prints member IDs, such as 11 to 13
  I=11=ipc://$PWD/a/peers,12=ipc://$PWD/b/peers,13=ipc://$PWD/c/peers
  engine raft serve --dir a --initial $I  # and the same for b and c
  engine raft submit hello --cluster a,b,c
  engine raft status --cluster a,b,c

A cluster is given by the folders of its replicas, or by their endpoints: client endpoints for
submit and look, admin endpoints for the other commands.
"""


def init(argv: list[str]) -> int:
    """create data folders and print their member IDs"""
    parser = RAFT.parser(
        "init",
        "Create the data folder of each member, and print its random member ID. A folder that "
        "exists already keeps its ID.",
    )
    parser.add_argument("folders", metavar="DIR", nargs="+", help="data folder of a member")
    parser.flag("--json", "print one JSON object, also for errors")
    flags = parser.parse_args(argv)
    from engine.storage.member_dir import create_member_dir

    member_ids = {folder: create_member_dir(folder) for folder in flags.folders}
    lines = (f"{member} {folder}" for folder, member in member_ids.items())
    print_result(flags, {"members": member_ids}, *lines)
    return 0


def serve(argv: list[str]) -> int:
    """run a member until it is stopped"""
    parser = RAFT.parser("serve", "Run the member of this data folder until it is stopped.")
    add_replica_flags(parser)
    help_text = "log entries between snapshots (default: 100000); 0 for no snapshots"
    parser.option("--snapshot-every", "N", help_text, type=non_negative_int, default=100_000)
    help_text = "write an event trace for `engine verify`, or continue an earlier one"
    parser.option("--trace", "FILE", help_text, default="")
    parser.flag("--force", "replace a file at --trace that is not a trace")
    parser.flag("--json", "print one JSON object when the member is ready")
    connection_flags(parser, "; created if missing")
    flags = parser.parse_args(argv)
    from engine.replica.config import ServerLimits
    from engine.replica.process import serve as serve_member

    config = replica_config(flags, ServerLimits(flags.snapshot_every), trace=flags.trace)
    if flags.trace:
        _check_trace(flags)
    if flags.force_new_cluster:
        from engine.replica.force_new_cluster import force_new_cluster

        force_new_cluster(config)
    serve_member(config)
    return 0


def _check_trace(flags: Namespace) -> None:
    """Check `--trace`, and empty a file of another kind that `--force` replaces."""
    from engine.storage.result_file import FileKind, ResultFile

    kind = FileKind("a trace", re.compile(rb'\{"at":\d+,"event":"').match, is_private=True)
    inputs = (flags.dir, *store_files(None, flags.token))
    file = ResultFile("--trace", flags.trace, kind, inputs=inputs, force=flags.force)
    if file.is_foreign:
        file.write(b"")


def submit(argv: list[str]) -> int:
    """append a command and print its number in the log"""
    parser = RAFT.parser("submit", "Append a command to the log, and wait until it is committed.")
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
    """print the number of commands in the log"""
    description = (
        "Print the number of commands in the log. The read is linearizable: it includes every "
        "command that was committed before."
    )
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
    from engine.kv.admin.status_warnings import find_warnings

    addresses = endpoints(flags, "admin")
    by_address = fetch_statuses(flags, addresses)
    warnings = find_warnings({one.member: one for one in by_address.values()})
    replicas = [_status_json(by_address.get(address), address) for address in addresses]
    lines = [_status_line(by_address.get(address), address) for address in addresses]
    result = {"replicas": replicas, **warnings_json(warnings)}
    if not by_address:
        error = ConnectionFailed(f"0 of {len(addresses)} replicas reachable.")
        return fail_with_result(flags, error, result, *lines)
    print_result(flags, result, *lines)
    if not flags.json:
        print_warnings(warnings)
    return 0


def _status_json(status: Status | None, address: str) -> dict[str, object]:
    if status is None:
        return {"admin": address, "reachable": False}
    fields = status._asdict()
    del fields["number"], fields["slow"], fields["redis"]  # only used by the store
    fields["seats"] = [seat._asdict() for seat in status.seats]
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
    parser.option("--listen", "127.0.0.1:PORT", "serve the metrics at /metrics until stopped")
    flags = parser.parse_args(argv)
    from engine.replica.metrics import render_metrics

    addresses = endpoints(flags, "admin")

    def text() -> str:
        return render_metrics(addresses, fetch_statuses(flags, addresses))

    if flags.listen:
        from engine.web.http_server import serve_text

        serve_text(flags.listen, text, as_json=flags.json)
    else:
        print_data(text(), end="")
    return 0


def _connect(flags: Namespace) -> CommandClient:
    from engine.replica.client import CommandClient

    return CommandClient(endpoints(flags, "clients"), **connection_options(flags))


VERBS = (up, call, down, init, serve, submit, look, status, metrics, member)
RAFT = CommandGroup("raft", EXAMPLES, VERBS)
main = RAFT.main
