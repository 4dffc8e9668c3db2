"""`engine chaos --server`: injects faults into a user's own server that speaks Redis' protocol, or
into a cluster or a system of workers that a Python file describes."""

from __future__ import annotations

import os
from argparse import Namespace
from contextlib import ExitStack
from threading import Event
from time import monotonic_ns
from typing import TYPE_CHECKING

from engine.errors import EngineError, NotFoundError, UsageError
from engine.runtime.system import IS_LINUX
from engine.terminal import print_lines, print_notice, print_progress, quote_path
from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine.testing.kill_tests.server_chaos.cluster_file import NODES_MAX, Outline
from engine.testing.kill_tests.server_chaos.faults import (
    DISK_KINDS,
    KINDS,
    PARTITION,
    TERMINATE,
    FaultEvent,
    server_kinds,
    story_line,
)
from engine.testing.kill_tests.server_chaos.losses import describe_losses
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
    repeat_command,
)
from engine_cmd.instruments.stopped import print_outcome
from engine_cmd.instruments.verdicts import stop_on_signals

if TYPE_CHECKING:
    from engine.testing.kill_tests.server_chaos.cluster import Cluster
    from engine.testing.kill_tests.server_chaos.runner import ServerRun, ServerSettings

NODES, TIMEOUT_SECONDS, WAIT_SECONDS = 3, 30, 45
SECONDS_OF_CLUSTER, SECONDS_OF_OTHERS = 60, 20
FAULT_SECONDS_OF_CLUSTER, FAULT_SECONDS_OF_WORKERS, FAULT_SECONDS_OF_ONE_NODE = 10, 5, 1
DESCRIPTION = """\
Pause, kill and partition the nodes of your own server, cluster or system of workers, and cut their
power. Check that the history of its clients is linearizable, or that no accepted job is lost."""
EXAMPLES = """\
examples:
  engine chaos --server cluster.py
  engine chaos --server cluster.py --nodes 5 --only partition,kill
  engine chaos --server workers.py --wait 300
  engine chaos --server -- python server.py --port {port} --dir {dir}

FILE defines `command(node)`, which returns the command that starts a node, and a class
`Client(node)` with `get(key)`, `put(key, value)` and optionally `cas(key, old, new)`. A node has
the attributes number, name, role, host, port, peer_port, dir, shared_dir and cluster (all nodes).
FILE may also define `setup(nodes)` and `check(nodes)`.

For jobs, `Client` has `submit(job)` and `finished()` instead. A system of workers also defines
`ROLES`, such as {"broker": 1, "worker": 2}.

Without FILE, COMMAND starts a single server that supports GET and SET of Redis' protocol. It must
listen at {port} and keep its files in {dir}.

The exit code is 0 for ok, 1 for failed, and 5 for undecided; see docs/instruments/clusters.md,
docs/instruments/workers.md and docs/instruments/servers.md.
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
        f"(default: {SECONDS_OF_CLUSTER}; for one node, or for workers: {SECONDS_OF_OTHERS})"
    )
    parser.option("--seconds", "S", help_text, type=int_between(1, 86_400))
    parser.option("--seed", "N", "seed of the faults (default: random)", type=non_negative_int)
    parser.option("--only", "KIND,…", f"inject only some of {', '.join(KINDS)}", default="")
    help_text = (
        "longest duration of a fault; in a cluster it ends once the other nodes have written "
        f"(default: {FAULT_SECONDS_OF_CLUSTER}; for workers: {FAULT_SECONDS_OF_WORKERS}; for one "
        f"node: {FAULT_SECONDS_OF_ONE_NODE})"
    )
    parser.option("--fault-seconds", "S", help_text, type=float_between(0.1, 600))
    help_text = (
        f"call the missing jobs lost once none has finished for S seconds (default: {WAIT_SECONDS})"
    )
    parser.option("--wait", "S", help_text, type=float_between(1, 86_400))
    parser.flag("--keep-names", "let a power loss undo no creation, rename or removal of a file")
    evidence_flag(parser, "the history and the logs")
    patience_flag(parser)
    parser.flag(
        "--list", "list the kinds of faults: for a single server, or with FILE for a cluster"
    )
    parser.flag("--json", "print one JSON object, also for errors")
    return parser


def run(parser: Parser, flags: Namespace, argv: list[str]) -> int:
    """Test a server or a cluster, print the report, and return its exit code."""
    if flags.list:
        return _list(server_kinds((), (flags.nodes or NODES) if flags.file else 1), flags.json)
    stop = Event()
    signals = stop_on_signals(stop.set)
    report = run_test(parser, flags, argv, stop, ".")
    return print_outcome(report, next(iter(signals), None), as_json=flags.json)


def run_test(
    parser: Parser, flags: Namespace, argv: list[str], stop: Event, parent: str
) -> FaultReport:
    """Run the test that a command line describes, until its end or until `stop` is set. A new
    folder of evidence is created in `parent`."""
    command = argv[argv.index("--") + 1 :] if "--" in argv else []
    _check_subject(parser, flags, command)
    from engine.testing.kill_tests.server_chaos.evidence import save_evidence
    from engine.testing.kill_tests.server_chaos.report import describe_run

    with ExitStack() as cleanup:
        evidence = cleanup.enter_context(EvidenceFolder(flags.evidence, "server.chaos", parent))
        cluster, settings = _prepare(flags, command, cleanup)
        test, folder = _test(cluster, settings, stop), ""
        try:
            is_needed = test.verdict == "failed" or test.has_broken_down or test.was_stopped
            if folder := evidence.keep(is_needed):
                save_evidence(folder, test)
        except (OSError, EngineError) as error:
            print_notice(f"Not all evidence was saved: {error}")
    if test.refusal:
        if folder:
            test.refusal.add_note(f"the logs are in {quote_path(folder)}")
        raise test.refusal
    reason, details, result = describe_run(test)
    result |= {"command": command, "file": flags.file, "dir": folder or None}
    repeat = repeat_command(parser, argv, seed=settings.seed)
    return FaultReport(test.verdict, reason, settings.seed, details, folder, repeat, result)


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


def _prepare(
    flags: Namespace, command: list[str], cleanup: ExitStack
) -> tuple[Cluster, ServerSettings]:
    from engine.testing.kill_tests.server_chaos.cluster import FileCluster, RedisServer

    if command:
        settings = _settings(flags, 1, Outline())
        server = RedisServer(command, traced=not DISK_KINDS.isdisjoint(settings.kinds))
        return cleanup.enter_context(server), settings
    cluster = cleanup.enter_context(FileCluster(flags.file, TIMEOUT_SECONDS * flags.patience))
    if cluster.outline.roles and flags.nodes:
        raise UsageError(f"ROLES of {flags.file} sets the number of nodes: leave out --nodes.")
    count = sum(cluster.outline.roles.values()) or flags.nodes or NODES
    settings = _settings(flags, count, cluster.outline)
    cluster.add_nodes(count, traced=not DISK_KINDS.isdisjoint(settings.kinds))
    return cluster, settings


def _settings(flags: Namespace, count: int, outline: Outline) -> ServerSettings:
    from engine.testing.kill_tests.server_chaos.runner import ServerSettings
    from engine.testing.kill_tests.temporary_store import choose_seed

    if flags.wait and not outline.has_jobs:
        raise UsageError("--wait needs a Client with submit and finished: leave it out.")
    seconds, unusual = SECONDS_OF_OTHERS, set() if outline.has_jobs else {TERMINATE}
    if outline.roles:
        fault_seconds = FAULT_SECONDS_OF_WORKERS
        unusual = {*DISK_KINDS, PARTITION} if len(outline.roles) == 1 else {*DISK_KINDS}
    elif count == 1:
        fault_seconds = FAULT_SECONDS_OF_ONE_NODE
    else:
        seconds, fault_seconds = SECONDS_OF_CLUSTER, FAULT_SECONDS_OF_CLUSTER * flags.patience
    return ServerSettings(
        choose_seed() if flags.seed is None else flags.seed,
        server_kinds(flags.only.split(",") if flags.only else (), count, unusual),
        flags.seconds or seconds,
        flags.fault_seconds or fault_seconds,
        TIMEOUT_SECONDS * flags.patience,
        flags.wait or WAIT_SECONDS * flags.patience,
        flags.keep_names,
    )


def _list(kinds: list[str], as_json: bool) -> int:
    if as_json:
        faults = [{"kind": kind, "what": KINDS[kind]} for kind in kinds]
        print_json({"faults": faults, "error": None})
    else:
        print_lines(*(f"{kind:12}{KINDS[kind]}" for kind in kinds))
    return 0


def _test(cluster: Cluster, settings: ServerSettings, stop: Event) -> ServerRun:
    """Run the fault test, printing each fault as it is injected, and return the finished run."""
    from engine.testing.kill_tests.server_chaos.runner import ServerRun

    def on_fault(fault: FaultEvent) -> None:
        if fault.number == 1 and cluster.is_exposed():
            print_notice("Other machines can reach the server: bind it to 127.0.0.1.")
        line = f"{(fault.at - test.nodes.started_at) / 1e9:7.2f} s {fault.number:4}  {fault.kind}"
        losses = f"; {describe_losses(fault.losses)}" if fault.losses else ""
        print_progress(f"{line} {fault.detail}{losses}")

    def on_progress(text: str) -> None:
        print_progress(story_line(monotonic_ns() - test.nodes.started_at, text))

    folder = os.path.commonpath([*cluster.folders.values()])
    print_progress(f"seed {settings.seed}, port {cluster.port}, in {folder}")
    test = ServerRun(cluster, settings, stop, on_fault, on_progress)
    test.run()
    return test
