"""Groups the crash states in which the check failed by their likely cause.

If several crashes after the same operation fail, the simplest one is taken to explain the others.
From simple to complex, they are: a kill, a kill in the middle of a write, the loss of one file's
data, the loss of name changes, and a mixture of losses.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping

from engine.testing.chaos.power_loss.journal import CUT, SYNC, WRITE
from engine.testing.crash.crash_states import Crash, CrashStates, pattern_of, site_of
from engine.testing.crash.settings import KILL, KINDS, POWER_LOSS, TORN
from engine.testing.crash.tree import NEW

REPLACE = "write a temporary file, flush and fsync it, rename it, and fsync the folder"
REPLACE_OR_DROP = "replace the file by a rename, or let the reader drop an incomplete update"
CAUSES = {
    "overwritten-in-place": ("{path} was overwritten in place", REPLACE),
    "incomplete-file": ("{path} had its name before it was complete", REPLACE),
    "partial-update": ("one update of {path} takes several writes", REPLACE_OR_DROP),
    "interrupted-write": ("a kill can cut a write to {path} that spans pages", REPLACE_OR_DROP),
    "not-recovered": (
        "this write to {path} was complete and synced, but recovery from it fails",
        "let the next start finish or undo what the file holds",
    ),
    "removed-first": (
        "{path} was removed before its replacement was there",
        "sync the new one beside it, and rename it over the old; for a folder, a symbolic link",
    ),
    "left-behind": (
        "{path} was left behind",
        "remove or ignore it at the start; for a lock, use flock, which ends with the process",
    ),
    "repeated-work": (
        "the next run repeats work on {path} that was done",
        "skip what is done, or build the result in a temporary file and rename it",
    ),
    "not-atomic": (
        "the folder is inconsistent after this change of {path}",
        "let one last rename commit all steps, or finish or undo them at the start",
    ),
    "reported-early": (
        "success was printed before {path} was written",
        "write, flush and fsync first, and then report it",
    ),
    "renamed-before-sync": (
        "{path} was renamed before its data was synced",
        "flush and fsync the file before the rename",
    ),
    "linked-before-sync": (
        "{path} was linked before its data was synced",
        "flush and fsync the file before the link",
    ),
    "reported-before-sync": (
        "success was printed before {path} was synced",
        "flush and fsync the file, and then report it",
    ),
    "data-not-synced": (
        "a later step relies on data of {path} that was not synced",
        "flush and fsync the file before that step",
    ),
    "torn-write": (
        "only a part of the unsynced writes to {path} reached the disk",
        "fsync between writes that need an order, and let recovery discard a torn one and go on",
    ),
    "folder-not-synced": (
        "the name {path} was changed, but its folder was not synced",
        "open the folder and fsync it before anything relies on the change",
    ),
    "not-synced": (
        "several unsynced changes were lost, up to this one of {path}",
        "fsync each file and its folder before anything relies on them",
    ),
    "error-ignored": (
        "the program succeeded although a change of {path} had failed",
        "test each write, rename, and last flush or close; a shell needs pipefail besides set -e",
    ),
    "short-write-ignored": (
        "the program succeeded although a write to {path} was short",
        "write the rest in a loop, and stop if that fails",
    ),
    "failed-sync-ignored": (
        "the program succeeded although a sync of {path} had failed",
        "stop, or write the data again: a second fsync succeeds without saving it",
    ),
    "damaged-by-error": (
        "an error on {path} leaves the folder inconsistent",
        "replace the old data only by a rename, and only after success; undo an incomplete append",
    ),
    "damaged-by-signal": (
        "a signal during the work on {path} leaves the folder inconsistent",
        "keep the old data until the new is complete, also while the program exits early",
    ),
}
"""The explanation and the cure for each cause."""
CURES_FOR_MAPPINGS = {
    "reported-before-sync": "msync the mapping, and then report it",
    "data-not-synced": "msync the mapping before that step",
    "torn-write": "msync between stores that need an order, and let recovery discard a torn one",
}
NAME_IS_USUALLY_KEPT = (
    "unlikely on ext4, XFS and btrfs: in tests there, fsync of a new file also kept its name"
)
FILE_SYSTEMS = {
    "kill": "a kill does this on any file system",
    "data": "ext4, XFS and btrfs all lose unsynced data",
    "renamed": "XFS can show this; ext4 by default avoids it if the rename replaces a file",
    "torn": "ext4 and XFS can tear unsynced writes; this very pattern may not occur there",
    "name": "ext4, XFS and btrfs can show this only until their next commit, within about 30 s",
    "both": "it is not known whether ext4, XFS or btrfs show this combination",
    "failed-sync": "ext4, XFS and btrfs all give up the data of a failed sync",
}
"""Known behaviour of common file systems, for each kind of loss."""
WRITES = ("write", "store into")


class FailureGroup:
    """Failed states with one cause; `crash` is the simplest example."""

    def __init__(self, cause: str, operation: int, path: str, crash: Crash) -> None:
        self.cause, self.operation, self.path, self.crash = cause, operation, path, crash
        self.states: list[int] = []
        self.other_paths: list[str] = []
        self.cure, self.remark = CAUSES[cause][1], ""

    @property
    def lost(self) -> list[str]:
        """Return what the file system loses in the example: "data", "name", both or neither."""
        lost = ["data"] if self.crash.loses_data or self.cause == "failed-sync-ignored" else []
        return [*lost, "name"] if self.crash.loses_names else lost

    @property
    def file_systems(self) -> str:
        """Return a clause on whether common file systems show the loss of the example."""
        crash = self.crash
        if crash.kind not in KINDS:
            return FILE_SYSTEMS["failed-sync"] if self.lost else ""
        if crash.loses_names:
            return self.remark or FILE_SYSTEMS["both" if crash.loses_data else "name"]
        if crash.kind == POWER_LOSS:
            return FILE_SYSTEMS["renamed" if self.cause == "renamed-before-sync" else "data"]
        return FILE_SYSTEMS["kill" if crash.kind == KILL else "torn"]


class Diagnosis:
    """Sorts the failed states of a crash test into `groups`, one per cause, with kills first.

    `failed` maps the number of each checked state to whether its check failed. `repeats` is True if
    a second run of the program changes the folder even without a crash.
    """

    def __init__(self, states: CrashStates, failed: Mapping[int, bool], repeats: bool) -> None:
        self._states, self._repeats = states, repeats
        self._operations = dict(enumerate(states.operations, 1))
        self._on_node: defaultdict[int, list[int]] = defaultdict(list)
        for number, operation in self._operations.items():
            self._on_node[operation.node].append(number)
        checked = {crash: failed[n] for crash, n in states.numbers.items() if n in failed}
        kills = [crash for crash in checked if crash.kind == KILL and not crash.cuts_write]
        self._good_kills = sorted(crash for crash in kills if not checked[crash])
        self._failed_kills = {crash.point for crash in kills if checked[crash]}
        self._rewrites = _rewrites(states)
        self._good_folders = {states.digests[n] for n, fails in failed.items() if not fails}
        self._by_key: dict[object, FailureGroup] = {}
        self._by_window: dict[int, FailureGroup] = {}
        self._by_point: dict[int, FailureGroup] = {}
        self._by_lost_name: dict[int, FailureGroup] = {}
        self._blamed_nodes: defaultdict[FailureGroup, set[int]] = defaultdict(set)
        crashes_of: defaultdict[FailureGroup, list[Crash]] = defaultdict(list)
        by_state: dict[int, FailureGroup] = {}
        for crash in sorted(filter(checked.get, checked), key=_simplicity):
            if (number := states.numbers[crash]) not in by_state:
                by_state[number] = self._explain(crash)
                by_state[number].states.append(number)
            crashes_of[by_state[number]].append(crash)
            self._by_point.setdefault(crash.point, by_state[number])
            if crash.kind == KILL and not crash.cuts_write:
                self._by_window.setdefault(bisect_right(self._good_kills, crash), by_state[number])
        for group, crashes in crashes_of.items():
            if group.cause == "folder-not-synced" and self._need_loss_of_synced_file(crashes):
                group.remark = NAME_IS_USUALLY_KEPT
        self.groups = sorted(crashes_of, key=_urgency)

    def _explain(self, crash: Crash) -> FailureGroup:
        if crash.cuts_write:
            return self._explain_cut(crash)
        if crash.kind == KILL:  # all kills between two harmless ones have one cause
            window = bisect_right(self._good_kills, crash)
            return self._by_window.get(window) or self._explain_kill(crash, window)
        if crash.point in self._failed_kills:
            return self._by_point[crash.point]
        if crash.node:
            return self._explain_data(crash)
        if not crash.lost_from:
            known = [g for g in self._by_key.values() if g.crash.kind != KILL or g.crash.cuts_write]
            for group in filter(None, (self._by_point.get(crash.point), *known)):
                if crash.loses_names or not group.crash.loses_names:
                    return group
            return self._group("not-synced", crash.point, crash)
        for number, group in self._by_lost_name.items():
            if crash.lost_from <= number <= crash.point:
                return group
        group = self._group("folder-not-synced", crash.lost_from, crash)
        return self._by_lost_name.setdefault(crash.lost_from, group)

    def _explain_kill(self, crash: Crash, window: int) -> FailureGroup:
        point, operations = crash.point, self._operations
        if not point or (window and self._good_kills[window - 1].point == point):
            return self._group("reported-early", min(point + 1, len(operations)), crash)
        operation = operations[point]
        end = self._good_kills[window].point if window < len(self._good_kills) else len(operations)
        later = [operations[n].verb for n in self._on_node[operation.node] if point < n <= end]
        is_written = any(verb in WRITES for verb in later)
        is_rewritten = point in self._rewrites and (is_written or "truncate" in later)
        if is_rewritten or (operation.verb == "truncate" and is_written):
            return self._group("overwritten-in-place", point, crash, operation.node)
        if operation.verb in ("create", "mkdir") and {"remove", "rename"} & set(later):
            return self._group("left-behind", point, crash)
        if operation.verb in ("create", "rename") and is_written:
            return self._group("incomplete-file", point, crash, operation.node)
        if operation.verb in WRITES and self._repeats:
            return self._group("repeated-work", point, crash, operation.node)
        if operation.verb in WRITES and is_written:
            ends_elsewhere = (
                end - 1 in self._failed_kills and operations[end].node != operation.node
            )
            cause = "not-recovered" if ends_elsewhere and later[0] == "sync" else "partial-update"
            return self._group(cause, point, crash, operation.node)
        if operation.verb in ("remove", "rename"):
            for other in map(operations.__getitem__, range(point + 1, end + 1)):
                path = other.new_path or other.path
                if other.verb not in ("remove", "sync") and f"{operation.path}/".startswith(
                    f"{path}/"
                ):
                    return self._group("removed-first", point, crash, path=path)
        return self._group("not-atomic", point, crash)

    def _explain_cut(self, crash: Crash) -> FailureGroup:
        for point in (crash.point, crash.point - 1):
            if point in self._failed_kills:
                return self._by_point[point]
        cause = "overwritten-in-place" if crash.point in self._rewrites else "interrupted-write"
        return self._group(cause, crash.point, crash, crash.node)

    def _explain_data(self, crash: Crash) -> FailureGroup:
        cause, culprit = "data-not-synced", crash.damaged
        if crash.kind == TORN:
            cause = "overwritten-in-place" if culprit in self._rewrites else "torn-write"
        if self._states.digests[self._states.numbers[crash]] in self._good_folders:
            cause = "reported-before-sync"
        for number in self._on_node[crash.node]:
            verb = self._operations[number].verb
            if crash.lost_from <= number <= crash.point and verb in ("rename", "link"):
                cause = "renamed-before-sync" if verb == "rename" else "linked-before-sync"
                culprit = number
        return self._group(cause, culprit, crash, crash.node)

    def _need_loss_of_synced_file(self, crashes: list[Crash]) -> bool:
        """Return whether each of these crashes loses the name of a new file although that file was
        fsynced.

        A crash that mixes several losses also qualifies if a simpler crash in the list happens
        after the same operation, or leaves the same state.
        """
        numbers, simple = self._states.numbers, [crash for crash in crashes if crash.lost_from]
        points, states = {crash.point for crash in simple}, {numbers[crash] for crash in simple}
        return all(map(self._loses_synced_file, simple)) and all(
            crash.point in points or numbers[crash] in states for crash in crashes
        )

    def _loses_synced_file(self, crash: Crash) -> bool:
        for number in self._by_lost_name:
            operation = self._operations[number]
            if operation.verb == "create" and crash.lost_from <= number <= crash.point:
                [(folder, *_)] = operation.steps[-1][2]
                is_lost = not self._is_synced(folder, number, crash.point)
                if is_lost and self._is_synced(operation.node, number, crash.point):
                    return True
        return False

    def _is_synced(self, node: int, after: int, until: int) -> bool:
        """Return whether a whole file or folder is synced between two operations."""
        numbers = (number for number in self._on_node[node] if after < number <= until)
        return any((SYNC, node, None) in self._operations[number].steps for number in numbers)

    def _group(
        self, cause: str, number: int, crash: Crash, node: int = 0, path: str = ""
    ) -> FailureGroup:
        """Return the group of failed crashes to which `crash` belongs, and create it if needed.
        `number` is the position of the file operation that is blamed for the failure.

        Crashes share a group if they have the same cause and the same source line or path pattern.
        If `node` names a file, all problems with that file's data count as one cause.
        """
        operation = self._operations[number]
        path = path or operation.new_path or operation.path or "."
        family = "data" if node else cause
        keys: list[object] = [(family, site_of(operation)), (family, pattern_of(path))]
        if node:
            keys.append(node)
        if not operation.source.file:
            keys.append((cause, operation.source.program))
        group = next(filter(None, map(self._by_key.get, keys)), None)
        group = group or FailureGroup(cause, number, path, crash)
        if group.operation == number and operation.verb == "store into":
            group.cure = CURES_FOR_MAPPINGS.get(group.cause, group.cure)
        is_other_file = operation.node not in self._blamed_nodes[group]
        if is_other_file and path != group.path and path not in group.other_paths:
            group.other_paths.append(path)
        self._blamed_nodes[group].add(operation.node)
        if cause == "removed-first":  # its cure covers the data of the replacement
            self._by_key.setdefault(("data", pattern_of(path)), group)
        self._by_key |= dict.fromkeys(keys, group)
        return group


def _rewrites(states: CrashStates) -> set[int]:
    """Return the numbers of the writes that overwrite a whole file without truncating it first.

    This is either a single write that covers the file, or consecutive writes from offset 0 that are
    followed by a truncation at their end.
    """
    sizes = {node: len(contents) for node, contents in states.tree.contents.items()}
    rewrites, runs = set[int](), dict[int, tuple[list[int], int]]()
    for number, operation in enumerate(states.operations, 1):
        for kind, node, detail in operation.steps:
            if kind == NEW:
                sizes[node] = len(detail)
            elif kind == CUT:
                run, end = runs.pop(node, ([], 0))
                if detail == end:
                    rewrites.update(run)
                sizes[node] = detail
            elif kind == WRITE:
                offset, data = detail
                run, end = runs.pop(node, ([], 0))
                if offset == 0 and sizes[node]:
                    runs[node] = [number], len(data)
                    if len(data) >= sizes[node]:
                        rewrites.add(number)
                elif run and offset == end:
                    run.append(number)
                    runs[node] = run, end + len(data)
                sizes[node] = max(sizes[node], offset + len(data))
    return rewrites


def _urgency(group: FailureGroup) -> tuple[bool, bool, int]:
    return group.crash.kind != KILL, bool(group.remark), group.operation


def _simplicity(crash: Crash) -> tuple[int, ...]:
    lost_names = crash.point - crash.lost_from if crash.lost_from and not crash.node else 0
    loses_both = crash.loses_data and crash.loses_names
    kind = crash.kind != KILL, crash.cuts_write, not crash.lost_from, loses_both, crash.kind == TORN
    return *kind, lost_names, crash.point
