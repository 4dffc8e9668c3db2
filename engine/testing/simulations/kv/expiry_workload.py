"""Client of the simulated store that puts keys with a ttl, and reads and compares them."""

from __future__ import annotations

from typing import Any

from engine.kv import commands
from engine.kv.client import operations
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.kv.expiry_checker import EXPIRING_PREFIX, ExpiringPut
from engine.testing.simulations.kv.workload import Lane, PlannedRequest, SimulatedClient
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation

KEYS = 12
PERIOD: Nanos = 200 * MILLISECOND
"""Interval at which the deadlines of the test's keys fall. Many keys expire at the same moment, so
their deletion lags behind their expiry."""
_RANGE = EXPIRING_PREFIX, commands.prefix_end(EXPIRING_PREFIX)
_MISSING = commands.MOD, commands.EQUAL, 0


class ExpiryClient(SimulatedClient):
    """Client process whose requests are about the keys with `EXPIRING_PREFIX`."""

    def _choose_request(self) -> PlannedRequest:
        key = EXPIRING_PREFIX + b"%d" % self.rng.randrange(KEYS)
        kind = self.rng.choice(("put", "put", "put", "get", "get", "compare", "range"))
        if kind == "put":
            return self._make_put(key)
        if kind == "get":
            return PlannedRequest("get expiring", operations.get(key), subject=key)
        if kind == "compare":
            request = operations.txn([commands.compare(key, *_MISSING)], [], [commands.get(key)])
            return PlannedRequest("compare expiring", request)
        return PlannedRequest("range", operations.page(*_RANGE), subject=_RANGE)

    def _make_put(self, key: bytes) -> PlannedRequest:
        now, token = self.cluster.queue.now, self.new_token()
        ttl = (1 + (PERIOD - now % PERIOD) // MILLISECOND) * MILLISECOND
        self.cluster.store_checker.expiry.puts[token] = ExpiringPut(ttl, now)
        request = operations.put_with_ttl(key, token, 0, ttl / SECOND)
        return PlannedRequest("put expiring", request, tokens=(token,))

    def _on_succeeded(
        self, lane: Lane, planned: PlannedRequest, response: tuple[Any, ...], result: Any
    ) -> None:
        super()._on_succeeded(lane, planned, response, result)
        checker, found = self.cluster.store_checker, []
        if planned.kind == "put expiring":
            checker.expiry.puts[planned.tokens[0]].acknowledged_at = self.cluster.queue.now
        elif planned.kind == "get expiring":
            checker.check_get(lane.name, planned.subject, response)
            found = [] if result is None else [result.value]
        elif planned.kind == "compare expiring" and not result.succeeded:
            (answer,) = result.answers
            if answer[0] != commands.OK:
                raise InvariantViolation(f"11: {lane.name} compares a key that it cannot read")
            found = [answer[2]]
        elif planned.kind == "range":
            found = [row.value for row in result.found]
        for value in found:
            checker.expiry.check_found(lane.name, value, lane.called_at)
