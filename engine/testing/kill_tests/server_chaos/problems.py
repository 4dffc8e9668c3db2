"""Error messages for a node that has exited or does not answer. Their advice depends on whether the
test was given a command or a cluster file."""

from __future__ import annotations

import re

from engine.errors import UsageError
from engine.testing.kill_tests.server_chaos.cluster import Cluster, RedisServer
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.load import NoReply
from engine.testing.kill_tests.server_chaos.workload import READ

BEFORE_FAULTS = "before any fault"


class NodeFailed(Exception):
    """A node has ended by itself, which is a bug of the system under test."""


def of_exit(cluster: Cluster, node: str, when: str, *, is_restart: bool) -> Exception:
    """Return the error for a node that has exited: NodeFailed, or NoVerdict if another process has
    taken its port."""
    if isinstance(cluster, RedisServer) and cluster.is_port_in_use():
        return NoVerdict(f"a process that engine did not start listens at port {cluster.port}")
    code = cluster.servers[node].exit_code or 0
    end = f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"
    name = f"node {node}" if cluster.is_from_file else node
    if is_restart:
        return NodeFailed(f"{name} did not start again {when}: it {end}")
    return NodeFailed(f"{name} {end} {when}")


def of_silence(cluster: Cluster, error: NoReply, when: str, seconds: float) -> NoVerdict:
    """Return the NoVerdict error for a node through which no request has succeeded, with advice on
    the likely cause."""
    advice = "if it is only slow, raise --patience"
    if error.last_error:
        advice = f"the last error was {error.last_error}"
    if error.key:
        problem = f"the key {error.key}, unlike others, could not be read"
    elif not isinstance(cluster, RedisServer):
        problem = f"no {'get' if error.kind == READ else 'put'} through {error.node} succeeded"
        if when == BEFORE_FAULTS:
            advice += f"; {_advice_for_a_file(cluster, error)}"
    elif cluster.address():
        problem = f"the server completed no {'GET' if error.kind == READ else 'SET'}"
    else:
        problem = f"the server did not listen at 127.0.0.1:{cluster.port}"
        if cluster.is_port_in_use():
            advice = "the port is bound at another host, or by a process engine did not start"
        elif when == BEFORE_FAULTS:
            advice = "pass it {port}, or let it read $ENGINE_SERVER_PORT"
    return NoVerdict(f"{problem} for {seconds:g} s {when}: {advice}")


def _advice_for_a_file(cluster: Cluster, error: NoReply) -> str:
    if error.kind == READ and re.search("refused|did not return", error.last_error, re.IGNORECASE):
        return "a node must listen at node.host, and not at 127.0.0.1"
    if error.kind == READ:
        return "get must return None for a missing key"
    if len(cluster.servers) > 1:
        return "if a node does not forward requests, its client must find the leader"
    return "put must return without an exception"


def of_outages(seconds: float) -> NoVerdict:
    return NoVerdict(
        f"the majority of the nodes wrote nothing during any fault of the others, within "
        f"{seconds:g} s each: if a failover takes longer, raise --fault-seconds"
    )


def of_data_elsewhere(cluster: Cluster) -> NoVerdict:
    advice = "pass it {dir}, or let it read $ENGINE_SERVER_DIR"
    if cluster.is_from_file:
        advice = "pass it node.dir"
    return NoVerdict(f"the server keeps its data outside of the folder that loses power: {advice}")


def refusal(cluster: Cluster, reason: str, log_end: list[str]) -> UsageError:
    """Return the error for a node that has failed before its first write."""
    advice = "correct its command" if cluster.is_from_file else "it must serve GET and SET"
    error = UsageError(f"{reason[0].upper()}{reason[1:]}: {advice}.")
    error.add_note("\n".join(log_end))
    return error
