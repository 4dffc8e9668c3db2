"""Rebuilds the folder as it was after any operation of a recording, with or without a power
loss."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from engine.testing.chaos.power_loss.journal import CUT, DONE, SYNC, WRITE, Durability, JournalEntry
from engine.testing.chaos.power_loss.sectors import (
    PAGE_BYTES,
    FileChange,
    LossPlan,
    RestoreTotals,
    restore,
)
from engine.testing.crash.contents import Contents
from engine.testing.crash.tree import (
    ATTRIBUTES,
    NEW,
    NO_CONTENTS,
    Binding,
    FileOperation,
    State,
    Step,
    Tree,
    bind,
)

ALL_LOST = LossPlan(0, None)


class Replay:
    """Applies recorded operations to a copy of a tree, and tracks which of their changes are still
    unsynced.

    It uses the durability model of `chaos.power_loss`, with each operation's number (from 1) in
    place of a journal offset.
    """

    def __init__(self, tree: Tree, operations: Sequence[FileOperation]) -> None:
        self.tree, self._operations = tree.copy(), operations
        self.point = 0
        """The number of operations that were applied."""
        self.unsynced_data: dict[int, list[FileChange]] = {}
        self.unsynced_names: list[int] = []
        """The numbers of the operations whose changes of names are not durable."""
        self.torn_nodes: set[int] = set()
        """The files of which the state that was built last has only a part of some write."""
        self._model = Durability()
        self._old_data: dict[FileChange, Contents] = {}
        self._bindings: dict[int, Sequence[Binding]] = {}

    def advance(self, point: int) -> None:
        """Apply all operations up to the one with this number."""
        for operation in self._operations[self.point : point]:
            self.point += 1
            for step in operation.steps:
                if step[0] == SYNC and step[2]:
                    self._sync_part(step[1], *step[2])
                elif step[0] in (WRITE, CUT):
                    self._add_change(step)
                elif step[0] not in (NEW, ATTRIBUTES):
                    self._model.add(self._journal_entry(step))
                self.tree.apply(step)
        model = self._model
        model.find_durable_names()
        model.names = [name for name in model.names if not name.kept]
        self.unsynced_names = [name.entry.journal_offset for name in model.names]
        for inode, changes in list(model.changes.items()):
            if not changes or changes[-1].kept:
                del model.changes[inode]
            elif changes[0].kept:
                changes[:] = [change for change in changes if not change.kept]
        self.unsynced_data = {node: changes for (node, _), changes in model.changes.items()}

    def _sync_part(self, node: int, offset: int, length: int) -> None:
        """Apply a sync of a range of a file: its size and the pages in the range become durable.
        Each other dirty page stays unsynced, as a single write."""
        inode = self._model.node(node)
        changes = [change for change in self._model.changes.pop(inode, ()) if not change.kept]
        synced = range(offset // PAGE_BYTES, -(-(offset + length) // PAGE_BYTES))
        size = len(self.tree.contents[node])
        dirty = {
            page * PAGE_BYTES: change.journal_offset
            for change in changes
            for page in change.sectors(PAGE_BYTES)
            if not change.truncates and page not in synced and page * PAGE_BYTES < size
        }
        if dirty:
            self.unsynced_data[node] = changes
            durable = self.after_loss(node, LossPlan(0, None, range(0)))
            for start in sorted(dirty, key=dirty.__getitem__):
                old = durable[start : start + PAGE_BYTES]
                change = FileChange(dirty[start], start, len(old), size)
                self._model.changes[inode].append(change)
                self._old_data[change] = old

    def _add_change(self, step: Step) -> None:
        kind, node, detail = step
        contents = self.tree.contents[node]
        offset = detail if kind == CUT else detail[0]
        length = max(0, len(contents) - offset) if kind == CUT else len(detail[1])
        change = FileChange(self.point, offset, length, len(contents))
        change.truncates = kind == CUT
        self._model.changes[self._model.node(node)].append(change)
        if (old := contents[offset : offset + length]).pages:
            self._old_data[change] = old

    def _journal_entry(self, step: Step) -> JournalEntry:
        kind, node, detail = step
        entry = partial(JournalEntry, self.point, kind, DONE, node)
        if kind == SYNC:
            return entry(old_size=node in self.tree.entries)
        self._bindings[self.point] = detail
        return entry(detail[0][0], detail[-1][0])

    def state(
        self, lost_names: int = 0, plan_of: Callable[[int], LossPlan | None] = lambda _: None
    ) -> State:
        """Return the folder's contents after a crash at the current operation.

        The last `lost_names` unsynced changes of names are undone. `plan_of(node)` says which
        unsynced data a file loses. By default nothing is lost, as after a kill.
        """
        tree, older, self.torn_nodes = self.tree, dict[int, dict[str, int]](), set()
        for number in self.unsynced_names[: -lost_names - 1 : -1]:
            for folder, name, old, _ in self._bindings[number]:
                if folder not in older:
                    older[folder] = dict(tree.entries[folder])
                bind(older[folder], name, old)
        state, contents = State(), dict[int, Contents]()
        for path, node in tree.walk(older):
            if node not in contents:
                plan = plan_of(node) if node in self.unsynced_data else None
                contents[node] = self.after_loss(node, plan) if plan else tree.frozen(node)
            state[path] = node, tree.attributes[node], contents[node]
        return state

    def lost_state(self) -> State:
        """Return the folder's contents after a power loss that destroys all unsynced data and
        names."""
        return self.state(len(self.unsynced_names), lambda _: ALL_LOST)

    def torn_state(self, rng: Random) -> State:
        """Return the folder's contents after a random power loss. Each unsynced file gets a random
        one of its former sizes, and each sector a random version. Names may be lost too."""
        lost_names = rng.choice((0, rng.randint(0, len(self.unsynced_names))))
        # Seed each file separately, so that the result does not depend on the order of the files,
        # whose names may be random.
        seed = rng.getrandbits(32)
        return self.state(lost_names, lambda node: LossPlan(0, Random(seed + node)))

    def after_loss(self, node: int, plan: LossPlan) -> Contents:
        data, undone = self.tree.contents[node].copy(), Counter[FileChange]()

        def undo(change: FileChange, start: int, end: int) -> None:
            old = self._old_data.get(change, NO_CONTENTS)
            undone[change] += end - start
            data.clear(start, end)
            data.write(old[start - change.offset : end - change.offset], start)

        data.resize(restore(undo, len(data), self.unsynced_data[node], plan, RestoreTotals()))
        if _has_torn_write(undone, len(data)):
            self.torn_nodes.add(node)
        return data


def _has_torn_write(undone: Counter[FileChange], size: int) -> bool:
    """Return whether a write that was undone has left a trace in a file of this size: some of its
    bytes, or the size. `undone` has the undone bytes of each change, from the newest on."""
    for change, count in reversed(undone.items()):
        if change.truncates:  # the later writes are lost with it
            break
        end = min(size, change.offset + change.length)
        if count < end - change.offset or end > change.old_size:
            return True
    return False
