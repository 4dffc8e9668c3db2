"""Sharded stores whose replicas are started one by one and connected from Python, so that no check
of folders protects them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from shards.memory_groups import keys_of
from support import WATCHDOG, eventually

from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.client.store import Store
from engine.kv.sharding import GroupEndpoints, ShardedEndpoints
from engine.shards.admin.group_reports import GroupReport, ask_groups
from engine.shards.controller import ShardController
from engine.shards.group_client import enable_sharding
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.chaos.replica_group import ReplicaGroup

SHARDS = 4
KEYS = [keys_of(shard, SHARDS, 1)[0] for shard in range(SHARDS)]
"""One key of each shard."""
PLACES = "controller", "one", "two", "three", "other"
"""Names of the addresses at which parts may run."""


class Part:
    """Group or controller with one replica, which has a disk of its own and runs at `place`."""

    is_up = False

    def __init__(self, cluster: Cluster, folder: Path, place: str) -> None:
        folder.mkdir()
        flags = "--segment-bytes", "65536", "--redis", "0"
        self.replicas = ReplicaGroup(
            folder, 1, flags=flags, cluster=cluster, prefix=place, admin_seconds=WATCHDOG
        )
        (self.name,) = self.replicas.names
        self.folder = self.replicas.data_dir(self.name)
        clients = self.replicas.client_address(self.name)
        self.endpoints = GroupEndpoints((clients,), (cluster.address(self.name),))

    def start(self) -> Part:
        self.replicas.start(self.name)
        self.is_up = True
        return self

    def stop(self) -> None:
        self.is_up = False
        self.replicas.kill(self.name)

    def log(self) -> str:
        return self.replicas.cluster.node(self.name).stderr_text()

    def report(self) -> GroupReport | None:
        """Return the report of a group that has a leader."""
        report = ask_groups({0: self.endpoints.clients})[0]
        return report if report and report.shards.leads else None

    def wait_for_refusal(self, words: str) -> GroupReport:
        """Wait until the group reports a refusal with these words, and has logged it."""

        def refused() -> GroupReport | None:
            report = self.report()
            return report if report and words in report.refusal else None

        eventually(lambda: words in self.log(), description=f"{words!r} in the log")
        return eventually(refused, description=f"a refusal with {words!r}")

    def redis_address(self) -> tuple[str, int]:
        host, port = eventually(lambda: self.replicas.status(self.name)).redis.split(":")
        return host, int(port)

    def become_group(self, number: int, controller: Part, *, holds_all: bool = False) -> None:
        store = resolve_cluster(",".join(self.replicas.admin_addresses()))
        eventually(store.statuses)
        store.wait_for_leader(WATCHDOG)
        enable_sharding(store, number, SHARDS, controller.endpoints.peers, holds_all=holds_all)


class Machine:
    """Processes of one test."""

    def __init__(self, cluster: Cluster, folder: Path, stack: ExitStack) -> None:
        self._cluster, self._folder, self.stack = cluster, folder, stack
        self.parts: list[Part] = []
        for place in PLACES:  # a process can reach only those that have a name when it starts
            cluster.address(f"{place}0")

    def new_part(self, place: str) -> Part:
        """Start a store with an empty disk."""
        part = Part(self._cluster, self._folder / f"disk-{len(self.parts)}", place)
        self.parts.append(part)
        self.stack.callback(part.replicas.close)
        return part.start()


class HandStartedStore:
    """Store that was converted to group 1 and has got a second group. Each key has `value`."""

    def __init__(
        self,
        machine: Machine,
        value: bytes = b"ours",
        places: tuple[str, ...] = PLACES[:3],
        *,
        has_identities: bool = True,
    ) -> None:
        self.has_identities, self._machine = has_identities, machine
        self.expected = [value] * SHARDS
        """Value that each of `KEYS` must have."""
        self.controller_part, *groups = map(machine.new_part, places)
        self.groups = dict(enumerate(groups, 1))
        controller = ShardController(self.controller_part.endpoints.clients, timeout=WATCHDOG)
        self.controller = machine.stack.enter_context(controller)
        controller.create(SHARDS, self.controller_part.endpoints.peers, {1: groups[0].endpoints})
        for number, group in self.groups.items():
            group.become_group(number, self.controller_part, holds_all=number == 1)
            controller.join({number: group.endpoints})
        with self.connect() as client:
            for key in KEYS:
                client.put(key, value)
        self.settle()

    def connect(self, *groups: int, timeout: float = WATCHDOG) -> Store:
        """Return a new client that knows these groups, by default all."""
        parts = [self.groups[number] for number in groups or self.groups]
        return Store(ShardedEndpoints(part.endpoints.clients[0] for part in parts), timeout=timeout)

    def shards_of(self, group: int) -> list[int]:
        return [at for at, owner in enumerate(self.controller.query().owners) if owner == group]

    def values(self) -> list[bytes | None]:
        with self.connect() as client:
            return [found and found.value for found in map(client.get, KEYS)]

    def heal(self) -> None:
        """Stop all other parts of the machine, start those of this store that were stopped, and
        settle. Fails at once if a replica has crashed."""
        own = [self.controller_part, *self.groups.values()]
        for part in self._machine.parts:
            if part.is_up and part not in own:
                part.stop()
        for part in own:
            if not part.is_up or not part.replicas.running():
                part.start()
        assert not (crashes := self.controller_part.replicas.cluster.crashes()), crashes
        self.settle()

    def wait_until_adopted(self, group: int) -> None:
        number, part = self.controller.query().number, self.groups[group]
        eventually(lambda: (report := part.report()) and report.shards.configuration == number)

    def settle(self) -> None:
        """Wait until each group is admitted, and has only the shards that it owns."""
        for number, part in self.groups.items():
            self.wait_until_adopted(number)
            owned = [(shard, "serving") for shard in self.shards_of(number)]

            def has_settled(part: Part = part, owned: list[tuple[int, str]] = owned) -> bool:
                report = part.report()
                if report is None or not report.is_admitted:
                    return False
                registry = report.registry
                if self.has_identities and not (
                    registry and all(map(registry.identity_of, self.groups))
                ):
                    return False
                return [one[:2] for one in report.shards.shards] == owned

            eventually(has_settled, description=f"group {number} to have {owned}")


@contextmanager
def new_machine(folder: Path) -> Iterator[Machine]:
    """Run the processes that the block starts until its end."""
    with Cluster(folder) as cluster, ExitStack() as stack:
        yield Machine(cluster, folder, stack)
