"""`InputList`: the files of a job in their order, in about 20 bytes of memory for each.

Including this list, the coordinator needs about 30 bytes for each file. It needs more while it
holds all names of one glob pattern, one zip file or one folder.
"""

from __future__ import annotations

import os

from engine.mapreduce.inputs.input_files import InputFile
from engine.static_typing import TYPE_CHECKING, Iterable, Iterator

if TYPE_CHECKING:
    from engine.mapreduce.messages import InputNote

PAGE_FILES = 4096
OPEN_PAGES = 8
"""Number of pages at the start of an `InputList`, each with `PAGE_FILES` files, that are kept
uncompressed. Compressing them too would noticeably slow down a short job."""


class InputList:
    """List of a job's `InputFile`s. To save memory it is stored in pages of 4,096
    files, and all but the first few pages are compressed."""

    def __init__(self) -> None:
        self.bytes = 0
        """Total size of all files in the list."""
        self.has_streams = False
        self.roots: list[tuple[str, str]] = []
        """For each file or folder that the user has named, or that a pattern has matched: its
        absolute path, and its name as given or matched."""
        self.named: list[str] = []
        """Paths of the files that were named as INPUTs, and not only found in a folder."""
        self.unfinished: list[str] = []
        """The outputs of unfinished jobs that have no files yet, and that the job would read if
        they were finished. This job's own output folder may be one of them."""
        self.skipped: dict[str, int] = {}
        """Number of the hidden files and of the outputs of other jobs that are not in the list, by
        their kinds in the summary."""
        self.queries: dict[str, str] = {}
        """For each input whose URL has a query, a hash of that query, by the input's path."""
        self.notes: list[InputNote] = []
        """Notes about the files that were left out of the list."""
        self._warnings: list[str] = []
        self._pages: list[list[InputFile] | bytes] = []
        self._last: list[InputFile] = []
        self._unpacked: dict[int, list[InputFile]] = {}

    def without_files(self) -> InputList:
        """Return a copy of this list that has no files, but keeps the other data about the inputs,
        such as `roots` and the warnings."""
        copy = InputList()
        copy.roots, copy.skipped = self.roots, self.skipped
        copy._warnings, copy.queries = list(self._warnings), self.queries
        copy.notes, copy.named = self.notes, self.named
        return copy

    def extend(self, entries: Iterable[InputFile]) -> None:
        """Add files at the end."""
        for entry in entries:
            self._last.append(entry)
            self.bytes += entry.identity[0]
            if entry.is_stream:
                self.has_streams = True
            if len(self._last) == PAGE_FILES:
                is_open = len(self._pages) < OPEN_PAGES
                self._pages.append(self._last if is_open else _pack(self._last))
                self._last = []

    def rename(self, index: int, path: str) -> None:
        """Give the file at `index` another of its paths."""
        number, at = divmod(index, PAGE_FILES)
        page = self._page(number)
        page[at] = page[at]._replace(path=path)
        if number < len(self._pages):
            self._pages[number] = page

    def __len__(self) -> int:
        return len(self._pages) * PAGE_FILES + len(self._last)

    def __iter__(self) -> Iterator[InputFile]:
        for page in self.pages():
            yield from page

    def pages(self) -> Iterator[list[InputFile]]:
        """Yield all files in order, in lists of up to `PAGE_FILES`."""
        for page in (*self._pages, self._last):
            yield _unpack(page) if isinstance(page, bytes) else page

    def between(self, first: int, end: int) -> list[InputFile]:
        """Return the files with the indexes from `first` up to, but not including, `end`."""
        found: list[InputFile] = []
        while (left := end - first - len(found)) > 0:
            number, at = divmod(first + len(found), PAGE_FILES)
            found += self._page(number)[at : at + left]
        return found

    def _page(self, number: int) -> list[InputFile]:
        page = self._pages[number] if number < len(self._pages) else self._last
        if not isinstance(page, bytes):
            return page
        if number not in self._unpacked:  # each worker reads on in another page
            if len(self._unpacked) == OPEN_PAGES:
                del self._unpacked[next(iter(self._unpacked))]
            self._unpacked[number] = _unpack(page)
        return self._unpacked[number]

    def warn(self, text: str) -> None:
        """Add a warning about an input."""
        self._warnings.append(text)

    def warnings(self) -> list[str]:
        """Return the warnings about the inputs."""
        return self._warnings


def _pack(page: list[InputFile]) -> bytes:
    import zlib

    import msgpack  # type: ignore[import-untyped]

    return zlib.compress(msgpack.packb(page, unicode_errors="surrogatepass"), 1)


def _unpack(data: bytes) -> list[InputFile]:
    import zlib

    import msgpack

    rows = msgpack.unpackb(zlib.decompress(data), use_list=False, unicode_errors="surrogatepass")
    return [tuple.__new__(InputFile, row) for row in rows]


class DisplayNames:
    """Chooses longer names for inputs whose base names are ambiguous, such as `a/x.txt` and
    `b/x.txt`.

    The longer name is the path as the user has given it, as `grep -r` prints it. `roots` is
    `InputList.roots`. With `always`, every input gets such a name.
    """

    def __init__(
        self, inputs: Iterable[InputFile], roots: Iterable[tuple[str, str]], *, always: bool = False
    ) -> None:
        from array import array
        from collections import Counter

        buckets = [array("q") for _ in range(256)]  # a set of all names would take too much memory
        for entry in () if always else inputs:
            code = hash(entry.path.rpartition(os.sep)[2])
            buckets[code & 255].append(code)
        counts = (Counter(bucket).items() for bucket in buckets if bucket)
        self._repeated = {code for items in counts for code, count in items if count > 1}
        self.has_names, self._always = always or bool(self._repeated), always
        self._roots: dict[str, tuple[int, str]] = {}
        for number, (path, name) in enumerate(roots if self.has_names else ()):
            self._roots.setdefault(path, (number, name))

    def roots(self) -> list[tuple[str, str]]:
        """Return (absolute path, name as the user has given it) for each of the job's input
        arguments. From these, `name_of` builds names such as `a/x.txt` for files whose base names
        are ambiguous. The list is empty if no file needs such a name."""
        return [(path, name) for path, (_, name) in self._roots.items()]

    def name_of(self, path: str) -> str:
        """Return the name under which an input file appears in the output if its base name is not
        enough, such as `a/x.txt` if there is also `b/x.txt`. Otherwise return ""."""
        if not self.has_names:
            return ""
        if not self._always and hash(path.rpartition(os.sep)[2]) not in self._repeated:
            return ""
        above = [path]
        while (folder := os.path.dirname(above[-1])) != above[-1]:
            above.append(folder)
        found = [(*self._roots[root], root) for root in above if root in self._roots]
        if not found:
            return path
        _, name, root = min(found)  # the first INPUT that contains the file
        return name.rstrip(os.sep) + path.removeprefix(root.rstrip(os.sep))
