"""Raft's view of the log: the term and size of each entry, without its data.

Indexes start at 1. Entries up to `base` are covered by a snapshot; only the term of the last one is
known.

Invariants, which `check` asserts:

* There is one term and one size for each index from `base` + 1 to `last`.
* Terms never decrease from `base_term` on, so searches by term are binary.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from engine.storage.entries import Entry, LogEnd


class LogView:
    """Terms and sizes of the entries `base` + 1 … `last`."""

    __slots__ = ("base", "base_term", "last", "sizes", "terms")

    def __init__(self, base: int, base_term: int, terms: Sequence[int], sizes: Sequence[int]):
        self.base = base
        self.base_term = base_term
        self.terms, self.sizes = list(terms), list(sizes)
        self.last = base + len(terms)
        """Index of the last entry; stored because it is read most often."""

    @property
    def last_term(self) -> int:
        return self.terms[-1] if self.terms else self.base_term

    @property
    def end(self) -> LogEnd:
        """Return the last term and index, by which logs are compared (Raft, 5.4.1)."""
        return LogEnd(self.last_term, self.last)

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`; -1 if the index lies before `base` or after the
        end of the log. Index 0, before the first entry, has term 0."""
        if self.base < index <= self.last:
            return self.terms[index - self.base - 1]
        if index == self.base:
            return self.base_term
        return 0 if index == 0 else -1

    def append(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.terms.append(entry.term)
            self.sizes.append(len(entry.body))
        self.last += len(entries)

    def truncate(self, first: int) -> None:
        """Remove all entries from this index on."""
        assert first > self.base, (first, self.base)
        del self.terms[first - self.base - 1 :]
        del self.sizes[first - self.base - 1 :]
        self.last = self.base + len(self.terms)

    def compact(self, index: int) -> None:
        """Remove the entries up to this index, which a snapshot now covers."""
        term = self.term(index)
        assert self.base <= index <= self.last, (self.base, index, self.last)
        del self.terms[: index - self.base]
        del self.sizes[: index - self.base]
        self.base, self.base_term = index, term

    def reset(self, index: int, term: int) -> None:
        """Remove all entries, and continue the log after a snapshot whose last entry has this
        `index` and `term`."""
        self.base, self.base_term, self.last = index, term, index
        self.terms, self.sizes = [], []

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the last index up to `index` whose term is at most `term`, or `base` if there is
        none.

        If another log has an entry of `term` at `index`, the result is the last index at which the
        two logs can agree. So the search for the point where they diverge skips a whole term at a
        time (Raft, end of 5.3).
        """
        upto = max(0, min(index, self.last) - self.base)
        return self.base + bisect_right(self.terms, term, 0, upto)

    def batch_end(self, first: int, entries: int, size: int) -> int:
        """Return the index of the last entry to put into a message that starts with entry `first`.
        The message gets at most `entries` entries and `size` bytes, but a single entry always fits.
        """
        if first >= self.last:
            return self.last
        last = min(self.last, first + entries - 1)
        batch_size = 0
        for index in range(first, last + 1):
            batch_size += self.sizes[index - self.base - 1]
            if batch_size > size and index > first:
                return index - 1
        return last

    def last_without_body(self, first: int) -> int:
        """Return the index at which the run of empty entries that starts at `first` ends. If entry
        `first` has data, return the index before it. An empty entry is what a new leader appends at
        the start of its term."""
        last = first - 1
        while last < self.last and not self.sizes[last - self.base]:
            last += 1
        return last

    def size_after(self, index: int) -> int:
        """Return the total size of the entries after this index."""
        return sum(self.sizes[index - self.base :] if index > self.base else self.sizes)

    def size_between(self, after: int, last: int) -> int:
        """Return the total size of the entries from index `after` + 1 to `last`."""
        return sum(self.sizes[after - self.base : last - self.base])

    def check(self) -> None:
        """Assert the invariants."""
        terms = self.terms
        assert len(self.sizes) == len(terms) == self.last - self.base, "the log has a wrong length"
        assert not terms or (self.base_term <= terms[0] and terms == sorted(terms)), "a term falls"
