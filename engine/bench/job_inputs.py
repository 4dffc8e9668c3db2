"""Inputs for a job's benchmark: checks that the user's inputs can be read repeatedly, and writes
test text of a given size."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from engine.corpora.generate import generate
from engine.errors import NotFoundError, UsageError
from engine.mapreduce.units import format_bytes
from engine.storage.files import sync_file
from engine.terminal import quote_path

STREAM_FOLDERS = ("/dev/fd/", "/dev/stdin", "/proc/self/")
"""Prefixes of paths that refer to a different file in each process, and so cannot be inputs of
repeated runs."""


def check_repeatable(inputs: Iterable[str]) -> None:
    """Raise UsageError for an input that can be read only once."""
    for name in inputs:
        is_special = os.path.exists(name) and not (os.path.isfile(name) or os.path.isdir(name))
        if name == "-" or is_special or os.path.abspath(name).startswith(STREAM_FOLDERS):
            raise UsageError(
                f"{name} can be read only once, but a benchmark runs the job many times: "
                "save it in a file first."
            )


def find_books(folder: str) -> list[Path]:
    """Return the texts in a folder of `engine data fetch`. Raises NotFoundError if it has none."""
    paths = sorted(Path(folder).glob("[!._]*.txt"))
    if books := [path for path in paths if path.is_file() and path.stat().st_size]:
        return books
    raise NotFoundError(
        f"--books {folder} has no *.txt: get books with `engine data fetch --out "
        f"{quote_path(folder)}`."
    )


def write_text(folder: Path, size: int, books: list[Path]) -> None:
    """Write about `size` bytes of text into a new folder: copies of `books`, or generated prose if
    there are no books."""
    if size > (free := shutil.disk_usage(folder.parent).free):
        raise UsageError(
            f"A text of {format_bytes(size)} does not fit into {format_bytes(free)} of free space: "
            "give a smaller --size, or another --scratch."
        )
    if not books:
        generate(str(folder), size)
        return
    folder.mkdir()
    copies = max(1, round(size / sum(book.stat().st_size for book in books)))
    for book in books:
        with book.open("rb") as source, (folder / book.name).open("wb") as file:
            for _ in range(copies):
                source.seek(0)
                shutil.copyfileobj(source, file)
                file.write(b"\n")
            file.flush()
            sync_file(file.fileno())  # so that no run competes with its writeback
