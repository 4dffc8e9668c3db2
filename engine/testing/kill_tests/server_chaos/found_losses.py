"""Finds what a simulated power loss has destroyed, and whether common file systems would."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from engine.testing.chaos.power_loss.journal import SYNC
from engine.testing.crash.replay import Replay
from engine.testing.crash.tree import FileOperation, State
from engine.testing.kill_tests.server_chaos.losses import DATA, NAME, PART_OF_WRITE, Loss

WRITEBACK_SECONDS = 35.0
"""Age at which Linux has written a change without a sync. Data expires after 30 s, which is checked
every 5 s. ext4 commits names every 5 s, and XFS and btrfs every 30 s."""
NAME_VERBS = ("create", "link", "mkdir", "rename")


def find_losses(
    replay: Replay, operations: Sequence[FileOperation], state: State, old_count: int
) -> list[Loss]:
    """Return how `state`, which `replay` has built last, differs from what a kill leaves.
    The first `old_count` operations are older than `WRITEBACK_SECONDS`."""
    losses = [
        Loss(
            path,
            PART_OF_WRITE if node in replay.torn_nodes else DATA,
            replay.unsynced_data[node][-1].journal_offset > old_count,
        )
        for path, (node, _, data) in state.items()
        if node in replay.unsynced_data and data != replay.tree.frozen(node)
    ]
    committed = max(old_count, _last_committed_name(operations))
    last_changes = {
        (folder, name): number
        for number in replay.unsynced_names
        for folder, name, *_ in operations[number - 1].steps[-1][2]
    }
    for path, entry in _changed_entries(replay.tree.state(), state):
        losses.append(Loss(path, NAME, last_changes[entry] > committed))
    return sorted(losses)


def _last_committed_name(operations: Sequence[FileOperation]) -> int:
    """Return the number of the last operation that has named a file which was synced afterwards.

    Common file systems commit that name with the sync, and their journal also the earlier ones.
    """
    synced: set[int] = set()
    for number in range(len(operations), 0, -1):
        operation = operations[number - 1]
        if operation.verb in NAME_VERBS and operation.node in synced:
            return number
        synced.update(node for kind, node, _ in operation.steps if kind == SYNC)
    return 0


def _changed_entries(before: State, after: State) -> Iterator[tuple[str, tuple[int, str]]]:
    """Yield the path, and (folder's node, name), of each name that differs in the same folder."""

    def node_at(state: State, path: str) -> int:
        return state[path][0] if path in state else 0

    for path in before.keys() | after.keys():
        parent, _, name = path.rpartition("/")
        folder = node_at(before, parent)
        if node_at(before, path) != node_at(after, path) and folder == node_at(after, parent):
            yield path, (folder, name)
