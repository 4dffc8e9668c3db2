"""Records a server's file operations, in order to kill the server at a chosen one, or to simulate a
power loss in its data folder."""

from __future__ import annotations

import os
from collections.abc import Callable
from random import Random
from typing import Any

from engine.testing.chaos.power_loss.sectors import FileChange, LossPlan
from engine.testing.crash.folders import FolderWriter, is_within, read_tree
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.replay import ALL_LOST, Replay
from engine.testing.crash.tracer import Observation, StoppedCall, Tracer
from engine.testing.crash.tree import State, Tree, differences
from engine.testing.kill_tests.server_chaos.faults import (
    AFTER_METADATA,
    AFTER_WRITE,
    BEFORE_SYNC,
    IN_RECOVERY,
    TORN_WRITE,
)

Aim = tuple[str, int]
"""Specifies the file operation at which a server is killed: a moment such as "sync" (see
`faults.MOMENTS`), and the number of matching operations to skip first. The moment "" means no kill.
"""
MOMENT_AFTER = {"write": AFTER_WRITE, "store into": AFTER_WRITE, "sync": "", "sync all of": ""}
"""Maps the verb of a recorded file operation to the moment (see `faults.MOMENTS`) at which a kill
can be aimed, or to "" for none. Verbs that are not listed count as "metadata"."""
NAMES_REPORTED_MAX = 5
TEAR_ATTEMPTS = 8


class AimingRecorder(Recorder):
    """Recorder that can kill the server at a chosen file operation.

    It calls `next_request` to poll for commands from the test, such as a new target for the kill.
    That function returns an empty list if none is waiting.
    """

    def __init__(self, folder: str, tree: Tree, next_request: Callable[[], list[Any]]) -> None:
        super().__init__(folder, tree)
        self._next_request, self._tracer = next_request, Tracer(self)
        self._aim, self._killed_at = ("", 0), ""

    def run(self, start: Callable[[], object], aim: Aim) -> tuple[int | None, str]:
        """Run the server with `start` until it ends, and kill it at the file operation that `aim`
        specifies. Return its exit code, and a description of that operation, or "" if it was not
        killed there."""
        self._tracer, self._aim, self._killed_at = Tracer(self), aim, ""
        return self._tracer.run(start), self._killed_at

    def idle(self) -> None:
        self._take_requests()

    def observe(self, call: StoppedCall) -> Observation:
        self._take_requests()
        if call.verb == "sync" and self._aim[0] == BEFORE_SYNC:
            path = os.path.realpath(call.path())
            if is_within(path, self.folder):
                self._reach(f"before sync {os.path.relpath(path, self.folder)}")
        first = len(self.operations)
        yield from super().observe(call)
        for operation in self.operations[first:][-1:]:
            moment = MOMENT_AFTER.get(operation.verb, AFTER_METADATA)
            if moment and self._aim[0] in (moment, IN_RECOVERY):
                self._reach(f"after {operation._replace(steps=())}")  # without offsets

    def _take_requests(self) -> None:
        while request := self._next_request():
            if request[0] == "aim":
                self._aim = request[1], request[2]
            else:
                self.sync_all()

    def _reach(self, place: str) -> None:
        moment, skipped = self._aim
        self._aim = moment, skipped - 1
        if not skipped:
            self._killed_at = place
            self._tracer.kill()


class RecordedDisk:
    """A server's data folder, with a recording of its changes that continues across restarts.

    So data that was unsynced at a kill can still be lost in a later power loss. Methods raise
    Undecided if the recording is incomplete.
    """

    def __init__(self, folder: str, next_request: Callable[[], list[Any]]) -> None:
        self._folder, self._next_request, self._writer = folder, next_request, FolderWriter(folder)
        self._first_state = read_tree(folder).state()
        self._reset(self._first_state)

    def lose_power(self, kind: str, seed: int) -> list[str]:
        """Undo or tear the changes that are not synced; return names of the changed files."""
        operations, rng = self.recorder.finish(), Random(seed)
        replay = Replay(self._tree, operations)
        replay.advance(len(operations))
        if kind == TORN_WRITE:
            # Prefer a state that differs from those that a kill and a plain power loss leave.
            plain = replay.state(), replay.lost_state()
            torn = (_torn_state(replay, rng) for _ in range(TEAR_ATTEMPTS))
            state = next((one for one in torn if one not in plain), plain[1])
        else:  # a new name may reach the disk before its data
            names = len(replay.unsynced_names)
            state = replay.state(rng.choice((0, names, rng.randint(0, names))), lambda _: ALL_LOST)
        self._reset(state)
        return sorted(differences(replay.state(), state))[:NAMES_REPORTED_MAX]

    def lose_disk(self) -> None:
        """Undo all changes since the first start."""
        self._reset(self._first_state)

    def _reset(self, state: State) -> None:
        self._writer.write(state)
        self._tree = read_tree(self._folder)
        self.recorder = AimingRecorder(self._folder, self._tree, self._next_request)


def _torn_state(replay: Replay, rng: Random) -> State:
    """Return the folder's contents after a power loss that tears unsynced writes.

    Usually only the last write to each file is torn, by losing a sector in its middle or its end. A
    server can detect such damage only by a checksum, and losing random sectors would seldom produce
    it.
    """

    def without_middle(node: int) -> LossPlan:
        writes = [change for change in replay.unsynced_data[node] if not change.truncates]
        written = {sector for write in writes for sector in write.sectors()}
        if middle := _middle_sectors(replay.unsynced_data[node][-1]):
            written.remove(rng.choice(middle))
        return LossPlan(0, None, written)

    def without_end(node: int) -> LossPlan:
        sectors = replay.unsynced_data[node][-1].sectors()
        return LossPlan(0, None, range(rng.choice(sectors[1:] or [sectors.start])))

    has_middle = any(_middle_sectors(changes[-1]) for changes in replay.unsynced_data.values())
    if has_middle and rng.random() < 0.6:
        return replay.state(0, without_middle)
    return replay.state(0, without_end) if rng.random() < 0.5 else replay.torn_state(rng)


def _middle_sectors(change: FileChange) -> range:
    return range(0) if change.truncates else change.sectors()[1:-1]
