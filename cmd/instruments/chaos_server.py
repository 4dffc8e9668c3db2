"""`engine chaos --server`: injects faults into a user's own server that speaks Redis' protocol, or
into a cluster that a Python file describes."""

from __future__ import annotations

import os
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator
from threading import Event
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

from engine.errors import EngineError, NotFoundError, UsageError
from engine.runtime.system import IS_LINUX
from engine.terminal import Verbatim, print_lines, print_notice, print_progress
from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine.testing.kill_tests.server_chaos.faults import (
    DISK_KINDS,
    KINDS,
    FaultEvent,
    server_kinds,
)
from engine_cmd.flags import (
    Parser,
    float_between,
    int_between,
    non_negative_int,
    print_json,
)
from engine_cmd.instruments.arguments import require_program
from engine_cmd.instruments.reporting import (
    evidence_flag,
    patience_flag,
    print_report,
    repeat_command,
)
from engine_cmd.instruments.verdicts import StoppedBySignal, stop_on_signals

if TYPE_CHECKING:
    from engine.testing.kill_tests.server_chaos.cluster import Cluster
    from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings

NODES, NODES_MAX, TIMEOUT_SECONDS = 3, 7, 30
SECONDS_OF_ONE_NODE, SECONDS_OF_CLUSTER = 20, 60
FAULT_SECONDS_OF_ONE_NODE, FAULT_SECONDS_OF_CLUSTER = 1, 10
DESCRIPTION = """\
Pause, kill and partition the nodes of your own server or cluster, cut their power, and check that
the history of its clients is linearizable."""
EXAMPLES = """\
examples:
  engine chaos --server cluster.py
  engine chaos --server cluster.py --nodes 5 --only partition,kill
  engine chaos --server -- python server.py --port {port} --dir {dir}

FILE defines `command(node)`, which returns the command that starts a node, and a class
`Client(node)` with `get(key)`, `put(key, value)` and optionally `cas(key, old, new)`. A node has
the attributes number, name, host, port, peer_port, dir, shared_dir and cluster (all nodes).

Without FILE, COMMAND starts a single server that supports GET and SET of Redis' protocol. It must
listen at {port} and keep its files in {dir}.

The exit code is 0 for ok, 1 for failed, and 5 for undecided; see docs/instruments/clusters.md
and docs/instruments/servers.md.
"""


def parser() -> Parser:
    usage = "%(prog)s FILE [OPTION …]\n       %(prog)s [OPTION …] -- COMMAND …"
    parser = Parser(
        prog="engine chaos --server", usage=usage, description=DESCRIPTION, epilog=EXAMPLES
    )
    help_text = "Python file with the command of a node, and a client"
    parser.add_argument("file", metavar="FILE", nargs="?", help=help_text)
    parser.flag("--server", "test your own server or cluster, instead of engine's store")
    help_text = f"number of nodes in the cluster of FILE, from 1 to {NODES_MAX} (default: {NODES})"
    parser.option("--nodes", "N", help_text, type=int_between(1, NODES_MAX))
    help_text = (
        "how long to inject faults; one whole round of faults runs in any case "
        f"(default: {SECONDS_OF_CLUSTER}; for one node: {SECONDS_OF_ONE_NODE})"
    )
    parser.option("--seconds", "S", help_text, type=int_between(1, 86_400))
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    parser.option("--only", "KIND,…", f"inject only some of {', '.join(KINDS)}", default="")
    help_text = (
        "longest duration of a fault; it ends earlier once the other nodes have written "
        f"(default: {FAULT_SECONDS_OF_CLUSTER}; for one node: {FAULT_SECONDS_OF_ONE_NODE})"
    )
    parser.option("--fault-seconds", "S", help_text, type=float_between(0.1, 600))
    evidence_flag(parser, "the history and the logs")
    patience_flag(parser)
    parser.flag(
        "--list", "list the kinds of faults: for a single server, or with FILE for a cluster"
    )
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def run(parser: Parser, flags: Namespace, argv: list[str]) -> int:
    """Test a server or a cluster, print the report, and return its exit code."""
    count = (flags.nodes or NODES) if flags.file else 1
    if flags.list:
        return _list(server_kinds((), count), flags.json)
    command = argv[argv.index("--") + 1 :] if "--" in argv else []
    _check_subject(parser, flags, command)
    from engine.testing.kill_tests.server_chaos.cluster import FileCluster, RedisServer
    from engine.testing.kill_tests.server_chaos.evidence import save_evidence

    settings = _settings(flags, count)
    traced = not DISK_KINDS.isdisjoint(settings.kinds)
    with (
        EvidenceFolder(flags.evidence, "server.chaos") as evidence,
        FileCluster(flags.file, count, settings.timeout, traced=traced)
        if flags.file
        else RedisServer(command, traced=traced) as cluster,
    ):
        test = _test(cluster, settings)
        folder = ""
        try:
            if folder := evidence.keep(test.verdict == "failed" or test.has_stalled):
                save_evidence(folder, test, cluster)
        except (OSError, EngineError) as error:
            print_notice(f"Not all evidence was saved: {error}")
    result = _result(test, count) | {"command": command, "file": flags.file, "dir": folder or None}
    repeat = repeat_command(parser, argv, seed=settings.seed)
    details = [*_details(result)]
    report = FaultReport(
        test.verdict, _reason(test), settings.seed, details, folder, repeat, result
    )
    return print_report(report, as_json=flags.json)


def _check_subject(parser: Parser, flags: Namespace, command: list[str]) -> None:
    """Raise EngineError unless the command line names exactly one thing to test: a cluster's Python
    file, or a server's command."""
    if flags.file and (command or not flags.file.endswith(".py")):
        parser.error("give one FILE.py and no command, or else the server's command follows --")
    if not flags.file and not command:
        parser.error(
            "--server needs a command, as in `-- python server.py {port} {dir}`, or a FILE.py"
        )
    if command and flags.nodes not in (None, 1):
        parser.error("a command is one node: describe a cluster in a FILE.py")
    if not IS_LINUX:
        raise UsageError("--server needs Linux: run it in a container or a virtual machine.")
    if command:
        require_program(command, "engine chaos --server")
    elif not os.path.isfile(flags.file):
        raise NotFoundError(f"There is no file {flags.file}: name the file of your cluster.")


def _settings(flags: Namespace, count: int) -> ServerSettings:
    from engine.testing.kill_tests.server_chaos.runner import ServerSettings
    from engine.testing.kill_tests.temporary_store import choose_seed

    is_alone = count == 1
    return ServerSettings(
        choose_seed() if flags.seed is None else flags.seed,
        server_kinds(flags.only.split(",") if flags.only else (), count),
        flags.seconds or (SECONDS_OF_ONE_NODE if is_alone else SECONDS_OF_CLUSTER),
        flags.fault_seconds
        or (FAULT_SECONDS_OF_ONE_NODE if is_alone else FAULT_SECONDS_OF_CLUSTER * flags.patience),
        TIMEOUT_SECONDS * flags.patience,
    )


def _list(kinds: list[str], as_json: bool) -> int:
    if as_json:
        faults = [{"kind": kind, "what": KINDS[kind]} for kind in kinds]
        print_json({"faults": faults, "error": None})
    else:
        print_lines(*(f"{kind:12}{KINDS[kind]}" for kind in kinds))
    return 0


def _test(cluster: Cluster, settings: ServerSettings) -> ServerRun:
    """Run the fault test, printing each fault as it is injected, and return the finished run."""
    from engine.testing.kill_tests.server_chaos.runner import ServerRun

    stop = Event()
    ended_by = stop_on_signals(stop.set)

    def on_fault(fault: FaultEvent) -> None:
        if fault.number == 1 and cluster.is_exposed():
            print_notice("Other machines can reach the server: bind it to 127.0.0.1.")
        line = f"{(fault.at - test.started_at) / 1e9:7.2f} s {fault.number:4}  {fault.kind}"
        changed = f"; changed {', '.join(fault.changed_files)}" if fault.changed_files else ""
        print_progress(f"{line} {fault.detail}{changed}")

    folder = os.path.commonpath([*cluster.folders.values()])
    print_progress(f"seed {settings.seed}, port {cluster.port}, in {folder}")
    test = ServerRun(cluster, settings, stop, on_fault)
    test.run()
    if ended_by:
        raise StoppedBySignal(ended_by[0])
    return test


def _result(test: ServerRun, count: int) -> dict[str, Any]:
    from engine.testing.kill_tests.server_chaos.evidence import KEYS_SHOWN_MAX
    from engine.testing.kill_tests.server_chaos.violations import RESENDING, likely_cause
    from engine.testing.kill_tests.server_chaos.workload import READ, WRITE

    counts, first = test.workload.counts, next(iter(test.violations), None)
    return {
        "nodes": count,
        "seconds": round((monotonic_ns() - test.started_at) / 1e9, 1),
        "faults": [fault._asdict() for fault in test.faults],
        "outages": test.outages,
        "left_out": f"partitions were not tested, since {test.left_out}" if test.left_out else None,
        "writes": counts[WRITE],
        "reads": counts[READ],
        "unknown": counts["unknown"],
        "keys": len(test.workload.history),
        "wrong_keys": len(test.violations),
        "violations": [one._asdict() for one in test.violations[:KEYS_SHOWN_MAX]],
        "cause": likely_cause(first, test.faults, count) if test.verdict == "failed" else None,
        "other_cause": RESENDING if first and first.may_be_resent else None,
        "log": test.log_end,
    }


def _reason(test: ServerRun) -> str:
    reason = test.reason or "the history is linearizable"
    if test.left_out and test.verdict != "failed":
        return f"{reason}; partitions were not tested, since {test.left_out}"
    return reason


def _details(result: dict[str, Any]) -> Iterator[str]:
    faults = result["faults"]
    kinds = Counter(fault["kind"] for fault in faults)
    counts = ", ".join(f"{count} {kind}" for kind, count in kinds.items())
    if DISK_KINDS.intersection(kinds):
        counts += f"; {sum(bool(fault['changed_files']) for fault in faults)} lost unsynced data"
    if result["outages"]:
        counts += f"; during {len(result['outages'])} the other nodes wrote nothing"
    yield f"faults   {counts or 'none'}"
    yield (
        f"checked  {result['writes']} acknowledged writes, {result['unknown']} of unknown outcome "
        f"and {result['reads']} reads, on {result['keys']} keys"
    )
    if result["wrong_keys"] > 1:
        yield f"wrong    {result['wrong_keys']} keys"
    for violation in result["violations"][:1]:
        yield from map(Verbatim, violation["story"])
    if result["log"]:
        yield "the end of its log:"
        yield from (f"  {line}" for line in result["log"])
    if result["cause"]:
        yield f"likely cause: {result['cause']}"
    if result["other_cause"]:
        yield f"possible cause: {result['other_cause']}"
