"""Simulated clients: each runs its script one operation at a time and records a history."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.errors import EngineError
from engine.record import Record
from engine.rpc import RetryingCall
from engine.sansio import Nanos
from engine.testing.simulator.cluster import PlannedCluster
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History
from engine.verify.linearizable import Model, find_nonlinearizable_key


class ClientOperation(Record):
    """Operation of a client's script."""

    kind: str
    key: str
    argument: str = ""


class Client:
    """Client process that runs a script.

    `make_call` creates the call of an operation. The client waits for each response without a time
    limit. `failure` is an error that no retry can fix; the client stops there.
    """

    def __init__(
        self,
        cluster: ClientCluster,
        number: int,
        script: Sequence[ClientOperation],
        make_call: Callable[[ClientOperation], RetryingCall[Any]],
    ) -> None:
        self.number, self.name = number, f"client {number}"
        self.failure: EngineError | None = None
        self._cluster, self._history = cluster, cluster.history
        self._remaining = list(script)
        self._make_call = make_call
        self._call = self._start_next()
        self._process = cluster.start(self.name, "client", self._call)
        self._process.after_iteration = self._check_outcome

    @property
    def done(self) -> bool:
        return self.failure is not None or (not self._remaining and self._call.outcome is not None)

    def _start_next(self) -> RetryingCall[Any]:
        operation = self._remaining.pop(0)
        self._history.call(self._cluster.queue.now, self.number, *operation)
        self._cluster.queue.log(self.name, "calls", *operation)
        return self._make_call(operation)

    def _check_outcome(self) -> None:
        outcome = self._call.outcome
        if outcome is None or self._process.core is not self._call or self.failure is not None:
            return
        now = self._cluster.queue.now
        self._cluster.queue.log(self.name, "returns", outcome.answer, outcome.error or "")
        self._process.core = IdleCall(self._call)
        if outcome.error is not None:
            self.failure = outcome.error
            self._history.abandon(self.number)
            return
        self._history.finish(now, self.number, outcome.answer)
        if self._remaining:
            self._cluster.queue.schedule_random(self._cluster.plan["think"], self._continue)

    def _continue(self) -> None:
        self._call = self._start_next()
        self._process.core = self._call
        self._process.wake()


class ClientCluster(PlannedCluster):
    """Cluster with clients; "think" in its plan is the mean pause between two operations."""

    model: Model
    """Sequential model of a key, which the history of the clients must match."""
    history: History
    clients: list[Client]

    def run_clients(self, deadline: Nanos) -> bool:
        """Run until every client is done or the deadline has passed, and check the history.
        Returns whether all clients are done."""
        while not all(client.done for client in self.clients):
            if not self.queue.step() or self.queue.now > deadline:
                break
        key = find_nonlinearizable_key(self.history.operations(), self.model)
        if key is not None:
            raise InvariantViolation(f"the history of {key} is not linearizable")
        for client in self.clients:
            if client.failure is not None:
                raise InvariantViolation(f"a client failed: {client.failure}")
        return all(client.done for client in self.clients)


class IdleCall(RetryingCall[None]):
    """Stands in for a client's call while it has no operation pending. It tracks connections and
    sends nothing."""

    def __init__(self, call: RetryingCall[Any]) -> None:
        super().__init__(None, call.connected)
        self.finish(None)
