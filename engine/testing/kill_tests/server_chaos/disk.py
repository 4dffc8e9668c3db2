"""Records a server's file operations, in order to kill the server at a chosen one, or to simulate a
power loss in its data folder."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from time import monotonic

from engine.errors import EngineError
from engine.testing.chaos.power_loss.sectors import FileChange, LossPlan
from engine.testing.crash.folders import FolderWriter, is_within, read_tree
from engine.testing.crash.recorder import Recorder
from engine.testing.crash.replay import ALL_LOST, Replay
from engine.testing.crash.tracer import Observation, StoppedCall
from engine.testing.crash.tree import State, Undecided
from engine.testing.kill_tests.server_chaos.faults import (
    AFTER_METADATA,
    AFTER_WRITE,
    BEFORE_SYNC,
    IN_RECOVERY,
    TORN_WRITE,
)
from engine.testing.kill_tests.server_chaos.found_losses import WRITEBACK_SECONDS, find_losses
from engine.testing.kill_tests.server_chaos.losses import Loss

MOMENT_AFTER = {"write": AFTER_WRITE, "store into": AFTER_WRITE, "sync": "", "sync all of": ""}
"""Maps the verb of a recorded file operation to the moment (see `faults.MOMENTS`) at which a kill
can be aimed, or to "" for none. Verbs that are not listed count as "metadata"."""
TEAR_ATTEMPTS = 8
USES_ASYNC_IO = "it writes or syncs files through io_uring or Linux's AIO, which engine cannot see"


class RecordedDisk:
    """A server's data folder, with a recording of its changes that continues across restarts.

    So data that was unsynced at a kill can still be lost in a later power loss. `kill` is called
    with a description of the file operation that `aim` has chosen. If the recording cannot be
    right, it ends for good, and `report` is called with the reason. Nothing is recorded if `folder`
    is "".
    """

    def __init__(
        self, folder: str, kill: Callable[[str], None], report: Callable[[str], None]
    ) -> None:
        self._folder, self._kill, self._report = folder, kill, report
        self._writer, self._aim = FolderWriter(folder), ("", 0)
        self._first_state: State = {}
        self._has_ended = not folder
        self.recorder: Recorder | None = None
        self._begin_recording()
        if self.recorder:
            self._first_state = self._tree.state()

    def aim(self, moment: str, skipped: int) -> None:
        """Choose the file operation at which the server is killed: one of `faults.MOMENTS`, or ""
        for none, and the number of matching operations to skip first."""
        self._aim = moment, skipped

    def observe(self, call: StoppedCall) -> Observation:
        if not (recorder := self.recorder):
            return
        if call.verb == "sync" and self._aim[0] == BEFORE_SYNC:
            path = os.path.realpath(call.path())
            if is_within(path, self._folder):
                self._reach(f"before sync {os.path.relpath(path, self._folder)}")
        first = len(recorder.operations)
        yield from recorder.observe(call)
        self._times += [monotonic()] * (len(recorder.operations) - len(self._times))
        if recorder.uses_async_io:
            self.give_up(USES_ASYNC_IO)
        for operation in recorder.operations[first:][-1:]:
            moment = MOMENT_AFTER.get(operation.verb, AFTER_METADATA)
            if moment and self._aim[0] in (moment, IN_RECOVERY):
                self._reach(f"after {operation._replace(steps=())}")  # without offsets

    def give_up(self, reason: str) -> None:
        """End the recording for good."""
        if not self._has_ended:
            self.recorder, self._has_ended = None, True
            self._report(reason)

    def sync_all(self) -> None:
        if self.recorder:
            with self._giving_up_on_errors():
                self.recorder.sync_all()

    def lose_power(self, kind: str, seed: int, keep_names: bool) -> list[Loss] | None:
        """Undo or tear the changes that are not synced, and return what was lost. Without a right
        recording, change nothing and return None."""
        old_count = bisect_left(self._times, monotonic() - WRITEBACK_SECONDS)
        if self.recorder:
            with self._giving_up_on_errors():
                self.recorder.finish()
        if not self.recorder:
            return None
        operations = self.recorder.operations
        replay = Replay(self._tree, operations)
        replay.advance(len(operations))
        if keep_names:
            replay.unsynced_names.clear()
        state = _state_after(kind, replay, Random(seed))
        losses = find_losses(replay, operations, state, old_count)
        self._writer.write(state)
        self._begin_recording()
        return losses

    def lose_disk(self) -> None:
        """Undo all changes since the first start. Raises Undecided or OSError."""
        if not self._first_state:
            raise Undecided("the folder's contents before the first start were not recorded")
        self._writer.write(self._first_state)
        self._begin_recording()

    def _begin_recording(self) -> None:
        self._times: list[float] = []
        """The time of each recorded operation."""
        if not self._has_ended:
            with self._giving_up_on_errors():
                self._tree = read_tree(self._folder)
                self.recorder = Recorder(self._folder, self._tree)

    @contextmanager
    def _giving_up_on_errors(self) -> Iterator[None]:
        try:
            yield
        except (EngineError, OSError) as error:
            self.give_up(str(error).rstrip("."))

    def _reach(self, place: str) -> None:
        moment, skipped = self._aim
        self._aim = moment, skipped - 1
        if not skipped:
            self._kill(place)


def _state_after(kind: str, replay: Replay, rng: Random) -> State:
    """Return the folder's contents after a fault of this kind, as the last that `replay` builds."""
    if kind != TORN_WRITE:  # a new name may reach the disk before its data
        names = len(replay.unsynced_names)
        return replay.state(rng.choice((0, names, rng.randint(0, names))), lambda _: ALL_LOST)
    # Prefer a state that differs from those that a kill and a plain power loss leave.
    plain = replay.state(), replay.lost_state()
    torn = (_torn_state(replay, rng) for _ in range(TEAR_ATTEMPTS))
    return next((one for one in torn if one not in plain), None) or replay.lost_state()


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
