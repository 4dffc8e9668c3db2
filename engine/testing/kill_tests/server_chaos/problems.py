"""Messages for a run that ends without a violation of its promise, for example because a node has
exited or does not answer. Their advice depends on what describes the system."""

from __future__ import annotations

import re
from collections.abc import Sequence

from engine.errors import UsageError
from engine.testing.kill_tests.server_chaos.clients import RequestFailed
from engine.testing.kill_tests.server_chaos.cluster import Cluster, RedisServer
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.load import NoReply
from engine.testing.kill_tests.server_chaos.nodes import BEFORE_FAULTS, NodeExited
from engine.testing.kill_tests.server_chaos.workload import READ

NO_ANSWER = r"(?i)connection ?refused|time(d| )? ?out|deadline|unreachable|no route to host"
"""Matches the errors of a user's client that a node may cause just by being slow to start."""


class SystemFailed(Exception):
    """The system under test has a bug, which the workload's own check does not show."""


def is_refusal(error: Exception | None) -> bool:
    """Return whether an error is an answer of the system, and not the lack of one."""
    return isinstance(error, RequestFailed) and not re.search(NO_ANSWER, str(error))


def of_exit(cluster: Cluster, ended: NodeExited, when: str, *, is_restart: bool) -> Exception:
    """Return the error for a node that has exited: SystemFailed, or NoVerdict if another process
    has taken its port."""
    if isinstance(cluster, RedisServer) and cluster.is_port_in_use():
        return NoVerdict(f"a process that engine did not start listens at port {cluster.port}")
    code = ended.code
    end = f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"
    name = f"node {ended.node}" if cluster.is_from_file else ended.node
    if is_restart:
        return SystemFailed(f"{name} did not start again {when}: it {end}")
    return SystemFailed(f"{name} {end} {when}")


def of_silence(cluster: Cluster, error: NoReply, when: str, seconds: float) -> NoVerdict:
    """Return the NoVerdict error for a node through which no request has succeeded, with advice on
    the likely cause."""
    advice = "if it is only slow, raise --patience"
    if error.last_error:
        advice = f"the last error was {error.last_error}"
    problem = _no_success(cluster, error)
    if not isinstance(cluster, RedisServer):
        if when == BEFORE_FAULTS and not error.others_work:
            advice += f"; {_advice_for_a_file(cluster, error)}"
    elif not cluster.address():
        problem = f"the server did not listen at 127.0.0.1:{cluster.port}"
        if cluster.is_port_in_use():
            advice = "the port is bound at another host, or by a process engine did not start"
        elif when == BEFORE_FAULTS:
            advice = "pass it {port}, or let it read $ENGINE_SERVER_PORT"
    return NoVerdict(f"{problem} for {seconds:g} s {when}: {advice}")


def of_ruin(cluster: Cluster, error: NoReply, when: str, seconds: float) -> SystemFailed:
    return SystemFailed(
        f"does not recover: {_no_success(cluster, error)} for {seconds:g} s {when}, nor after a "
        f"restart of all nodes; the last error was {error.last_error}"
    )


def _no_success(cluster: Cluster, error: NoReply) -> str:
    if error.others_work:
        return f"the key {error.key}, unlike others, could not be read"
    if not cluster.is_from_file:
        return f"the server completed no {'GET' if error.kind == READ else 'SET'}"
    return f"no {_method(cluster, is_read=error.kind == READ)} through {error.node} succeeded"


def _method(cluster: Cluster, *, is_read: bool) -> str:
    if cluster.outline.has_jobs:
        return "finished()" if is_read else "submit"
    return "get" if is_read else "put"


def _advice_for_a_file(cluster: Cluster, error: NoReply) -> str:
    if not is_refusal(error.last_error):
        return "a node must listen at node.host, and a slow one needs --patience"
    if cluster.outline.has_jobs or not re.search("(?i)key|not.?found|404", str(error.last_error)):
        if error.kind == READ or len(cluster.servers) == 1 or cluster.workers:
            return "if the system must be prepared first, do that in `def setup(nodes)`"
    elif error.kind == READ:
        return "get must return None for a missing key"
    return "if a node does not forward requests, its client must find the leader"


def of_setup(error: Exception, seconds: float) -> NoVerdict:
    return NoVerdict(f"setup(nodes) did not succeed within {seconds:g} s: {error}")


def of_check(error: Exception, when: str) -> Exception:
    if isinstance(error, RequestFailed):
        return SystemFailed(f"check(nodes) failed {when}: {error}")
    return NoVerdict(f"check(nodes) gave no result: {error}; if it is slow, raise --patience")


def of_left_out(clauses: Sequence[str], kinds: Sequence[str]) -> NoVerdict:
    rest = f"; the other faults found no failure, and --only {','.join(kinds)} tests just those"
    return NoVerdict("; ".join(clauses) + (rest if kinds else ""))


def of_idle_faults(cluster: Cluster, kind: str) -> NoVerdict:
    if not cluster.workers:
        return NoVerdict(f"no fault of the kind {kind} has met a request")
    return NoVerdict(
        f"no fault of the kind {kind} has met an unfinished job: let a job take 50 ms or more "
        "after submit has returned, and let finished() list it only afterwards"
    )


def of_outages(seconds: float) -> NoVerdict:
    return NoVerdict(
        f"the majority of the nodes wrote nothing during any fault of the others, within "
        f"{seconds:g} s each: if a failover takes longer, raise --fault-seconds"
    )


def of_client_without_nodes(cluster: Cluster) -> NoVerdict:
    return NoVerdict(
        f"no fault has met a request, since {_method(cluster, is_read=False)} succeeds while all "
        "nodes are down: let it wait for a node's reply, and raise an exception without one"
    )


def of_data_elsewhere(cluster: Cluster) -> NoVerdict:
    advice = "pass it {dir}, or let it read $ENGINE_SERVER_DIR"
    if cluster.is_from_file:
        advice = "pass it node.dir"
    return NoVerdict(f"the server keeps its data outside of the folder that loses power: {advice}")


def refusal(cluster: Cluster, reason: str, log_end: list[str]) -> UsageError:
    """Return the error for a node that has failed before it ever worked."""
    advice = (
        "check its log and its command" if cluster.is_from_file else "it must serve GET and SET"
    )
    error = UsageError(f"{reason[0].upper()}{reason[1:]}: {advice}.")
    error.add_note("\n".join(log_end))
    return error
