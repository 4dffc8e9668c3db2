"""Client core for one shard, which follows the shard from group to group."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from engine.errors import EngineError
from engine.kv.client.core import ClientCore
from engine.kv.client.group_directory import GroupReplicas
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.messages import FOREIGN_STORE, GetTime
from engine.kv.sharding import NO_GROUP, number_for
from engine.replica.client_messages import Rejected
from engine.sansio import SECOND, Nanos

STUCK_AFTER: Nanos = SECOND // 4
"""Time without a response to a shard's requests after which the client reads the shard
configuration again."""
REFUSAL_BACKOFF: Nanos = SECOND // 500
"""Base delay before a retry when groups repeatedly refuse a shard's requests, which means that the
shard is moving. The delay doubles with each further refusal."""
DOUBLINGS_MAX = 4
NOT_SERVED = "the group does not serve the shard"


class ShardCore(ClientCore):
    """Client logic, without I/O, for the requests and watches of one shard. It sends them to the
    group that is believed to serve the shard."""

    leader_cache: GroupReplicas

    def __init__(self, shard: int, group: GroupReplicas, rng: Random, contacted: set[str]) -> None:
        super().__init__(group.servers, rng)
        self.leader_cache, self.contacted = group, contacted
        self.shard = shard
        self._counter = 0
        self._time_request = GetTime(number_for(0, shard))
        self._refusals = 0
        """Number of "wrong shard" refusals since the last successful response."""
        self._refused_at: Nanos = 0
        self._refusal = ""
        """Reason that the current group gave when it last refused a request."""
        self._watch_failed_until: Nanos = 0
        self.search_at: Nanos = 0
        """Earliest time at which the client may again ask all other groups whether they serve this
        shard."""

    def new_number(self) -> int:
        self._counter += 1
        return number_for(self._counter, self.shard)

    @property
    def is_stuck(self) -> bool:
        """Return whether the shard's group seems not to serve it: a request has waited for
        `STUCK_AFTER` without any response from the group, or no replica serves the shard's watches.
        """
        if self.watch_registry.is_unserved or self.now < self._watch_failed_until:
            return True
        return self.now - self.responded_at > STUCK_AFTER and any(
            self.now - request.submitted_at > STUCK_AFTER for request in self._waiting_requests()
        )

    @property
    def is_idle(self) -> bool:
        """Return whether there are neither requests nor watches."""
        return not (self._unsent or self._in_flight or self.watch_registry.has_watches)

    def use_group(self, group: GroupReplicas) -> None:
        """Send all further requests to this group."""
        if group is not self.leader_cache:
            self.leader_cache, self._backoff_until, self._refusal = group, 0, ""

    def on_refused(self, server: str, numbers: Sequence[int], holder: GroupReplicas | None) -> None:
        """Retry the requests and watches that `server` has refused because its group does not serve
        the shard. If the refusal names another group, `holder`, switch to it."""
        frames = [self._in_flight.pop(number) for number in numbers if number in self._in_flight]
        for frame in frames:
            self._retry(frame, maybe_executed=False)
        for number in numbers:
            self._on_probe_reply(number, None)
        if self.watch_registry.on_refused(server, numbers, self.now):
            self._watch_failed_until = self.now + STUCK_AFTER
        if server not in self.leader_cache.servers:
            return  # the response of a group that is no longer asked
        if self._refused_at < self.responded_at:
            self._refusals = 0
        self._note_refusal(NOT_SERVED)
        self._refusals += 1
        if holder is not None:
            self.use_group(holder)
        elif server == self.leader_cache.server:  # it may run with the folder of another group
            self._try_next_server()
        if self._refusals > 1 or holder is None:
            delay = REFUSAL_BACKOFF << min(self._refusals, DOUBLINGS_MAX)
            self._backoff_until = self.now + delay

    def _on_rejected(self, server: str, message: Rejected) -> None:
        # A write that still waits for the store's time gets no rejection of its own.
        if message.reason == FOREIGN_STORE:
            self._note_refusal(FOREIGN_STORE)
        super()._on_rejected(server, message)

    def _note_refusal(self, reason: str) -> None:
        self._refusal, self._refused_at = reason, self.now

    def _avoid(self, server: str) -> None:
        super()._avoid(server)
        if self.watch_registry.has_watches:
            self._watch_failed_until = self.now + STUCK_AFTER

    def timeout_error(self, request: PendingRequest) -> EngineError:
        cache = self.leader_cache
        if cache.group == NO_GROUP:
            return request.timeout_error(f"no group owns shard {self.shard}", self.now)
        reachable = len(cache.connected & set(cache.servers))
        if reachable and self._refused_at >= request.submitted_at:
            request.rejection = request.rejection or self._refusal
        replicas = f"{reachable} of {len(cache.servers)} replicas reachable"
        place = f"group {cache.group}, for shard {self.shard}"
        return request.timeout_error(f"{replicas} in {place}", self.now)
