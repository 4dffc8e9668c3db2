"""Chooses the crashes to try after each file operation, and numbers the distinct states they leave.

There are three kinds of crashes:

* Kill: all operations so far are kept. The last write may be cut at a page boundary.
* Power loss: one file loses all its unsynced changes, all but the first, or only the last. Or all
  files lose their unsynced data. Or the latest unsynced changes of names are lost, or all of them.
  Or everything that is unsynced is lost.
* Torn write: one file has its new size but its old data, or only its last write, or only a part of
  that write. Or a random choice of sectors is lost.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import batched
from random import Random

from engine.record import Record
from engine.testing.chaos.power_loss.journal import WRITE
from engine.testing.chaos.power_loss.sectors import PAGE_BYTES, SECTOR_BYTES, FileChange, LossPlan
from engine.testing.crash.contents import Contents
from engine.testing.crash.replay import ALL_LOST, Replay
from engine.testing.crash.settings import KILL, POWER_LOSS, TORN, CrashSettings
from engine.testing.crash.tree import FileOperation, State, Tree, counted, digest

NEWEST = 4
"""Number of files with unsynced data, newest first, for which a crash that loses only that file's
data is simulated. The same limit applies to unsynced changes of names. One random older file or
change is tried too."""
RANDOM_TEARS = 2
CRASHES_PER_POINT_MAX = 53
HELD_ITEMS_MAX = 1 << 21
"""Number of files and changed pages in the states that are kept in memory. Further states are built
again, in batches of that size."""


class Crash(Record):
    """A simulated crash after the first `point` operations of the recording.

    `printed` has the numbers of bytes that the program had written to stdout and stderr by then.
    `effect` describes what was lost.
    """

    point: int
    printed: tuple[int, int]
    kind: str
    effect: str = ""
    node: int = 0
    """ID of the file that lost data, if the crash affects just one file; otherwise 0."""
    lost_from: int = 0
    """Position in the recording of the first unsynced operation on the file that loses data
    (`node`). If the crash loses only changes of names, such as renames, it is the position of the
    first lost one."""
    damaged: int = 0
    """Number of the first operation on the file `node` that the crash tears or loses."""
    loses_names: bool = False
    """True if the crash undoes a creation, a rename or a removal."""

    @property
    def loses_data(self) -> bool:
        return self.kind in (POWER_LOSS, TORN) and bool(self.node or not self.lost_from)

    @property
    def cuts_write(self) -> bool:
        """Return whether the crash is a kill in the middle of a write, which is operation number
        `point`, instead of after it."""
        return self.kind == KILL and bool(self.node)


class _FileLoss(Record):
    """A loss of unsynced data in one file."""

    kind: str
    effect: str
    damaged: int
    plan: LossPlan
    size: int | None = None
    """Size to which the file is truncated after the loss; None to leave its size alone."""


def site_of(operation: FileOperation) -> tuple[str, int]:
    """Return the source file and line that made an operation. If the source is unknown, the
    program's name and the pattern of the changed path are used in place of the file."""
    source = operation.source
    return source.file or f"{source.program} {pattern_of(operation.path)}", source.line


def pattern_of(path: str) -> str:
    return re.sub(r"\d+", "0", path)


class CrashStates:
    """Enumerates the states in which crashes can leave the folder of a recorded run.

    The states are numbered, and the same recording and settings always give the same numbers.
    """

    def __init__(
        self,
        tree: Tree,
        operations: Sequence[FileOperation],
        printed: tuple[int, int],
        settings: CrashSettings,
    ) -> None:
        self.tree, self.operations, self._settings = tree, operations, settings
        self._printed = [*(operation.printed for operation in operations), printed]
        self.first = Crash(0, (0, 0), KILL)
        self.last = Crash(len(operations), printed, KILL)
        self.numbers: dict[Crash, int] = {}
        """For each crash that has been generated so far, the number of the state that it leaves."""
        self.digests: dict[int, int] = {}
        """Hash of the folder's contents for each state that has been generated so far, by state
        number."""
        self.crashes: dict[int, Crash] = {}
        """The first crash that leaves each state, by state number."""
        self.is_complete = False
        self._points = self._points_by_priority()
        self._items_max = 1
        self._held: dict[Crash, State] = {}

    def plan(self) -> dict[int, Crash]:
        """Number up to `max_states` distinct states, and return `crashes`. With a check command,
        equal files with different printed output count as different states."""
        seen: dict[object, int] = {}
        for crash, state in self._candidates():
            printed = None if self._settings.check is None else crash.printed
            key = digest(state), printed
            if (is_new := key not in seen) and len(seen) == self._settings.max_states:
                break
            number = self.numbers[crash] = seen.setdefault(key, len(seen) + 1)
            if is_new:
                self.digests[number], self.crashes[number] = key[0], crash
                old = self.tree.contents
                pages = sum(len(of.pages) for n, _, of in state.values() if of is not old.get(n))
                self._items_max = max(self._items_max, len(state) + pages)
                if number * self._items_max <= HELD_ITEMS_MAX:
                    self._held[crash] = state
        return self.crashes

    def in_fair_order(self, skipped: Container[int]) -> Iterator[tuple[int, State]]:
        """Yield (number, state) for the planned states, so that any prefix is a fair sample.

        The kinds of crashes take turns, and so do the operations within each kind. A loss comes
        after the kill at the same operation, without which its cause would be unclear.
        """
        by_kind = defaultdict[str, dict[int, list[int]]](dict)
        for number, crash in self.crashes.items():
            by_kind[crash.kind].setdefault(crash.point, []).append(number)
        queues = (_in_turns(of[p] for p in self._points if p in of) for of in by_kind.values())
        order: list[int] = []
        for number in _in_turns(queues):
            point = self.crashes[number].point
            order += self.numbers.get(Crash(point, self._printed[point], KILL), number), number
        order = [number for number in dict.fromkeys(order) if number not in skipped]
        size = max(1, HELD_ITEMS_MAX // self._items_max)
        for batch in batched(order, size, strict=False):
            states = self._states_of([self.crashes[number] for number in batch])
            for number in batch:
                yield number, states.pop(self.crashes[number])

    def _candidates(self) -> Iterator[tuple[Crash, State]]:
        """Yield simulated crashes, each with the folder contents that it leaves. The most useful
        ones come first, since the test may stop at `max_states`.

        The recording can only be replayed forward, so its file operations are taken in batches,
        with one replay for each. A batch has about as many operations as `max_states` still allows.
        If that limit may be reached, the first batch simulates only kills. They leave few states
        per operation, so that batch can cover more operations.
        """
        limit, only = self._settings.max_states, self._settings.only
        points, visited = self._points[: 2 * limit], 0
        if len(points) * CRASHES_PER_POINT_MAX > limit:
            cuts = sum(1 for p in points[: limit // 3] if p and _cut_offset(self.operations[p - 1]))
            yield from self._round(points[: (limit - cuts) // 3], [KILL])
        kills, each = len(self.digests), CRASHES_PER_POINT_MAX
        while visited < len(points):
            count = max(2, (limit - len(self.digests)) // each)
            yield from self._round(points[visited : visited + count], only)
            visited += count
            each = (len(self.digests) - kills) // visited + 2
        self.is_complete = len(points) > len(self.operations)

    def _round(self, points: Iterable[int], only: Sequence[str]) -> Iterator[tuple[Crash, State]]:
        replay = Replay(self.tree, self.operations)
        for point in sorted(points):
            replay.advance(point)
            if self._settings.keep_names:
                replay.unsynced_names.clear()
            yield from self._crashes(replay, only)

    def state_of(self, crash: Crash) -> State:
        return self._states_of([crash])[crash]

    def _states_of(self, crashes: Sequence[Crash]) -> dict[Crash, State]:
        states = {crash: self._held[crash] for crash in crashes if crash in self._held}
        if not (wanted := {*crashes} - states.keys()):
            return states
        for crash, state in self._round({one.point for one in wanted}, self._settings.only):
            if crash in wanted:
                states[crash] = state
                if len(states) == len(crashes):
                    break
        return states

    def _points_by_priority(self) -> list[int]:
        """Return the numbers of all operations after which a crash can happen, in the order for
        sampling.

        The order alternates between the source lines that made the operations. Among those of one
        line, it alternates between contexts, such as the kind of the preceding operation, with rare
        ones first. So even a small sample includes the unusual operations.
        """
        rng = Random(self._settings.seed)
        sites = defaultdict[object, dict[object, list[int]]](dict)
        last_verb, last_verb_of = "", dict[int, str]()
        for point, operation in enumerate(self.operations, 1):
            variant = last_verb, last_verb_of.get(operation.node), bool(_cut_offset(operation))
            sites[operation.verb, site_of(operation)].setdefault(variant, []).append(point)
            last_verb = last_verb_of[operation.node] = operation.verb
        queues = [
            _in_turns(_ends_first(points, rng) for points in sorted(site.values(), key=len))
            for site in rng.sample([*sites.values()], len(sites))
        ]
        return [*dict.fromkeys([0, self.last.point, *_in_turns(queues)])]

    def _crashes(self, replay: Replay, only: Sequence[str]) -> Iterator[tuple[Crash, State]]:
        point = replay.point
        rng, whole = Random(f"{self._settings.seed} {point}"), replay.state()
        for printed in dict.fromkeys(
            (self._printed[point - 1] if point else (0, 0), self._printed[point])
        ):
            yield Crash(point, printed, KILL), whole
        paths = {node: path for path, (node, *_) in whole.items() if node in replay.unsynced_data}
        touched = self.operations[point - 1].node
        nodes = sorted(
            paths, key=lambda n: (n == touched, replay.unsynced_data[n][-1].journal_offset, n)
        )
        if touched in paths and (cut := _cut_offset(self.operations[point - 1])):
            offset, written = self.operations[point - 1].steps[0][2]
            data = replay.after_loss(touched, LossPlan(point, None))
            data.write(written[: cut - offset], offset)
            effect = f"{paths[touched]} has only {counted(cut - offset, 'byte')} of this write"
            crash = Crash(point, self._printed[point - 1], KILL, effect, touched, point, point)
            yield crash, _with_contents(whole, touched, data)
        for node in _newest(nodes, rng):
            first = replay.unsynced_data[node][0].journal_offset
            for kind, effect, damaged, plan, size in _file_losses(replay.unsynced_data[node]):
                if kind in only:
                    text, data = f"{paths[node]} {effect}", replay.after_loss(node, plan)[:size]
                    crash = Crash(point, printed, kind, text, node, first, damaged)
                    yield crash, _with_contents(whole, node, data)
        if POWER_LOSS in only:
            names = replay.unsynced_names
            indexes = _newest(range(len(names)), rng)
            if names and 0 not in indexes:
                indexes.append(0)  # all unsynced changes of names are lost
            for index in indexes:
                effect = f"unsynced changes of names are lost from operation {names[index]} on"
                crash = Crash(point, printed, POWER_LOSS, effect, 0, names[index], loses_names=True)
                yield crash, replay.state(len(names) - index)
            if len(nodes) > 1:
                crash = Crash(point, printed, POWER_LOSS, "all unsynced data is lost")
                yield crash, replay.state(0, lambda _: ALL_LOST)
            if names and replay.unsynced_data:
                effect = "all unsynced data and names are lost"
                crash = Crash(point, printed, POWER_LOSS, effect, loses_names=True)
                yield crash, replay.lost_state()
        for draw in range(RANDOM_TEARS if TORN in only and nodes else 0):
            effect = f"random sectors of all unsynced data are lost (draw {draw + 1})"
            state = replay.torn_state(rng)
            if loses_names := _names(state) != _names(whole):
                effect += ", and changes of names"
            yield Crash(point, printed, TORN, effect, loses_names=loses_names), state


def _names(state: State) -> dict[str, int]:
    return {path: node for path, (node, *_) in state.items()}


def _cut_offset(operation: FileOperation) -> int:
    """Return the page boundary in the middle of a write, or 0 if it has none. Linux copies a write
    in pages, and stops between them if the process is killed."""
    kind, _, detail = operation.steps[0]
    if operation.verb != "write" or kind != WRITE:
        return 0
    offset, data = detail
    boundaries = range(offset - offset % PAGE_BYTES + PAGE_BYTES, offset + len(data), PAGE_BYTES)
    return boundaries[len(boundaries) // 2] if boundaries else 0


def _with_contents(state: State, node: int, data: Contents) -> State:
    return {path: (n, of, data if n == node else old) for path, (n, of, old) in state.items()}


def _ends_first(points: list[int], rng: Random) -> list[int]:
    return [*dict.fromkeys([points[0], points[-1], *rng.sample(points, len(points))])]


def _in_turns(queues: Iterable[list[int]]) -> list[int]:
    """Interleave the queues: return the first item of each, then the second of each, and so on."""
    turns = sorted((turn, i, p) for i, one in enumerate(queues) for turn, p in enumerate(one))
    return [point for *_, point in turns]


def _newest(items: Sequence[int], rng: Random) -> list[int]:
    older = items[:-NEWEST]
    return [*reversed(items[-NEWEST:]), *([rng.choice(older)] if older else [])]


def _file_losses(changes: Sequence[FileChange]) -> Iterator[_FileLoss]:
    first, last = changes[0].journal_offset, changes[-1].journal_offset
    yield _FileLoss(POWER_LOSS, "has lost its unsynced data", first, ALL_LOST)
    if len(changes) > 1:
        for bound in sorted({changes[1].journal_offset, last}):
            effect = f"has lost its data from operation {bound} on"
            yield _FileLoss(POWER_LOSS, effect, bound, LossPlan(bound, None))
    sectors, plan = changes[-1].sectors(), LossPlan(0, None, range(0))
    yield _FileLoss(TORN, "has its new size, but not its new data", first, plan)
    if len(changes) > 1:
        plan = LossPlan(0, None, sectors)
        yield _FileLoss(TORN, "has its last write, but not earlier ones", first, plan)
    if len(sectors) > 1 and not changes[-1].truncates:
        middle = sectors[len(sectors) // 2]
        plan, size = LossPlan(0, None, range(middle)), middle * SECTOR_BYTES
        if size > changes[-1].old_size:
            yield _FileLoss(TORN, "ends in the middle of its last write", last, plan, size)
        yield _FileLoss(TORN, "has only the beginning of its last write", last, plan)
        plan = LossPlan(0, None, range(sectors[1], sectors.stop))
        yield _FileLoss(TORN, "has only the end of its last write", last, plan)
