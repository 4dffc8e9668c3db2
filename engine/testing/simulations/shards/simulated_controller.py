"""Simulated shard controller. Its replicas run the production code that stores configurations and
admits groups, but share one log instead of using Raft."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.kv import commands
from engine.kv.messages import Configuration, GetConfiguration
from engine.kv.sharding import ShardConfiguration
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Event, Nanos, Ready, Received, Send
from engine.shards.admission import ControllerStore
from engine.shards.controller import configuration_writes, registry_write
from engine.shards.messages import WITHOUT_ADMISSION, Admission, GetAdmission
from engine.shards.registry import Registry, new_identity
from engine.testing.simulations.raft.simulated_node import GROUP


class ControllerLog:
    """Committed entries of a controller, and the configurations in them."""

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self.random_bytes = random_bytes
        self.entries: list[bytes] = []
        self.configurations: list[ShardConfiguration] = []
        self.audience: set[str] | None = None
        """Identities of the groups whose requests for admission this controller answers; None for
        all groups."""

    def append(self, *writes: commands.Command) -> None:
        """Commit an entry."""
        frame = commands.pack_frame(0, *[commands.request(b"", 1, write) for write in writes])
        self.entries.append(commands.pack_entry(GROUP, 0, [(0, frame)]))

    def publish(self, configuration: ShardConfiguration) -> None:
        """Add a configuration; the first one creates the store."""
        writes = configuration_writes(configuration)
        if not self.configurations:
            writes.append(registry_write(Registry(new_identity(self.random_bytes), {})))
        self.append(*writes)
        self.configurations.append(configuration)


class SimulatedController:
    """Core of a controller's replica. A follower applies new entries only at `catch_up`."""

    def __init__(self, log: ControllerLog, *, leads: bool = True) -> None:
        self._leads = leads
        self._sends: list[Send] = []
        self.replace_log(log)

    def replace_log(self, log: ControllerLog) -> None:
        """Restart this controller replica from another log, as if its disk had been swapped."""
        self.log, self._applied, self._machine = log, 0, KvStateMachine(GROUP)
        self.store = ControllerStore(self._machine, log.random_bytes)
        self.catch_up()

    @property
    def known(self) -> list[ShardConfiguration]:
        """Return all configurations in the log."""
        return self.log.configurations

    def catch_up(self) -> None:
        """Apply the committed entries."""
        for entry in self.log.entries[self._applied :]:
            self._machine.apply(entry)
        self._applied = len(self.log.entries)

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        for event in events:
            if self._leads:
                self.catch_up()
            if isinstance(event, Received) and (answer := self._answer(event.message)):
                self._sends.append(Send(event.link, answer))

    def _answer(self, request: Any) -> Admission | Configuration | None:
        if isinstance(request, GetConfiguration) and request.number != WITHOUT_ADMISSION:
            return Configuration(1, request.number, self.store.configuration(request.wanted))
        audience = self.log.audience
        if isinstance(request, GetAdmission) and (audience is None or request.identity in audience):
            answer = self.store.admit(request, leads=self._leads)
            if answer is None or isinstance(answer, Admission):
                return answer
            self.log.append(answer)
        return None

    def ready(self) -> Ready:
        sends, self._sends = self._sends, []
        return Ready(sends=tuple(sends))

    def check(self) -> None:
        """Check invariants, as every `Core` does: here there are none."""
