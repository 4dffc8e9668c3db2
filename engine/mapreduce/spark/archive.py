"""The archive that a job ships to Spark's executors, which need no installation of the engine.

::

    lib/engine, lib/msgpack    the engine with its compiled kernels, and what its tasks import
    lib/isal                   the decoder of gzip
    lib/webencodings           the names of encodings in web pages and mail
    files/ABSOLUTE/PATH        the job's file, the user's modules that it imports, its shipped files
    state                      code and values of the job's program, if it has one
    paths                      working directory and import path, as on the driver

Files keep their absolute paths below `files`, so their places relative to each other are the same
as on the driver, and removing that prefix from a message gives the paths that the user knows.
"""

from __future__ import annotations

import hashlib
import io
import os
import sys
import tarfile
from collections.abc import Iterator
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.mapreduce.job import Job, shipped_paths
from engine.mapreduce.loading.job_sources import (
    ENGINE_FOLDER,
    is_built_in,
    shipped_checksum,
    user_modules,
)
from engine.mapreduce.loading.module_files import imported_files, locations, modules_below
from engine.mapreduce.loading.program_state import ProgramState, encode_state
from engine.mapreduce.spark.messages import ArchiveFile, pack, unpack

if TYPE_CHECKING:
    from engine.mapreduce.messages import JobConfig

_LIBRARIES = ("engine", "msgpack", "isal", "webencodings")


# --- on the driver -------------------------------------------------------------------------------


class JobArchive:
    """Collects the files that executors need for a job: engine, the job's modules and its
    `shipped_files`.

    The constructor raises UsageError or NotFoundError if a shipped file has an absolute path or is
    missing.
    """

    def __init__(self, cls: type[Job], state: ProgramState | None) -> None:
        modules, roots = _job_modules(cls, state or ProgramState("", {}))
        self._files = {f"files{path}": path for path in (*modules, *_shipped_files(cls))}
        for name in _LIBRARIES:
            for folder in locations(name)[:1]:
                for path in modules_below(folder):
                    if not path.startswith(f"{ENGINE_FOLDER}testing{os.sep}"):
                        self._files[f"lib/{name}{path.removeprefix(folder)}"] = path
        self._data = {
            "paths": pack((os.getcwd(), roots)),
            "state": encode_state(state) if state else b"",
        }

    def write(self, folder: str) -> ArchiveFile:
        """Write the archive into `folder`, unless an equal one is there already. Return its path
        and digests."""
        whole, library = hashlib.sha256(pack(self._data)), hashlib.sha256()
        for name, source in sorted(self._files.items()):
            status = os.stat(source)
            for digest in (whole, library) if name.startswith("lib/") else (whole,):
                digest.update(pack((name, status.st_size, status.st_ctime_ns)))
        path = os.path.join(folder, f"job-{whole.hexdigest()[:16]}.tgz")
        if not os.path.exists(path):
            self._write_file(path)
        with open(path, "rb") as file:
            content = hashlib.file_digest(file, "sha256")
        return ArchiveFile(path, content.hexdigest(), library.hexdigest())

    def _write_file(self, path: str) -> None:
        with tarfile.open(f"{path}.new", "w:gz", compresslevel=1, dereference=True) as archive:
            for name, source in self._files.items():
                archive.add(source, name, recursive=False)
            for name, data in self._data.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
        os.rename(f"{path}.new", path)


def _shipped_files(cls: type[Job]) -> Iterator[str]:
    for name, top in shipped_paths(cls).items():
        if os.path.isabs(name):
            raise UsageError(
                f"{cls.__name__} has {name} in shipped_files, but on Spark it gets another path; "
                "name it relative to the job's file."
            )
        if not os.path.exists(top):
            shipped_checksum([top])  # raises the error of a local run
        yield os.path.normpath(top)
        for folder, folders, names in os.walk(top, followlinks=True):
            folders[:] = sorted(set(folders) - {"__pycache__"})
            yield from (os.path.normpath(os.path.join(folder, one)) for one in folders + names)


def _job_modules(cls: type[Job], state: ProgramState) -> tuple[list[str], list[str]]:
    """Return the files of the job's modules, and the folders from which they are imported."""
    module = sys.modules[cls.__module__]
    if is_built_in(module):
        return [], []
    tops: dict[str, None] = {}
    names = {name.partition(".")[0] for name in state.imports if name != module.__name__}
    if getattr(module, "__spec__", None) is not None and module.__package__:
        tops = dict.fromkeys(locations(module.__package__.partition(".")[0]))
    file = getattr(module, "__file__", None)
    if file and (state.runs_file or module.__name__ not in state.rebuilt):
        tops = tops or {os.path.abspath(file): None}
        names |= {one.partition(".")[0] for one in user_modules(module) if one != module.__name__}
    return imported_files(names, tops)


# --- on an executor ------------------------------------------------------------------------------


class UnpackedArchive:
    """An archive that `bootstrap` has unpacked into the folder `root` of an executor."""

    def __init__(self, root: str) -> None:
        self._root = os.path.realpath(root)
        self._files = os.path.join(self._root, "files")

    def enter(self, config: JobConfig) -> JobConfig:
        """Set this process's working directory and import path to those inside the archive. Return
        the job's configuration with its paths pointing into the archive."""
        with open(os.path.join(self._root, "paths"), "rb") as file:
            directory, roots = unpack(file.read())
        os.makedirs(self._files + directory, exist_ok=True)
        os.chdir(self._files + directory)
        sys.path[1:1] = [self._files + root for root in roots]
        app = config.app
        app = self._files + app if os.path.isabs(app) else app
        state = os.path.join(self._root, "state") if config.state_path else ""
        return config._replace(app=app, state_path=state)

    def restore_paths(self, text: str) -> str:
        """Return a message with the driver's paths instead of those in the archive."""
        return text.replace(self._files, "")
