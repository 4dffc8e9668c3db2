"""The workload of keys, whose promise is that each key is a linearizable register."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from engine.errors import UsageError
from engine.testing.kill_tests.server_chaos.clients import LoadClient, LoadClients
from engine.testing.kill_tests.server_chaos.helper import NoVerdict
from engine.testing.kill_tests.server_chaos.load import FIRST_WRITES, LAST_WRITES, Load, NoReply
from engine.testing.kill_tests.server_chaos.nodes import NodeExited, Nodes, RunEnded
from engine.testing.kill_tests.server_chaos.violations import WrongKey, explain_all
from engine.testing.kill_tests.server_chaos.workload import READ, WRITE, ServerWorkload
from engine.verify.history import Operation
from engine.verify.linearizable import NOT_LINEARIZABLE, UNDECIDED, KeyResult, Limits, check
from engine.verify.models import Register


class KeyLoad(Load):
    """Sends the requests of a `ServerWorkload`, and checks their history after each fault."""

    def __init__(self, nodes: Nodes, seed: int) -> None:
        super().__init__(nodes)
        self.workload = ServerWorkload(seed, self._prefix, has_cas=self._cluster.outline.has_cas)
        self.results: list[KeyResult] = []
        """The checker's results for the keys that are not linearizable."""
        self.violations: list[WrongKey] = []
        self._unread: set[str] = set()
        """Keys that the majority side of a partition must still read before `take_over` lets it
        write."""

    def begin(self) -> None:
        self.read(self.workload.keys_to_read_back(), self._client_nodes, self._record_first_read)
        if self._cluster.is_from_file:
            with self.clients() as clients:
                self.write(clients, FIRST_WRITES)
            self._require_a_value()
        self._check()

    def check_after_fault(self) -> None:
        self.read_back(self.workload.keys_to_read_back())

    def check_all(self) -> None:
        self.read_back(list(self.workload.history))
        with self.clients() as clients:  # the last fault must not have left it read-only
            self.write(clients, LAST_WRITES)
        self._check()

    def violation(self) -> str:
        if not self.results:
            with suppress(NoVerdict):
                self._find_violations()
        history, nodes = self.workload.history, self._nodes
        self.violations = explain_all(self.results, history, nodes.faults, nodes.started_at)
        return next((f"{first.kind}: {first.what}" for first in self.violations), "")

    def await_reply(self, node: str) -> None:
        self.read(["ready"], [node], lambda _: None)

    def finds_data(self) -> bool:
        reads: list[Operation] = []
        with suppress(NoReply):  # the reads until then count
            self.read(self.workload.keys_to_read_back(), self._client_nodes, reads.append)
        return any(read.result is not None for read in reads)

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
            return self.workload.first_write(client.name, now)

        active = {client.node: client for client in clients.clients if not client.only_reads}
        for client in clients.clients:
            client.is_idle = client.node in nodes and client is not active[client.node]
        self._exchange(clients, request, lambda: int(not self._count_writes(nodes)), seconds)
        return self._count_writes(nodes) > 0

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
                self._nodes.starting.discard(client.node)
                record(operation)
                if operation.key in waiting:
                    waiting.remove(operation.key)

        readers = [one for node in nodes for one in self._clients_of(node)]
        for reader in readers:
            reader.pause = 0.0
        if len(self._cluster.servers) == 1:  # it may serve one connection at a time
            readers = readers[-1:]
        with LoadClients(readers, self._cluster.connect, on_end) as clients:
            if not self._exchange(clients, request, waiting.__len__, self._nodes.timeout):
                node, others_work = readers[0].node, len(waiting) < count
                error = clients.last_errors.get(node)
                raise NoReply(node, READ, error, min(waiting), others_work=others_work)

    def read_back(self, keys: list[str]) -> None:
        self.read(keys, self._client_nodes, self.workload.record)
        self._check()

    def _request(self, client: LoadClient, now: int) -> Operation:
        self.sent += 1
        if client.only_reads:
            return self.workload.recent_read(client.name, now)
        return self.workload.request(client.name, now)

    def _record(self, client: LoadClient, operation: Operation) -> None:
        super()._record(client, operation)
        self.workload.record(operation)
        is_new_read = operation.kind != WRITE and operation.called >= self._step_began
        if is_new_read and operation.completed and not client.only_reads:
            self._unread.discard(operation.key)

    def _require_a_value(self) -> None:
        """Read back keys that were just written, and raise UsageError if no node returns any value.
        That points to a mistake in the user's client."""
        keys, reads = self.workload.keys_to_read_back(), list[Operation]()
        for node in self._client_nodes:
            self.read(keys, [node], reads.append)
            if any(read.result is not None for read in reads):
                return
        raise UsageError(
            "The client's get returned None for all keys that were just written: let get return "
            "the value, and put write it."
        )

    def _record_first_read(self, read: Operation) -> None:
        if read.result is not None and self._cluster.is_from_file:
            raise UsageError(
                f"The client's get returned a value ({read.result!r}) for a key that was never "
                "written: return None, and not a text, for a missing key."
            )
        self.workload.record(read)

    def _check(self) -> None:
        """Check the keys that were used since the last check for linearizability, and raise
        RunEnded at a violation. Call it only while no request is pending."""
        self._find_violations()
        if not self.results:
            return
        # Read the keys through every node, to tell a lost write from a stale read.
        if len(self._client_nodes) > 1:
            keys = [result.key for result in self.results]
            with suppress(NodeExited, NoReply, NoVerdict):
                for node in self._client_nodes:
                    self.read(keys, [node], self.workload.record)
        raise RunEnded

    def _find_violations(self) -> None:
        results = check(self.workload.take_unchecked(), Register(), Limits(), explain=True)
        self.results = [one for one in results if one.verdict == NOT_LINEARIZABLE]
        for result in results:
            if result.verdict == UNDECIDED and not self.results:
                raise NoVerdict(f"{result.key} has too many writes of unknown outcome to check it")
