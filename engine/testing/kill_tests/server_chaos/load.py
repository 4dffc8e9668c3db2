"""Sends requests to the nodes under test, and waits for their replies.

Each step of the test ends after a number of replies instead of after a time, so a slow machine
checks as much per fault as a fast one.
"""

from __future__ import annotations

import os
from collections import defaultdict, deque
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from statistics import median
from time import monotonic, monotonic_ns

from engine.closeable import Closeable
from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients, RequestSource
from engine.testing.kill_tests.server_chaos.cluster_file import CHECK
from engine.testing.kill_tests.server_chaos.faults import ServerFault
from engine.testing.kill_tests.server_chaos.nodes import Nodes
from engine.testing.kill_tests.server_chaos.workload import WRITE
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
FIRST_WRITES = LAST_WRITES = 6


class NoReply(Exception):
    """No request of this kind through the node has succeeded within the timeout.

    For reads, `key` is one that could not be read, and `others_work` is True if some could.
    """

    def __init__(
        self,
        node: str,
        kind: str,
        last_error: Exception | None,
        key: str = "",
        *,
        others_work: bool = False,
    ) -> None:
        self.node, self.kind, self.last_error = node, kind, last_error
        self.key, self.others_work = key, others_work


class Load(Closeable):
    """Base class of the workloads, each of which sends its requests and checks one promise.

    Methods that wait raise RunEnded (also when the promise is broken), NodeExited or InvalidReply,
    and NoReply after `nodes.timeout` seconds without progress. They return early if a server is
    killed at a targeted file operation.
    """

    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self._cluster = nodes, nodes.cluster
        self._client_nodes = self._cluster.client_nodes()
        self._latencies: deque[int] = deque(maxlen=LATENCIES_KEPT)
        self._step_began = 0
        self._written: defaultdict[str, list[str]] = defaultdict(list)
        """The keys that each node's clients have written during the current wait for writes."""
        # The nodes may have kept the data of an earlier run outside of their folders.
        self._prefix = os.urandom(3).hex() + ("-" if self._cluster.is_from_file else ":")
        self.sent = 0
        """The number of random requests so far."""
        self.has_worked = False
        """True once the system has acknowledged a write, or its workers have finished a job."""

    # --- the promise -----------------------------------------------------------------------------

    def begin(self) -> None:
        """Make sure that the system and the user's client work without faults."""
        raise NotImplementedError

    def check_after_fault(self) -> None:
        raise NotImplementedError

    def check_after_kind(self) -> None:
        """Check what takes too long to be checked after each fault."""

    def check_all(self) -> None:
        raise NotImplementedError

    def violation(self) -> str:
        """Return how the requests so far break the promise, or "". It sends no request."""
        raise NotImplementedError

    def await_reply(self, node: str) -> None:
        """Wait until a node answers a read that is not recorded."""
        raise NotImplementedError

    def finds_data(self) -> bool:
        """Return whether the nodes still return anything that was written, without recording it."""
        raise NotImplementedError

    def _request(self, client: LoadClient, now: int) -> Operation | None:
        raise NotImplementedError

    # --- requests --------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the clients that the workload keeps, if any."""

    def clients(self) -> AbstractContextManager[LoadClients]:
        """Return new clients, whose operations are recorded."""
        clients = [one for node in self._client_nodes for one in self._clients_of(node)]
        return LoadClients(clients, self._cluster.connect, self._record)

    def lead_up_to(self, clients: LoadClients, fault: ServerFault) -> None:
        """Send the requests that come before a fault."""
        self.write(clients, fault.writes)

    def write(self, clients: LoadClients, count: int) -> None:
        """Send random requests until `count` new writes are acknowledged, including at least one
        through each node. Some requests are left open, so that the next fault can hit them."""
        self._begin_step()

        def silent_nodes() -> list[str]:
            return [node for node in self._client_nodes if not self._written[node]]

        def missing() -> int:
            return max(0, count - self._count_writes(self._client_nodes)) + len(silent_nodes())

        if not self._exchange(clients, self._request, missing, self._nodes.timeout):
            node = (silent_nodes() or self._client_nodes)[0]
            raise NoReply(node, WRITE, clients.last_errors.get(node))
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

    def send(self, clients: LoadClients) -> None:
        """Receive the replies that have arrived, and send a random request from each idle
        client."""
        clients.receive(0)
        clients.send(self._request)

    def wait(self, clients: LoadClients, seconds: float) -> None:
        """Let a fault last for `seconds`."""
        self._nodes.stop_event.wait(seconds)

    def count_met(self, clients: LoadClients, victims: Collection[str]) -> int:
        """Return the number of requests that a fault has met, right after it has begun."""
        return clients.count_open()

    def try_request(self, node: str, kind: str, key: str, seconds: float, *, once: bool) -> None:
        """Send a request that is not recorded, `once` or until it succeeds. Raises NoReply if it
        has not succeeded after `seconds`."""
        ended: list[Operation] = []

        def request(client: LoadClient, now: int) -> Operation:
            return Operation(client.name, kind, key, "v0" if kind == WRITE else (), now)

        def missing() -> int:
            return int(not ((once and clients.last_errors) or any(one.completed for one in ended)))

        client = self._clients_of(node)[:1]
        with LoadClients(
            client, self._cluster.connect, lambda _, one: ended.append(one)
        ) as clients:
            self._exchange(clients, request, missing, seconds)
            if not any(one.completed for one in ended):
                raise NoReply(node, kind, clients.last_errors.get(node), key)

    def call_hook(self, name: str) -> Exception | None:
        """Call `setup` of the user's file until it returns, or `check` once. Return the last error
        if it has not succeeded within the timeout."""
        client = LoadClient(name, self._client_nodes[0])

        def has_returned() -> bool:
            return bool(client.connection and client.connection.is_ready)

        def missing() -> int:
            return int(not (has_returned() or (name == CHECK and clients.last_errors)))

        connect = partial(self._cluster.connect, hook=name)
        with LoadClients([client], connect, self._record) as clients:
            self._exchange(clients, lambda *_: None, missing, self._nodes.timeout)
            if has_returned():
                return None
            return clients.last_errors.get(client.node, TimeoutError("the call did not return"))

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
            client.connect_timeout = self._request_timeout(is_patient=True)
        clients[-1].only_reads = not is_alone
        return clients

    def _request_timeout(self, is_patient: bool) -> float:
        call_timeout = self._nodes.timeout / CALLS_PER_TIMEOUT
        if is_patient:
            return call_timeout
        # It grows while a step lasts, in case that the nodes have become slower.
        step_nanos = monotonic_ns() - self._step_began
        latency = median(self._latencies or [0])
        seconds = max(HASTY_LATENCIES * latency, step_nanos * HASTY_SHARE) / 1e9
        return min(call_timeout, max(HASTY_SECONDS_MIN, seconds))

    def _record(self, client: LoadClient, operation: Operation) -> None:
        """Count a request that has ended. Subclasses also record it."""
        if operation.returned is None:
            return
        self._nodes.starting.discard(client.node)
        if operation.kind == WRITE:
            self.has_worked |= not self._cluster.workers
            self._latencies.append(operation.returned - operation.called)
            if operation.called >= self._step_began:
                self._written[client.node].append(operation.key)

    def _begin_step(self) -> None:
        self._step_began = monotonic_ns()
        self._written.clear()

    def _count_writes(self, nodes: Collection[str]) -> int:
        return sum(len(self._written[node]) for node in nodes)

    def _exchange(
        self,
        clients: LoadClients,
        source: RequestSource,
        missing: Callable[[], int],
        timeout: float,
    ) -> bool:
        """Let the clients send requests from `source` until `missing()`, the number of replies that
        are still needed, is 0. Stop early if a planned kill at a file operation hits a server.

        Return False if `missing()` stays the same for `timeout` seconds, and otherwise True.
        """
        before, deadline = 0, 0.0
        while (count := missing()) > 0:
            if not self._nodes.are_running():
                return True
            if count != before:
                before, deadline = count, monotonic() + timeout
            elif monotonic() > deadline:
                return False
            clients.send(source)
            clients.receive()
        return True
