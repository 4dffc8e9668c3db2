"""Decides which input documents form the left side of a join: those that `left_input` names, and
all documents inside the folders and archives that it names.

Matching names is not enough. A folder with that name may merely happen to lie above all inputs, and
a path may lead through links. So the planner examines all inputs once, and sends the result to the
workers as a `Sides`.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import islice

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import STDIN, InputFile, is_url, public_name
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.job import path_to_text
from engine.record import Record

OPENED_INPUTS_MAX = 100
"""Up to this many inputs, every one is opened to look for archive members that belong to a side of
the join. With more inputs, only those named like archives are opened."""
_ARCHIVE_NAME = re.compile(r"\.(zip|tar|tgz)[^/]*$", re.IGNORECASE)


class Sides(Record):
    """The rule that says whether a document belongs to the left side of a join. It can be converted
    to JSON and back."""

    name: str = ""
    """Glob pattern that is matched against the last components of a path, such as `users.csv`."""
    path: str = ""
    """Glob pattern that is matched against a whole absolute path or URL."""
    aliases: Collection[str] = ()
    """Further paths that belong to the left side of the join although neither `name` nor `path`
    matches them, such as paths through a symbolic link."""
    ignored: Sequence[str] = ()
    """Folders that `name` or `path` matches only by accident, such as a parent of all inputs. Lying
    in one of them does not put a document on the left side of the join."""

    def matches(self, document: str) -> Iterator[str]:
        """Yield each path that puts a document on the left side: its own path, or that of a folder
        above it. Nothing is yielded for a document of the right side."""
        depth = self.path.count("/")
        for path in _with_folders(document):
            is_named = (
                _matches(path, f"*/{self.name}") or path.endswith(f"/{self.name}")
                if "/" in self.name
                else _matches(path.rpartition("/")[2], self.name)
            )
            is_there = ("**" in self.path or path.count("/") == depth) and _matches(path, self.path)
            if (is_named or is_there or path in self.aliases) and path not in self.ignored:
                yield path


def _matches(text: str, pattern: str) -> bool:
    if not pattern or text == pattern:  # such as a name with brackets
        return bool(pattern)
    return fnmatchcase(text, pattern) or fnmatchcase(text, pattern.replace("/**/", "/"))


def _with_folders(path: str) -> Iterator[str]:
    """Yield a path or URL, and all folders above it."""
    while path and not path.endswith(":/"):
        yield path
        path = path.rpartition("/")[0]


def sides_by_name(left_input: str) -> Sides:
    """Return the rule for the left side of a join from the text of `left_input` alone, without
    examining the inputs."""
    if left_input == "-" or is_url(left_input):
        return Sides(path=_absolute(left_input))
    name = os.path.normpath(os.path.expanduser(left_input))
    if left_input.partition("/")[0] in (".", ".."):
        return Sides(path=_absolute(name))
    return Sides(name.strip("/"))


def _absolute(name: str) -> str:
    """Convert an INPUT, as the user has given it, to the absolute path or public URL with which the
    paths of its files begin."""
    if name.startswith("file://"):
        from urllib.parse import unquote

        name = unquote(name.removeprefix("file://").removeprefix("localhost"))
    if is_url(name):
        from engine.mapreduce.inputs.remote.url_names import path_of_url

        return path_to_text(path_of_url(name)).rstrip("/")
    return STDIN if name == "-" else path_to_text(os.path.abspath(name))


def find_sides(
    job: str,
    left_input: str | int,
    given: Sequence[Sequence[str]],
    inputs: InputList,
    members_of: Callable[[InputFile], list[str]],
) -> Sides:
    """Examine a join's inputs, and return the rule for its left side. Raises UsageError if either
    side would have no documents.

    `given` has one list of names for each INPUT, since a program may pass a list as one INPUT.
    `members_of` returns the paths of an archive's members. It is called only if the paths of the
    input files alone do not give two sides.
    """
    if isinstance(left_input, str):
        sides = _with_aliases(sides_by_name(left_input), left_input, inputs)
    elif left_input <= len(given):
        sides = _sides_of_names(given[left_input - 1], inputs)
    else:
        raise UsageError(f"{job}: left_input is {left_input}, but there are fewer INPUTs.")

    roots = {_absolute(name) for names in given for name in names}
    members: dict[str, list[str]] = {}

    def documents() -> Iterator[str]:
        for entry in inputs:
            yield from map(path_to_text, members.get(entry.path) or [entry.path])

    for opens_archives in (False, True):
        for entry in inputs if opens_archives else ():
            if len(inputs) <= OPENED_INPUTS_MAX or _ARCHIVE_NAME.search(entry.path):
                members[entry.path] = members_of(entry)
        found = sides._replace(ignored=_accidental_matches(sides, documents(), roots))
        if len({any(found.matches(path)) for path in documents()}) == 2:
            return found._replace(aliases=sorted(found.aliases))
    raise _one_sided(job, left_input, sides, list(islice(documents(), 4)))


def _sides_of_names(names: Sequence[str], inputs: InputList) -> Sides:
    """Return the rule that puts the files of these INPUTs on the left side of the join."""
    if len(names) == 1:
        return _with_aliases(Sides(path=_absolute(names[0])), names[0], inputs)
    paths = set(map(_absolute, names))
    for pattern in [Sides(path=path) for path in paths if re.search(r"[*?[]", path)]:
        paths.update(path for one in inputs for path in pattern.matches(path_to_text(one.path)))
    return Sides(aliases=paths)


def _with_aliases(sides: Sides, written: str, inputs: InputList) -> Sides:
    """Return `sides`, the rule for the left side of a join, extended by the inputs that reach the
    path `written` (the job's `left_input`) through a symbolic link.

    If `written` is a URL with a query or credentials, and an input has exactly that URL, return a
    rule that matches only that input.
    """
    if is_url(written) and written != public_name(written):
        same = [entry.path for entry in inputs if entry.source == written]
        return Sides(aliases=same) if same else sides
    if not os.path.exists(written := os.path.expanduser(written)):
        return sides
    real, aliases = os.path.realpath(written), []
    for root, _ in inputs.roots:
        if not any(sides.matches(path_to_text(root))):
            target = os.path.realpath(root)
            if real in _with_folders(target):
                aliases.append(path_to_text(root))
            elif target in _with_folders(real):
                aliases.append(path_to_text(root + real.removeprefix(target)))
    return sides._replace(aliases=[path for path in aliases if not any(sides.matches(path))])


def _accidental_matches(sides: Sides, documents: Iterable[str], roots: set[str]) -> list[str]:
    """Return the folders that match a join's `left_input` by accident, and so must not put their
    documents on the left side.

    These are the folders that contain all `documents`. If something else matches too, they also
    include folders above the given inputs (`roots`) that enclose the working directory or another
    match of the same name, unless they hold a document directly.
    """
    counts, total, has_file = Counter[str](), 0, False
    parents, outer = set(), set(_with_folders(_absolute(".")))
    for document in documents:
        total += 1
        names = set()
        for path in sides.matches(document):
            name = path.rpartition("/")[2]
            if name in names:
                outer.add(path)
            names.add(name)
            if path == document:
                has_file = True
            else:
                counts[path] += 1
            if path == document.rpartition("/")[0]:
                parents.add(path)
    folders = set(counts)
    common = {path for path in folders if counts[path] == total}
    distant = {path for path in folders & outer - parents if roots.isdisjoint(_with_folders(path))}
    return sorted(common | distant if has_file or folders - common - distant else common)


def _one_sided(job: str, left_input: str | int, sides: Sides, first: list[str]) -> UsageError:
    shown = ", ".join(first[:3])
    if len(first) > 3:
        shown += ", …"
    value = public_name(left_input) if isinstance(left_input, str) else left_input
    setting = f"left_input = {value!r}"
    if any(sides.matches(first[0])):
        return UsageError(
            f"{job}: {setting} matches all inputs ({shown}), so the join has no right side; "
            "name a right INPUT too, or make left_input more exact."
        )
    return UsageError(
        f"{job}: {setting} matches none of the inputs ({shown}); "
        "set it to the name or path of the left files or of their folder."
    )
