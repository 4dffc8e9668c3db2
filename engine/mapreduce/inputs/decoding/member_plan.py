"""`MemberPlan`: works out which files unpacking an archive would create, without unpacking it.

A later entry replaces an earlier one with the same name. As in a real folder, a file is read once
if any of its names is selected, including names that lead through links. Links are never followed
out of the archive. The names are kept in SQLite, so that millions of them need little memory.

Most tar archives need no such plan, and are read in one pass with 8 bytes of memory for each
member. If that pass finds a replaced member, a link that matters, or a special folder such as a
Maildir, the job starts over. It then reads all names into the scratch folder before the files.
"""

from __future__ import annotations

import os
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from tempfile import TemporaryDirectory

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.decoding.member_names import (
    FILE,
    HARD_LINK,
    SYMBOLIC_LINK,
    Entry,
    MemberNames,
    normal_name,
)
from engine.mapreduce.inputs.partition_paths import are_other_partitions, has_more_columns

LINKS_MAX = 40
"""Maximum number of symbolic links that are followed to resolve one path, as on Linux."""
PATH_BYTES_MAX = 4096
"""Maximum length of a path while links are resolved, as on Linux. A link that exceeds it counts as
broken."""
STEPS_MAX = 1000
"""Maximum number of path components that are visited to resolve one link. A link that needs more
counts as broken."""
_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
CREATE TABLE tree (name BLOB PRIMARY KEY, number INTEGER, target BLOB) WITHOUT ROWID;
CREATE TABLE own (number INTEGER PRIMARY KEY, name BLOB);
CREATE TABLE chosen (number INTEGER PRIMARY KEY, name BLOB);
"""


@contextmanager
def plan_members(
    entries: Iterable[Entry],
    names: MemberNames,
    scratch: str | None,
    beat: Callable[[], None],
) -> Iterator[Iterator[tuple[int, str]]]:
    """Read all entries of an archive, and provide an iterator over the files that the job must
    read. It yields (number of the entry, name), in the order of the archive."""
    try:
        with (
            TemporaryDirectory(prefix="members-", dir=scratch) as folder,
            closing(sqlite3.connect(os.path.join(folder, "names"))) as database,
        ):
            plan = MemberPlan(database, names, beat)
            for number, entry in enumerate(entries):
                plan.add(number, *entry)
                names.learn([entry[1]], entry[0])
            names.skip_outputs()
            names.find_saved_pages(plan.has)
            yield plan.choose()
    except sqlite3.OperationalError as error:
        raise JobFailed(
            f"{names.archive}: the names of its members cannot be saved ({error}); "
            "name another disk with --scratch."
        ) from error


class MemberPlan:
    """Model of the file tree that unpacking an archive would create, kept in SQLite. Each path maps
    to the number of the entry with the file's data, or to the target of a symbolic link."""

    def __init__(
        self, database: sqlite3.Connection, names: MemberNames, beat: Callable[[], None]
    ) -> None:
        database.executescript(_SCHEMA)
        self._run, self._names, self._beat = database.execute, names, beat

    def add(self, number: int, kind: str, name: str, target: str) -> None:
        """Apply the next entry of the archive to the modeled tree, as unpacking it would."""
        key = _bytes(normal_name(name))
        if kind == FILE:
            self._run("REPLACE INTO tree VALUES (?, ?, NULL)", (key, number))
            self._run("INSERT INTO own VALUES (?, ?)", (number, key))
        elif kind == SYMBOLIC_LINK:
            self._run("REPLACE INTO tree VALUES (?, NULL, ?)", (key, _bytes(target)))
        elif kind == HARD_LINK:
            copy = "REPLACE INTO tree SELECT ?, number, target FROM tree WHERE name = ?"
            self._run(copy, (key, _bytes(normal_name(target))))
        else:
            self._run("DELETE FROM tree WHERE name = ?", (key,))

    def has(self, name: str) -> bool:
        """Return whether the modeled tree has a file or link of this name."""
        return bool(self._run("SELECT 1 FROM tree WHERE name = ?", (_bytes(name),)).fetchone())

    def choose(self) -> Iterator[tuple[int, str]]:
        """Yield (number of the entry, name) for each file that the job must read, in the order of
        the archive.

        The name is the file's own if that is selected, and otherwise a selected name that leads to
        it through a link. A name with more partition columns goes before both.
        """
        for number, name in self._run(
            "SELECT number, name FROM own JOIN tree USING (number, name)"
        ):
            self._offer(number, _text(name))
        folders, seen = deque([("", "")]), set()
        partitions: dict[str, str] = {}  # the first name like `day=1` of each linked folder
        while folders:
            real, shown = folders.popleft()
            span = (_bytes(real), _bytes(real[:-1] + "0")) if real else (b"", b"\xff" * 8)
            rows = "SELECT name, number FROM tree WHERE name >= ? AND name < ? ORDER BY name"
            for key, number in self._run(rows, span):
                name = shown + (path := _text(key))[len(real) :]
                if number is None:
                    path, number = self._resolve(path)
                if number is not None:
                    self._offer(number, name)
                elif path and len(name) < PATH_BYTES_MAX and not f"{name}/".startswith(f"{path}/"):
                    state = self._names.folder_state(name)
                    first = partitions.setdefault(path, name) if "=" in name else name
                    visit = path, state, "=" in name, are_other_partitions(f"{name}/", f"{first}/")
                    if state is not None and visit not in seen:
                        seen.add(visit)
                        folders.append((f"{path}/", f"{name}/"))
        for number, name in self._run("SELECT number, name FROM chosen ORDER BY number"):
            yield number, _text(name)

    def _offer(self, number: int, name: str) -> None:
        self._beat()
        if not self._names.wanted(name):
            return
        self._run("INSERT OR IGNORE INTO chosen VALUES (?, ?)", (number, _bytes(name)))
        if "=" not in name:
            return
        (key,) = self._run("SELECT name FROM chosen WHERE number = ?", (number,)).fetchone()
        if are_other_partitions(name, _text(key)):
            raise UsageError(
                f"{self._names.archive} has one file in two partitions, as {_text(key)} and "
                f"{name}; unpack it, so that both are read."
            )
        if has_more_columns(name, _text(key)):
            self._run("REPLACE INTO chosen VALUES (?, ?)", (number, _bytes(name)))

    def _resolve(self, path: str) -> tuple[str, int | None]:
        """Follow the symbolic links in a path. Return the real path, or "" if a link is broken, and
        the number of the file's entry, or None if the path is not a file."""
        self._beat()
        real: list[str] = []
        rest, links, number = path.split("/")[::-1], 0, None
        for _ in range(STEPS_MAX):
            if not rest:
                return "/".join(real), number
            if (part := rest.pop()) in ("", "."):
                continue
            if number is not None or (part == ".." and not real):
                return "", None
            if part == "..":
                real.pop()
                continue
            key = _bytes("/".join([*real, part]))
            row = self._run("SELECT number, target FROM tree WHERE name = ?", (key,)).fetchone()
            number, target = row or (None, None)
            if target is None:
                real.append(part)
            elif (links := links + 1) > LINKS_MAX or target[:1] in (b"/", b""):
                return "", None
            else:
                rest += _text(target).split("/")[::-1]
            if len(key) + len(target or b"") > PATH_BYTES_MAX:
                break
        return "", None


def _bytes(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _text(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")
