"""Sends requests to the nodes under test, and waits for their replies.

Each step of the test ends after a number of replies instead of after a time, so a slow machine
checks as much per fault as a fast one.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from statistics import median
from threading import Event
from time import monotonic, monotonic_ns

from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients
from engine.testing.kill_tests.server_chaos.cluster import Cluster
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE, ServerWorkload
from engine.verify.history import Operation

CLIENTS_OF_ONE_NODE = 6
"""Number of clients if there is only one node. A server with the usual listen backlog of 5 can take
this many connections at once."""
CLIENTS_PER_NODE = 4
PAUSE_SECONDS = 0.02
"""Mean pause between the requests of each client of a cluster. It leaves processor time for a node
that is starting."""
CALLS_PER_TIMEOUT = 6
"""Number of calls of the user's client that can time out in a row within the run's timeout. Each
call gets this fraction of that timeout."""
HASTY_SECONDS_MIN, HASTY_LATENCIES, HASTY_SHARE = 0.15, 10, 0.2
"""Determine the timeout of a hasty client, one that gives up early. It is the largest of
`HASTY_SECONDS_MIN`, `HASTY_LATENCIES` times the median latency, and `HASTY_SHARE` of the time that
the current step has taken."""
LATENCIES_KEPT = 100


class RunEnded(Exception):
    """The run was stopped, or has found a violation."""


class NodeExited(Exception):
    """A node has ended by itself."""

    def __init__(self, node: str) -> None:
        self.node = node


class NoReply(Exception):
    """No request of this kind through the node has succeeded within the timeout. If only some keys
    could not be read, `key` names one of them."""

    def __init__(self, node: str, kind: str, last_error: str, key: str = "") -> None:
        self.node, self.kind, self.last_error, self.key = node, kind, last_error, key


class Load:
    """Sends a workload's requests to the nodes, and waits for the replies.

    Methods that wait raise RunEnded, NodeExited or InvalidReply, and NoReply after `timeout`
    seconds without progress. They return early if a server is killed at a targeted file operation.
    """

    def __init__(
        self, cluster: Cluster, workload: ServerWorkload, timeout: float, stop_event: Event
    ) -> None:
        self._cluster, self._workload = cluster, workload
        self._timeout, self._stop_event = timeout, stop_event
        self._call_timeout = timeout / CALLS_PER_TIMEOUT
        self._latencies: deque[int] = deque(maxlen=LATENCIES_KEPT)
        self._step_began = 0
        self._written: defaultdict[str, list[str]] = defaultdict(list)
        """The keys that each node's clients have written during the current wait for writes."""
        self._unread: set[str] = set()
        """Keys that the majority side of a partition must still read before `take_over` lets it
        write."""
        self.sent = 0
        """The number of random requests so far."""
        self.starting: set[str] = set()
        """Nodes that were started or restarted and have not answered a request since. The caller
        adds a node when it starts it."""

    def clients(self) -> LoadClients:
        """Return new clients of all nodes, which record their operations in the workload."""
        clients = [one for node in self._cluster.servers for one in self._clients_of(node)]
        return LoadClients(clients, self._cluster.connect, self._record)

    def write(self, clients: LoadClients, count: int) -> None:
        """Send random requests until `count` new writes are acknowledged, including at least one
        through each node. Some requests are left open, so that the next fault can hit them."""
        self._begin_step()

        def silent_nodes() -> list[str]:
            return [node for node in self._cluster.servers if not self._written[node]]

        def missing() -> int:
            return max(0, count - self._count_writes(self._cluster.servers)) + len(silent_nodes())

        if not self._exchange(clients, self._request, missing, self._timeout):
            node = next(iter(silent_nodes() or self._cluster.servers))
            raise NoReply(node, WRITE, clients.last_errors.get(node, ""))
        self.send(clients)

    def write_through(
        self, clients: LoadClients, nodes: Collection[str], count: int, seconds: float
    ) -> bool:
        """Send random requests until `count` new writes through these nodes are acknowledged, for
        at most `seconds`. Return whether at least one was."""
        self._begin_step()
        self._exchange(
            clients, self._request, lambda: int(self._count_writes(nodes) < count), seconds
        )
        return self._count_writes(nodes) > 0

    def take_over(self, clients: LoadClients, nodes: Collection[str], seconds: float) -> bool:
        """Wait until these nodes, the majority side of a partition, serve requests. Return whether
        they do within `seconds`.

        Their clients first read the keys that were written last, and then write one new key. These
        nodes get few requests, and the cut-off nodes get many. So a leader that was cut off ends up
        with a longer log than its successor, which tests the elections that follow.
        """
        self._unread = {keys[-1] for keys in self._written.values() if keys}
        self._begin_step()

        def request(client: LoadClient, now: int) -> Operation:
            if client.node not in nodes:
                return self._request(client, now)
            if self._unread:
                return Operation(client.name, READ, min(self._unread), (), now)
            return self._workload.first_write(client.name, now)

        active = {client.node: client for client in clients.clients if not client.only_reads}
        for client in clients.clients:
            client.is_idle = client.node in nodes and client is not active[client.node]
        self._exchange(clients, request, lambda: int(not self._count_writes(nodes)), seconds)
        return self._count_writes(nodes) > 0

    def send(self, clients: LoadClients) -> None:
        """Receive the replies that have arrived, and send a random request from each idle
        client."""
        clients.receive(0)
        clients.send(self._request)

    def read(
        self, keys: Iterable[str], nodes: Collection[str], record: Callable[[Operation], None]
    ) -> None:
        """Read each key through one of these nodes, and pass each completed read to `record`."""
        waiting = deque(keys)
        count = len(waiting)
        self._begin_step()

        def request(client: LoadClient, now: int) -> Operation:
            waiting.rotate(-1)  # a key gets its turn again, in case that this client hangs
            return Operation(client.name, READ, waiting[-1], (), now)

        def on_end(client: LoadClient, operation: Operation) -> None:
            if operation.completed:
                self.starting.discard(client.node)
                record(operation)
                if operation.key in waiting:
                    waiting.remove(operation.key)

        readers = [one for node in nodes for one in self._clients_of(node)]
        for reader in readers:
            reader.pause = 0.0
        if len(self._cluster.servers) == 1:  # it may serve one connection at a time
            readers = readers[-1:]
        with LoadClients(readers, self._cluster.connect, on_end) as clients:
            if not self._exchange(clients, request, waiting.__len__, self._timeout):
                node, key = readers[0].node, min(waiting) if len(waiting) < count else ""
                raise NoReply(node, READ, clients.last_errors.get(node, ""), key)

    def can_write(self, key: str, seconds: float) -> bool:
        """Try one write that is not recorded in the history, and return whether it succeeds within
        `seconds`."""
        ended: list[Operation] = []

        def request(client: LoadClient, now: int) -> Operation:
            return Operation(client.name, WRITE, key, "v0", now)

        client = self._clients_of(next(iter(self._cluster.servers)))[0]
        with LoadClients([client], self._cluster.connect, lambda _, one: ended.append(one)) as one:
            self._exchange(one, request, lambda: int(not (ended or one.last_errors)), seconds)
        return any(operation.completed for operation in ended)

    def _clients_of(self, node: str) -> list[LoadClient]:
        """Return new clients for one node.

        With a user's cluster file, they have different roles. The first has a long timeout, so it
        gets the reply to a request that a fault has delayed. The others give up early, so they
        notice at once when the node works again. If there are several nodes, the last client only
        reads, so it keeps going where writes hang.
        """
        if not self._cluster.is_from_file:
            return [LoadClient(number + 1, node) for number in range(CLIENTS_OF_ONE_NODE)]
        is_alone = len(self._cluster.servers) == 1
        count, pause = (CLIENTS_OF_ONE_NODE, 0.0) if is_alone else (CLIENTS_PER_NODE, PAUSE_SECONDS)
        clients = [LoadClient(f"{node}/{number + 1}", node, pause) for number in range(count)]
        for client in clients:
            client.request_timeout = partial(self._request_timeout, client is clients[0])
            client.connect_timeout = self._call_timeout
        clients[-1].only_reads = not is_alone
        return clients

    def _request_timeout(self, is_patient: bool) -> float:
        if is_patient:
            return self._call_timeout
        # It grows while a step lasts, in case that the nodes have become slower.
        step_nanos = monotonic_ns() - self._step_began
        latency = median(self._latencies or [0])
        seconds = max(HASTY_LATENCIES * latency, step_nanos * HASTY_SHARE) / 1e9
        return min(self._call_timeout, max(HASTY_SECONDS_MIN, seconds))

    def _request(self, client: LoadClient, now: int) -> Operation:
        self.sent += 1
        if client.only_reads:
            return self._workload.recent_read(client.name, now)
        return self._workload.request(client.name, now)

    def _record(self, client: LoadClient, operation: Operation) -> None:
        self._workload.record(operation)
        if operation.returned is None:
            return
        self.starting.discard(client.node)
        if operation.kind == WRITE:
            self._latencies.append(operation.returned - operation.called)
        if operation.called >= self._step_began:
            if operation.kind == WRITE:
                self._written[client.node].append(operation.key)
            elif not client.only_reads:
                self._unread.discard(operation.key)

    def _begin_step(self) -> None:
        self._step_began = monotonic_ns()
        self._written.clear()

    def _count_writes(self, nodes: Collection[str]) -> int:
        return sum(len(self._written[node]) for node in nodes)

    def _exchange(
        self,
        clients: LoadClients,
        source: Callable[[LoadClient, int], Operation],
        missing: Callable[[], int],
        timeout: float,
    ) -> bool:
        """Let the clients send requests from `source` until `missing()`, the number of replies that
        are still needed, is 0. Stop early if a planned kill at a file operation hits a server.

        Return False if `missing()` stays the same for `timeout` seconds, and otherwise True.
        """
        before, deadline = 0, 0.0
        while (count := missing()) > 0:
            if self._stop_event.is_set():
                raise RunEnded
            for node, server in self._cluster.servers.items():
                if not server.is_down and server.has_ended():
                    if server.killed_at:
                        return True
                    raise NodeExited(node)
            if count != before:
                before, deadline = count, monotonic() + timeout
            elif monotonic() > deadline:
                return False
            clients.send(source)
            clients.receive()
        return True
