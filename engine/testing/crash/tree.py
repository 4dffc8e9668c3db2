"""A folder in memory, and the recorded operations that change it."""

from __future__ import annotations

import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from engine.errors import OutcomeUnknown
from engine.record import Record
from engine.testing.chaos.power_loss.journal import CUT, SYNC, WRITE
from engine.testing.crash.contents import Contents

ROOT = 1
BYTES_MAX = 1 << 30
"""Size limit for the folder at the start of a test, and for the data that the program writes. Pages
of zeros do not count."""
NEW, ATTRIBUTES = -1, -2
NO_CONTENTS = Contents()

Step = tuple[int, int, Any]
"""One elementary change of a `Tree`: (kind, node, detail). A node is the ID of a file or folder.

The detail depends on the kind:

* NEW: the durable contents of a node that has no name yet: `Contents`, or a folder's nodes by name;
* ATTRIBUTES: the new `Attributes`; WRITE: (offset, `Contents`); CUT: the new size;
* SYNC: (offset, length), or None for the whole node; node 0 means all nodes;
* changes of names, such as RENAME: a list of `Binding`s that change together.
"""
Attributes = tuple[int, int, int, int]
"""Mode, user, group, and the time of modification in nanoseconds."""
Binding = tuple[int, str, int, int]
"""Change of one directory entry: the folder's node ID, the name, and the IDs of the node that has
this name before and afterwards. 0 means no node."""
State = dict[str, tuple[int, Attributes, Contents]]
"""Contents of a folder at one moment: (node ID, attributes, contents) by relative path. A folder
precedes its entries, and "" is the root."""


class Undecided(OutcomeUnknown):
    """Error that prevents a crash test from reaching a verdict. Its message is a lower-case clause,
    because the report prints it after a colon."""


class Source(Record):
    """The program that made a file operation and, for a Python program, the source line."""

    program: str = ""
    file: str = ""
    line: int = 0
    function: str = ""

    def __str__(self) -> str:
        return f"{self.file}:{self.line}, in {self.function}" if self.file else self.program


class FileOperation(Record):
    """A system call that changed or synced the folder."""

    verb: str
    node: int
    path: str
    new_path: str
    steps: Sequence[Step]
    printed: tuple[int, int]
    """Numbers of bytes that the program had printed to stdout and stderr before the operation took
    effect."""
    source: Source = Source()

    def __str__(self) -> str:
        text = f"{self.verb} {self.path or '.'}"
        if self.new_path:
            return f"{text} to {self.new_path}"
        if writes := [detail for kind, _, detail in self.steps if kind == WRITE]:
            size = sum(len(data) for _, data in writes)
            ends = {offset + len(data) for offset, data in writes if len(data)}
            starts = [f"{offset:,}" for offset, _ in writes if offset not in ends]
            where = f"at {starts[0]}"
            if len(starts) > 1:
                between = " and " if len(starts) == 2 else ", …, "
                where = f"in {len(starts):,} ranges, {where}{between}{starts[-1]}"
            return f"{text} ({counted(size, 'byte')} {where})"
        return text


def counted(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"


def bind(entries: dict[str, int], name: str, node: int) -> None:
    if node:
        entries[name] = node
    else:
        entries.pop(name, None)


class Tree:
    """A folder in memory. Each file or folder in it is a node with a number, like an inode.

    Every node has `attributes`. A folder has `entries`; other nodes have `contents`, which for a
    symbolic link are its target.
    """

    def __init__(self) -> None:
        self.attributes: dict[int, Attributes] = {}
        self.contents: dict[int, Contents] = {}
        self.entries: dict[int, dict[str, int]] = {}
        self._unshared: set[int] = set()
        """The nodes whose contents may be changed in place."""

    def copy(self) -> Tree:
        tree = Tree()
        tree.attributes = dict(self.attributes)
        tree.contents = {node: self.frozen(node) for node in self.contents}
        tree.entries = {node: dict(entries) for node, entries in self.entries.items()}
        return tree

    def apply(self, step: Step) -> None:
        kind, node, detail = step
        if kind == ATTRIBUTES:
            self.attributes[node] = detail
        elif kind == NEW and isinstance(detail, dict):
            self.entries[node] = dict(detail)
        elif kind == NEW:
            self.contents[node] = detail
        elif kind in (WRITE, CUT):
            if node not in self._unshared:
                self._unshared.add(node)
                self.contents[node] = self.contents[node].copy()
            if kind == CUT:
                self.contents[node].resize(detail)
            else:
                self.contents[node].write(detail[1], detail[0])
        elif kind != SYNC:
            for folder, name, _, new in detail:
                bind(self.entries[folder], name, new)

    def frozen(self, node: int) -> Contents:
        """Return a file's contents as an object that later changes do not modify. Until the file
        changes it is the same object, so its cached hash is reused."""
        self._unshared.discard(node)
        return self.contents.get(node, NO_CONTENTS)

    def is_file(self, node: int) -> bool:
        return stat.S_ISREG(self.attributes[node][0])

    def walk(self, other: Mapping[int, dict[str, int]] = {}) -> Iterator[tuple[str, int]]:
        """Yield (relative path, node ID) of every file and folder. `other` maps folders to entries
        that are used instead of those in the tree."""
        waiting = [("", ROOT)]
        while waiting:
            path, node = waiting.pop()
            yield path, node
            if entries := other.get(node, self.entries.get(node)):
                prefix = f"{path}/" if path else ""
                waiting += [(prefix + name, entries[name]) for name in sorted(entries)[::-1]]

    def state(self) -> State:
        return {path: (n, self.attributes[n], self.frozen(n)) for path, n in self.walk()}


def digest(state: State) -> int:
    """Return a hash of a folder's names, hard links, modes and contents. It is comparable only
    between processes that were forked from each other."""
    first: dict[int, str] = {}
    items = state.items()
    return hash(tuple([(p, first.setdefault(n, p), of[0], data) for p, (n, of, data) in items]))


def differences(expected: State, found: State) -> dict[str, str]:
    """Return the paths that differ, each with a phrase such as "is missing"."""
    phrases = {path: "is missing" for path in expected if path not in found}
    for path, (_, (mode, *_), data) in found.items():
        if path not in expected:
            phrases[path] = "is not expected"
            continue
        _, (right_mode, *_), right = expected[path]
        if mode != right_mode:
            phrases[path] = f"has the mode {stat.filemode(mode)}, not {stat.filemode(right_mode)}"
        elif len(data) != len(right):
            phrases[path] = f"has {counted(len(data), 'byte')} instead of {len(right):,}"
        elif data != right:
            phrases[path] = "has other contents"
    return phrases
