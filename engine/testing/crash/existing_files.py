"""Finds the files that a crash has emptied, cut short or removed, for a test without a check.

Running the program again cannot show such damage if the program writes the file anew.
"""

from __future__ import annotations

from collections.abc import Sequence

from engine.testing.chaos.power_loss.journal import CUT, WRITE
from engine.testing.crash.contents import Contents
from engine.testing.crash.settings import CrashSettings
from engine.testing.crash.tree import ROOT, FileOperation, State, Tree, counted

SQLITE_HEADER = Contents.of(b"SQLite format 3\0")
SQLITE_ENDINGS = ("journal", "wal", "shm")


class _History:
    """The changes that the recorded run made to the file at one path."""

    def __init__(self, old: Contents, new: Contents) -> None:
        self.old = old
        self.versions = {old, new}
        """The contents that are known to be complete: those before and after the run, and those
        that a rename or link has put there."""
        self.least_size = min(len(old), len(new))
        self.is_written = self.is_emptied = False

    def damage(self, data: Contents | None) -> str:
        """Return a phrase such as "is empty" if the contents are damaged, or else ""."""
        if data is None:
            return "is missing"
        if data in self.versions or _starts_with(data, self.old):
            return ""
        if self.is_written and not self.is_emptied:  # only a check can judge an update in place
            is_short = len(data) < self.least_size
        elif len(data) and not data.pages:
            return "has only zeros"
        else:
            is_short = any(_starts_with(version, data) for version in self.versions)
        if not is_short:
            return ""
        return f"is cut short to {counted(len(data), 'byte')}" if len(data) else "is empty"


class ExistingFiles:
    """The files that have data before the recorded run, and still exist in its `final` state."""

    def __init__(
        self, tree: Tree, operations: Sequence[FileOperation], final: State, settings: CrashSettings
    ) -> None:
        self._initial = initial = tree.state()
        self._histories = {
            path: _History(data, final[path][2])
            for path, (node, _, data) in settings.without_ignored(initial).items()
            if len(data) and tree.is_file(node) and path in final
            if not _belongs_to_sqlite(path, initial)
        }
        self._follow(tree.copy(), operations)

    def _follow(self, tree: Tree, operations: Sequence[FileOperation]) -> None:
        of_node: dict[int, list[_History]] = {}
        for path, history in self._histories.items():
            of_node.setdefault(self._initial[path][0], []).append(history)
        for operation in operations:
            for step in operation.steps:
                tree.apply(step)
                kind, node, detail = step
                for history in of_node.get(node, ()):
                    history.is_written |= kind in (WRITE, CUT)
                    if kind == CUT:
                        history.is_emptied |= not detail
                        history.least_size = min(history.least_size, detail)
            if operation.verb == "create" and operation.path in self._histories:
                self._histories[operation.path].is_emptied = True
            elif operation.new_path:
                for path, node in tree.walk({ROOT: {operation.new_path: operation.node}}):
                    if moved := self._histories.get(path):
                        moved.versions.add(data := tree.frozen(node))
                        moved.least_size = min(moved.least_size, len(data))
                        of_node.setdefault(node, []).append(moved)

    def damage(self, state: State) -> str:
        """Return a clause about the first damaged file in a state, or "" if there is none. A file
        does not count if its old data is safe under another name, such as that of a backup."""
        copies: set[Contents] | None = None
        for path, history in self._histories.items():
            if phrase := history.damage(state[path][2] if path in state else None):
                if copies is None:
                    copies = self._new_contents(state)
                old = history.old
                if old not in copies and not any(_starts_with(copy, old) for copy in copies):
                    return f"{path} {phrase}, and its old data is gone"
        return ""

    def _new_contents(self, state: State) -> set[Contents]:
        old = self._initial
        return {data for p, (*_, data) in state.items() if p not in old or data != old[p][2]}


def _starts_with(data: Contents, start: Contents) -> bool:
    return len(data) >= len(start) and data[: len(start)] == start


def _belongs_to_sqlite(path: str, state: State) -> bool:
    """Return whether a path is a journal or index of a database, which SQLite empties by design."""
    database, _, ending = path.rpartition("-")
    if ending not in SQLITE_ENDINGS or database not in state:
        return False
    return _starts_with(state[database][2], SQLITE_HEADER)
