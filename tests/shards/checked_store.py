"""Sharded store for tests of recovery, with a record of what each key should contain."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Any

from shards.memory_groups import keys_of
from support import WATCHDOG, eventually

from engine.kv.client import Store
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.sharding import shard_of
from engine.rpc import RetryingCall
from engine.runtime.blocking_client import CallRunner
from engine.sansio import Link, Nanos
from engine.shards.admin.group_records import shards_in_state
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.lookup import open_deployment
from engine.shards.messages import PART, Addressed, FetchShard, ShardPart, level_flags

KEYS_PER_SHARD = 5


class CheckedStore:
    """Store in a folder or with a cluster file, and the `expected` value of each key.

    As a context manager, it checks at the end the keys of all shards that a group serves, even if
    the block fails. The other shards may be lost, and requests for them would wait."""

    def __init__(self, location: str, shard_count: int) -> None:
        self.location, self.shard_count = location, shard_count
        self.expected: dict[bytes, bytes] = {}

    def __enter__(self) -> CheckedStore:
        return self

    def __exit__(self, *error: object) -> None:
        answers = filter(None, self.deployment.group_shards().values())
        served = {one.shard for group in answers for one in group.shards if one.state == "serving"}
        keys = [key for key in self.expected if shard_of(key, self.shard_count) in served]
        if keys:
            with self.connect() as client:
                values = {key: (found := client.get(key)) and found.value for key in keys}
            assert values == {key: self.expected[key] for key in keys}

    @property
    def deployment(self) -> Deployment:
        return open_deployment(self.location)

    def connect(self) -> Store:
        return Store(self.location, timeout=WATCHDOG)

    def write(self, value: str, shards: Iterable[int] | None = None) -> dict[bytes, bytes]:
        """Write a value to all keys of these shards, by default of all; return `expected`."""
        with self.connect() as client:
            for shard in range(self.shard_count) if shards is None else shards:
                for key in keys_of(shard, self.shard_count, KEYS_PER_SHARD):
                    client.put(key, value)
                    self.expected[key] = value.encode()
        return dict(self.expected)

    def expect_earlier(self, shards: Iterable[int], earlier: dict[bytes, bytes]) -> None:
        """Expect that these shards have gone back to an earlier state."""
        lost = set(shards)
        self.expected |= {k: v for k, v in earlier.items() if shard_of(k, self.shard_count) in lost}

    def check(self) -> None:
        """Check every key."""
        with self.connect() as client:
            assert {row.key: row.value for row in client.prefix("key ")} == self.expected

    def assign(self, *owners: int) -> None:
        """Assign the first shards to these groups, without waiting for them."""
        with self.deployment.connect_controller(WATCHDOG) as controller:
            for shard, group in enumerate(owners):
                controller.move(shard, group)

    def settle(self) -> tuple[int, ...]:
        """Wait until each shard is stored only by its owner, and return the owners."""

        def settled() -> tuple[int, ...]:
            store = self.deployment
            with store.connect_controller(WATCHDOG) as controller:
                newest = controller.query()
            answers = {group: one for group, one in store.group_shards().items() if one}
            stored = [
                (one.shard, group, one.state)
                for group, answer in answers.items()
                for one in answer.shards
            ]
            wanted = [(shard, owner, "serving") for shard, owner in enumerate(newest.owners)]
            is_current = all(answer.configuration == newest.number for answer in answers.values())
            return newest.owners if is_current and sorted(stored) == wanted else ()

        return eventually(settled, description="the moves to end")

    def freeze(self, shard: int, holder: int, receiver: int) -> None:
        """Move a shard to a stopped group, and let its holder hand it over, as if that group had
        been lost just after its last request."""
        store = self.deployment
        with store.connect_controller(WATCHDOG) as controller:
            since, registry = controller.move(shard, receiver).since[shard], controller.registry()
        assert registry is not None
        request = FetchShard(level_flags(CURRENT_LEVEL), receiver, shard, since, 0, 0, None)
        message = Addressed(registry.groups[holder], receiver, registry.groups[receiver], request)
        with closing(CallRunner(role="replica", timeout=WATCHDOG)) as runner:
            runner.run(_Fetch(store.endpoints(holder).peers[0], message, runner.timeout_ns))
        report = eventually(lambda: store.group_reports([holder])[holder])
        assert shard in shards_in_state({holder: report}, "frozen")


class _Fetch(RetryingCall):
    """Request for a small shard, whose first part is also its last."""

    def __init__(self, server: str, message: Addressed, timeout: Nanos | None) -> None:
        super().__init__(timeout, set())
        self._server, self._message = server, message

    def send_request(self, now: Nanos) -> None:
        self.send(self._server, self._message, read_only=True)

    def on_message(self, now: Nanos, link: Link, message: Any) -> None:
        if type(message) is ShardPart and message.status == PART:
            self.finish(message)

    def on_link_change(self, now: Nanos, link: Link, up: bool) -> None:
        self.retry_at(now)

    def timeout_text(self) -> str:
        return "The holder does not send the shard"
