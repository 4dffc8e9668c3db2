"""Errors and signals that `--failures` injects: their kinds, the order in which they are tried, and
the files that a run leaves after one."""

from __future__ import annotations

import errno
import signal
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Sequence
from random import Random
from typing import Any

from engine.record import Record
from engine.testing.chaos.power_loss.journal import CUT, SYNC, WRITE
from engine.testing.chaos.power_loss.sectors import PAGE_BYTES
from engine.testing.crash.contents import Contents
from engine.testing.crash.crash_states import pattern_of
from engine.testing.crash.prepared_files import Preparation
from engine.testing.crash.settings import EIO, ENOSPC, SHORT_WRITE, SIGINT, SIGTERM
from engine.testing.crash.tree import FileOperation, Source, State, Tree

NEED_SPACE = ("write", "sync", "allocate", "create", "mkdir", "rename")
CHANGES = (*NEED_SPACE, "truncate", "remove")
ANY_NAME = "*"


class Failure(Record):
    """An error, a short write or a signal that can be injected. `verbs` lists the kinds of file
    operations that it applies to."""

    kind: str
    text: str
    verbs: Sequence[str]
    error: int = 0
    signal: int = 0
    fills_disk: bool = False


FAILURES = (
    Failure(
        ENOSPC, "fails with ENOSPC, and the disk stays full", NEED_SPACE, errno.ENOSPC, 0, True
    ),
    Failure(EIO, "fails once with EIO", ("write", "sync"), errno.EIO),
    Failure(SHORT_WRITE, "is a short write, and the disk stays full", ("write",), fills_disk=True),
    Failure(SHORT_WRITE, "is a short write, and later ones succeed", ("write",)),
    Failure(SIGINT, "is followed by SIGINT", CHANGES, signal=signal.SIGINT),
    Failure(SIGTERM, "is followed by SIGTERM", CHANGES, signal=signal.SIGTERM),
)

Call = tuple[str, str]
"""Identifies a file operation across runs: its verb (such as "write"), and the pattern of its
file's path. The pattern is `ANY_NAME` if the path differs between runs."""
Place = tuple[Call, str, int]
"""A place in the program at which a failure can be injected: a `Call`, its source file, and its
line. If the source is unknown, the program's name replaces the file."""


class Injection(Record):
    """A failure and the operation to inject it into. The first `earlier` operations that match
    `call` are skipped, and the next one is hit."""

    failure: Failure
    call: Call
    earlier: int
    size: int
    """Number of bytes that the target operation wrote in the recording; 0 if it is not a write."""

    @classmethod
    def of(cls, message: Sequence[Any]) -> Injection:
        return cls(Failure(*message[0]), *message[1:])

    @property
    def is_prepared(self) -> bool:
        """True if the target is a call on a file that is prepared outside the folder."""
        return self.call[1].startswith("/")


class Target(Record):
    """A call of the recording into which failures can be injected. `point` is the number of its
    operation or, for a file outside the folder, of the operation that moves the file in."""

    point: int
    place: Place
    call: Call
    earlier: int
    size: int


NO_INJECTION = Injection(Failure("", "", ()), ("", ""), 0, 0)
"""An injection that matches no system call, for a run without a failure."""


class Hit(Record):
    """The system call into which a failure was injected. `point` is the number of operations that
    the run had made before it."""

    point: int
    node: int
    source: Source


def name_of(path: str, stable_names: Container[str]) -> str:
    """Return the name that identifies a file across runs: its path with all numbers replaced by 0.
    Return `ANY_NAME` if that pattern is not in `stable_names`."""
    return pattern if (pattern := pattern_of(path)) in stable_names else ANY_NAME


def target_of(operation: FileOperation) -> str:
    return operation.new_path or operation.path


def call_of(operation: FileOperation, stable_names: Container[str]) -> Call:
    """Return the verb and the file name that identify an operation across runs.

    A sync of only a range gets the verb "", so that no failure is injected into it. Such a sync
    comes from a write with O_SYNC, or from `msync`.
    """
    is_range = operation.verb == "sync" and operation.steps[0][2] is not None
    return "" if is_range else operation.verb, name_of(target_of(operation), stable_names)


def place_of(call: Call, source: Source) -> Place:
    return call, source.file or pattern_of(source.program), source.line


def targets_of(
    operations: Sequence[FileOperation],
    preparations: Sequence[Preparation],
    stable_names: Container[str],
) -> list[Target]:
    """Return the calls of a recording. The calls of one kind that prepare a file outside the folder
    form one place, with the name and the source of the operation that moves it in."""
    counts, targets = Counter[Call](), []
    for verb, name, size, point in preparations:
        operation, call = operations[point - 1], (verb, name)
        place = place_of((verb, f"/{call_of(operation, stable_names)[1]}"), operation.source)
        targets.append(Target(point, place, call, counts[call], size))
        counts[call] += 1
    for point, operation in enumerate(operations, 1):
        call = call_of(operation, stable_names)
        size = sum(len(detail[1]) for kind, _, detail in operation.steps if kind == WRITE)
        targets.append(Target(point, place_of(call, operation.source), call, counts[call], size))
        counts[call] += 1
    return sorted(targets, key=lambda target: target.point)


def planned_injections(
    targets: Sequence[Target], kinds: Sequence[str], seed: int
) -> Iterator[tuple[Target, Injection]]:
    """Yield all injections, each with its target.

    The order alternates between places in the program and between kinds of failures, so that a few
    runs also cover the rare ones. Among the calls from one place, the first is tried first, then
    the last, and then the others in a random order.
    """
    places = defaultdict[Place, list[int]](list)
    for number, target in enumerate(targets):
        places[target.place].append(number)
    rng, turns = Random(seed), []
    for position, ((call, *_), numbers) in enumerate(places.items()):
        failures = [one for one in FAILURES if one.kind in kinds and call[0] in one.verbs]
        order = dict.fromkeys([numbers[0], numbers[-1], *rng.sample(numbers, len(numbers))])
        for index, failure in enumerate(failures):
            shift = (index - position) % len(failures)
            turns += [(turn, shift, number, failure) for turn, number in enumerate(order)]
    for *_, number, failure in sorted(turns):
        target = targets[number]
        if target.size > 1 or failure.kind != SHORT_WRITE:
            yield target, Injection(failure, target.call, target.earlier, target.size)


def final_state(tree: Tree, operations: Sequence[FileOperation], failed_sync: Hit | None) -> State:
    """Return the folder's contents after a run, as they are read once the page cache has been
    dropped.

    Linux marks the pages of a failed sync as clean. So no later sync writes them, and they return
    to their old contents, unless the program writes to them again.
    """
    point, node, _ = failed_sync or (0, -1, None)
    tree, old_pages = tree.copy(), dict[int, Contents]()
    for number, operation in enumerate(operations, 1):
        for step in operation.steps:
            kind, changed, detail = step
            if changed == node and kind == WRITE:
                for offset in _pages(detail[0], len(detail[1])):
                    if number > point:
                        old_pages.pop(offset, None)
                    elif offset not in old_pages:
                        old_pages[offset] = tree.contents[node][offset : offset + PAGE_BYTES]
            elif changed == node and kind == CUT:
                old_pages = {offset: old for offset, old in old_pages.items() if offset < detail}
            elif changed in (node, 0) and kind == SYNC and number <= point:
                for offset in _pages(*detail) if detail else list(old_pages):
                    old_pages.pop(offset, None)
            tree.apply(step)
    for offset, old in old_pages.items():
        old.resize(min(PAGE_BYTES, len(tree.contents[node]) - offset))
        tree.apply((WRITE, node, (offset, old)))
    return tree.state()


def _pages(offset: int, length: int) -> range:
    return range(offset - offset % PAGE_BYTES, offset + length, PAGE_BYTES)
