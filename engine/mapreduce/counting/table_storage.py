"""Files through which the tasks that build a word table pass their results to later tasks.

An argument `place` is a path or a URL. A task works on local copies of files at URLs.
"""

from __future__ import annotations

import os

from engine.mapreduce.inputs.input_files import is_url
from engine.static_typing import TYPE_CHECKING, BinaryIO, Self
from engine.storage.files import remove_tree, unlink_if_exists

if TYPE_CHECKING:
    from engine.mapreduce.counting.remote_work import RemoteTaskFile


class TaskFiles:
    """Context that gives one attempt at a task a private local folder, and deletes it at the end.

    It is created inside `folder`, or in the system's temporary directory if `folder` is a URL.
    """

    def __init__(self, folder: str) -> None:
        if is_url(folder):
            from tempfile import gettempdir

            folder = gettempdir()
        self.path = os.path.join(folder, f"task-{os.urandom(8).hex()}")
        self._copies = 0

    def __enter__(self) -> Self:
        os.mkdir(self.path, 0o700)
        return self

    def __exit__(self, *error: object) -> None:
        remove_tree(self.path)

    def fetch(self, place: str) -> str:
        """Return a local path for the file at `place`. A file at a URL is downloaded first."""
        return self._download(place, 0, None) if is_url(place) else place

    def fetch_segment(self, place: str, start: int, end: int) -> tuple[str, int, int]:
        """Return the local path, start and end of a range of a file's bytes."""
        if is_url(place):
            return self._download(place, start, end), 0, end - start
        return place, start, end

    def _download(self, url: str, start: int, end: int | None) -> str:
        self._copies += 1
        with open(path := os.path.join(self.path, f"copy-{self._copies}"), "wb") as file:
            _remote(url).download(file, start, end)
        return path

    @property
    def draft_path(self) -> str:
        """Return the path at which the task writes its file."""
        return os.path.join(self.path, "draft")

    def store(self, place: str) -> None:
        """Move the file that the task has written at `draft_path` to the path or URL `place`. It
        appears there only when it is complete."""
        if is_url(place):
            _remote(place).upload(self.draft_path)
        else:
            os.rename(self.draft_path, place)


def open_stored(place: str) -> BinaryIO:
    """Open for reading the file that a task has stored at the path or URL `place`."""
    if not is_url(place):
        return open(place, "rb")
    with TaskFiles(place) as files:  # the open copy outlasts its folder
        return open(files.fetch(place), "rb")


def remove_stored(place: str) -> None:
    """Delete the file that a task has stored at the path or URL `place`."""
    if is_url(place):
        _remote(place).remove()
    else:
        unlink_if_exists(place)


def _remote(url: str) -> RemoteTaskFile:
    from engine.mapreduce.counting.remote_work import RemoteTaskFile

    return RemoteTaskFile(url)
