"""Checks the linearizability of a key that is only appended to, from its versions, without a
search.

The response to an append has the version that it created, and a read returns the text with its
version. So the order of all appends that were acknowledged or read is known, however many others
have an unknown outcome; only the answers and the times remain to be checked. This takes linear
time, where a search may have to try each subset of the unknown appends.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from operator import attrgetter, itemgetter

from engine.record import Record
from engine.verify.history import Operation

FRAGMENT = re.compile("<[^<>]*>")
"""An appended text; the value is a list of such fragments."""


class Read(Record):
    """The result of a `get` or a `range`; version 0 means that there is no key."""

    position: int
    text: str
    revision: int
    version: int


def is_append_only(operations: Sequence[Operation]) -> bool:
    """Return whether the operations all concern one key, and are only reads and appends. Each
    append must add a different text that matches `FRAGMENT`."""
    names, fragments = set(), []
    for operation in operations:
        if operation.kind == "append":
            name, fragment = operation.argument
            names.add(name)
            fragments.append(fragment)
        elif operation.kind == "get":
            names.add(operation.argument)
        elif operation.kind != "range":
            return False
    all_different = len(set(fragments)) == len(fragments)
    return len(names) == 1 and all_different and all(map(FRAGMENT.fullmatch, fragments))


def find_order(operations: Sequence[Operation]) -> list[int] | None:
    """Return the positions of the operations in an order that explains all their results, or None
    if there is no such order.

    `is_append_only` must hold. Writes of unknown outcome that had no visible effect are left out.
    """
    reads = _reads(operations)
    if reads is None:
        return None
    longest = max(reads, key=attrgetter("version"), default=Read(0, "", 0, 0))
    fragments = FRAGMENT.findall(longest.text)
    if "".join(fragments) != longest.text or len(fragments) != longest.version:
        return None
    appends = _order_appends(operations, fragments)
    if appends is None or not _reads_are_prefixes(reads, fragments):
        return None
    if not _revisions_increase(operations, appends, reads):
        return None
    reads_by_version: list[list[int]] = [[] for _ in range(len(appends) + 1)]
    for read in reads:
        reads_by_version[read.version].append(read.position)
    order = []
    for version, indexes in enumerate(reads_by_version):
        if version:
            order.append(appends[version - 1])
        order += sorted(indexes, key=lambda index: operations[index].called)
    return order if _respects_real_time(operations, order) else None


def _reads(operations: Sequence[Operation]) -> list[Read] | None:
    """Return the result of each completed read of the one key that the operations append to. Return
    None if a result cannot be right, as when it names another key."""
    name = next(
        operation.argument[0] if operation.kind == "append" else operation.argument
        for operation in operations
        if operation.kind != "range"
    )
    reads = []
    for index, operation in enumerate(operations):
        if operation.kind == "append" or not operation.completed:
            continue
        result = operation.result or None
        if operation.kind == "range" and result is not None:
            if len(result) != 4 or result[0] != name:
                return None
            result = result[1:]
        if result is None:
            reads.append(Read(index, "", 0, 0))
        elif isinstance(result[0], str) and result[2] > 0:
            reads.append(Read(index, *result))
        else:
            return None
    return reads


def _order_appends(operations: Sequence[Operation], fragments: Sequence[str]) -> list[int] | None:
    """Return the positions in `operations` of the appends that created the key's versions 1, 2 and
    so on. Return None if no order fits the responses.

    `fragments`, the parts of the longest text that was read, determine the first versions. A later
    version that no response names must come from an append of unknown outcome. Such appends are
    assigned in the order of their calls.
    """
    by_version: dict[int, int] = {}
    by_fragment: dict[str, int] = {}
    for index, operation in enumerate(operations):
        if operation.kind == "append":
            by_fragment[operation.argument[1]] = index
            if operation.completed and by_version.setdefault(operation.result[1], index) != index:
                return None  # two appends created the same version
    appends = [by_fragment.pop(fragment, -1) for fragment in fragments]
    if any(index < 0 for index in appends):
        return None  # a fragment is there twice, or no client wrote it
    for version, index in enumerate(appends, 1):
        reported = operations[index].result[1] if operations[index].completed else version
        if by_version.get(version, index) != index or reported != version:
            return None
    unknown = [index for index in by_fragment.values() if not operations[index].completed]
    unknown.sort(key=lambda index: operations[index].called, reverse=True)
    for version in range(len(fragments) + 1, max(by_version, default=0) + 1):
        if version not in by_version and not unknown:
            return None
        appends.append(by_version[version] if version in by_version else unknown.pop())
    return appends if min(by_version, default=1) > 0 else None


def _reads_are_prefixes(reads: Sequence[Read], fragments: Sequence[str]) -> bool:
    """Return whether each read of version N returned the first N `fragments`, the parts of the
    longest text that was read."""
    text, ends = "".join(fragments), [0]
    for fragment in fragments:
        ends.append(ends[-1] + len(fragment))
    return all(read.text == text[: ends[read.version]] for read in reads)


def _revisions_increase(
    operations: Sequence[Operation], appends: Sequence[int], reads: Sequence[Read]
) -> bool:
    """Return whether each version has one revision, and later versions have later ones."""
    revisions = [(read.version, read.revision) for read in reads]
    for version, index in enumerate(appends, 1):
        if operations[index].completed:
            revisions.append((version, operations[index].result[0]))
    previous = (0, 0)
    for version, revision in sorted(revisions, key=itemgetter(0)):
        new_versions = version - previous[0]
        if revision < previous[1] + new_versions or (not new_versions and revision != previous[1]):
            return False
        previous = (version, revision)
    return True


def _respects_real_time(operations: Sequence[Operation], order: Sequence[int]) -> bool:
    """Return whether `order` agrees with real time: an operation that returned before another one
    was called must come before it."""
    latest = float("-inf")
    for index in order:
        operation = operations[index]
        latest = max(latest, operation.called)
        if operation.returned is not None and operation.returned < latest:
            return False
    return True
