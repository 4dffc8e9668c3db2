"""Output committer: locks the output directory, and publishes results atomically.

::

    OUT/mr-out-0 … mr-out-(R-1)   sorted lines; there only when complete
    OUT/manifest.json             written last: if it exists, all outputs are complete
    OUT/.job/                     while a job runs, or after it was killed:
        lock                        held by the coordinator
        journal                     accepted files (engine.storage.journal)
        parts/                      outputs of reduce attempts
        scratch/                    runs, unless --scratch names another disk
        pages                       progress of the workers
        state                       values that the job's program has set

Only the coordinator renames files. Publishing can be repeated: if a coordinator dies halfway, the
next one finds each part either in `.job/parts` or already in place.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from engine.errors import EngineError, RefusedError
from engine.kernels.checksum import crc32c
from engine.mapreduce.messages import OutputAccepted, Publish
from engine.storage.files import (
    DirectoryLock,
    remove_tree,
    sync_directory,
    sync_file,
    unlink_if_exists,
    write_atomically,
)
from engine.storage.journal import Journal
from engine.wire.addresses import is_valid_socket_path, private_address

MANIFEST = "manifest.json"
FORMAT = "engine.mapreduce/1"
SCRATCH_PREFIX = ".engine-mr-"
"""Begins with a dot, so that no job reads the directory as a part of its input."""
STEPS = ".steps"
"""Directory with the outputs of the earlier steps of a pipeline, until the last one is complete."""
_CHUNK = 1 << 20
_HEAD_BYTES = 4096
"""The format is the first entry of a manifest."""


class OutputDirectory:
    """The output directory of one job, locked from `acquire` to `release`."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self.job_path = os.path.join(self.path, ".job")
        self.journal_path = os.path.join(self.job_path, "journal")
        self.parts_path = os.path.join(self.job_path, "parts")
        self.pages_path = os.path.join(self.job_path, "pages")
        self.state_path = os.path.join(self.job_path, "state")
        self.created = False
        self.interrupted = False
        """Publishing has begun and not ended, so the journal must be kept for a resume."""
        self.has_plan = False
        """The job has started, and its plan is in the journal."""
        self._lock: DirectoryLock | None = None

    # --- acquire and release ---

    def acquire(self, *, force: bool, resume: bool) -> str:
        """Lock the directory; return "fresh", "resume" (there is a journal) or "complete".

        Raises RefusedError, without changes, if the directory has files of another origin, or has a
        job or its output and neither `force` (replace) nor `resume` (finish) is set.
        """
        if os.path.lexists(self.path) and not os.path.isdir(self.path):
            raise RefusedError(f"{self.path} exists and is not a directory; name another --out.")
        self._check_contents(force, resume)
        self._create()
        while self._lock is None:
            self._lock = self._try_lock()
        try:
            # Check again: another job may have ended here before we got the lock.
            manifest, journal = self._check_contents(force, resume)
            if journal and resume:
                return "resume"
            if manifest and resume:
                self.release()
                return "complete"
            self._clear_job_directory(interrupted=journal and not manifest)
        except BaseException:
            self._unlock()
            raise
        return "fresh"

    def _check_contents(self, force: bool, resume: bool) -> tuple[bool, bool]:
        """Return (our manifest exists, a journal exists). Raises RefusedError."""
        manifest = read_manifest(self.path) is not None
        journal = os.path.exists(self.journal_path)
        if not manifest and not journal:
            names = os.listdir(self.path) if os.path.isdir(self.path) else []
            if set(names) - {".job", STEPS}:  # else no job has written its journal here
                raise RefusedError(
                    f"{self.path} is not empty and is not the output of a job, so it is not "
                    "changed; name another --out."
                )
        elif not force and not resume:
            if manifest:
                raise RefusedError(
                    f"{self.path} holds the output of a job: name another --out, "
                    "or replace it with --force."
                )
            DirectoryLock(self.job_path).close()  # RefusedError if the job still runs
            raise RefusedError(
                f"{self.path} holds a job that was killed: finish it with --resume, "
                "or start over with --force."
            )
        return manifest, journal

    def _create(self) -> None:
        self.created = not os.path.isdir(self.path)
        os.makedirs(self.path, exist_ok=True)
        if self.created:
            sync_directory(os.path.dirname(self.path))
        try:
            os.mkdir(self.job_path, 0o700)
        except FileExistsError:
            pass

    def _try_lock(self) -> DirectoryLock | None:
        """Return the lock; None if the last owner has just deleted the file that we locked."""
        try:
            lock = DirectoryLock(self.job_path)
        except FileNotFoundError:
            self._create()
            return None
        if lock.is_valid():
            return lock
        lock.close()
        return None

    def _unlock(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def read_journal(self) -> tuple[Any, ...]:
        """Return the journal's records. Raises DamagedData, RefusedError, OSError."""
        journal, records = Journal.open(self.journal_path)
        journal.close()
        return tuple(records)

    def reset_job(self) -> None:
        """Delete the files of a killed job that cannot be resumed, so that it starts over.

        The socket of this job's own workers stays, since they may already be connected.
        """
        if read_manifest(self.path) is None:
            self._remove_old_outputs(0)
        self._remove_old_scratch()
        unlink_if_exists(self.journal_path)
        for folder in (self.parts_path, os.path.join(self.job_path, "scratch")):
            remove_tree(folder)
        os.mkdir(self.parts_path, 0o700)

    def _clear_job_directory(self, *, interrupted: bool) -> None:
        """Empty `.job`. `interrupted`: a job was killed here, perhaps while it published."""
        self._remove_socket_directory()
        if interrupted:
            # Outputs without a manifest are from an interrupted publish. Delete them before the
            # journal, which shows that they are ours.
            self._remove_old_outputs(0)
            self._remove_old_scratch()
        unlink_if_exists(self.journal_path)
        with os.scandir(self.job_path) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    remove_tree(entry.path)
                elif entry.name != "lock":
                    unlink_if_exists(entry.path)
        os.mkdir(self.parts_path, 0o700)

    def _remove_old_scratch(self) -> None:
        """Delete the scratch directory of a killed job, whose journal has its path."""
        try:
            records = self.read_journal()
        except (EngineError, OSError):
            return  # it is unreadable, and will be deleted
        if records and os.path.basename(records[0].scratch).startswith(SCRATCH_PREFIX):
            remove_tree(records[0].scratch)

    def worker_address(self) -> str:
        """Return the address of the coordinator for its workers: a socket inside `.job`.

        If its path is too long for a socket (107 bytes), a private temporary directory is used. Its
        path is written to `.job`, so that a later cleanup finds it.
        """
        path = os.path.join(self.job_path, "socket")
        if is_valid_socket_path(path):
            return f"ipc://{path}"
        self._remove_socket_directory()
        address = private_address()
        with open(os.path.join(self.job_path, "socket-directory"), "w") as file:
            file.write(os.path.dirname(address.removeprefix("ipc://")))
        return address

    def _remove_socket_directory(self) -> None:
        try:
            with open(os.path.join(self.job_path, "socket-directory")) as file:
                remove_tree(file.read())
        except FileNotFoundError:
            pass

    def release(self, *, keep: bool = False) -> None:
        """Delete `.job`, and the directory itself if this job created it and it is empty; then
        unlock.

        `keep` leaves all files for a later `--resume`.
        """
        if not keep and os.path.isdir(self.job_path):
            self._remove_socket_directory()
            unlink_if_exists(self.journal_path)
            remove_tree(self.job_path)
            if self.created and not os.listdir(self.path):
                os.rmdir(self.path)
        self._unlock()

    # --- publishing ---

    def publish(
        self, work: Publish, manifest: dict[str, Any], crash_point: Callable[[str], None]
    ) -> tuple[int, ...]:
        """Put all parts in place, the manifest last; return the partitions whose part is lost."""
        lost = tuple(part.partition for part in work.parts if not self._is_intact(part))
        if lost:
            return lost
        crash_point("publish verified")
        for part in work.parts:
            if os.path.exists(part.path):
                with open(part.path, "rb", buffering=0) as file:
                    sync_file(file.fileno())
        crash_point("publish synced")
        self.interrupted = True
        self._remove_manifest()
        for part in work.parts:
            self._publish_part(part)
            crash_point("publish renamed")
        self._remove_old_outputs(len(work.parts))
        sync_directory(self.path)
        crash_point("publish placed")
        self._write_manifest(work.parts, manifest)
        self.interrupted = False
        crash_point("publish complete")
        return ()

    def _publish_part(self, part: OutputAccepted) -> None:
        try:
            os.rename(part.path, self._output_path(part.partition))
        except FileNotFoundError:  # already in place: an earlier coordinator was killed afterwards
            if self._checksum_of(self._output_path(part.partition)) != part.digest:
                raise

    def _output_path(self, partition: int) -> str:
        return os.path.join(self.path, f"mr-out-{partition}")

    def _is_intact(self, part: OutputAccepted) -> bool:
        """Return whether the part is undamaged, either in `.job/parts` or already in place."""
        for path in (part.path, self._output_path(part.partition)):
            try:
                # Read the whole file: parts are not synced yet, so a crash may have damaged them.
                same_size = os.stat(path).st_size == part.size
                return same_size and self._checksum_of(path) == part.digest
            except FileNotFoundError:
                continue
        return False

    @staticmethod
    def _checksum_of(path: str) -> int:
        digest = 0
        with open(path, "rb", buffering=0) as file:
            while chunk := file.read(_CHUNK):
                digest = crc32c(chunk, digest)
        return digest

    def _remove_manifest(self) -> None:
        """Delete the old manifest: from now on, the outputs are incomplete."""
        path = os.path.join(self.path, MANIFEST)
        if os.path.exists(path):
            os.unlink(path)
            sync_directory(self.path)

    def _remove_old_outputs(self, partitions: int) -> None:
        for name in os.listdir(self.path):
            number = name.removeprefix("mr-out-")
            if number != name and number.isdecimal() and int(number) >= partitions:
                os.unlink(os.path.join(self.path, name))

    def _write_manifest(self, parts: tuple[OutputAccepted, ...], manifest: dict[str, Any]) -> None:
        import json

        files = [
            {
                "name": f"mr-out-{part.partition}",
                "bytes": part.size,
                "keys": part.keys,
                "total": part.total,
                "crc32c": f"{part.digest:08x}",
            }
            for part in sorted(parts)
        ]
        text = json.dumps({"format": FORMAT, **manifest, "files": files}, indent=1) + "\n"
        write_atomically(os.path.join(self.path, MANIFEST), text.encode())


def read_manifest(out: str) -> dict[str, Any] | None:
    """Return the manifest of a complete output directory, or None if it has none of ours."""
    import json

    try:
        with open(os.path.join(out, MANIFEST), "rb") as file:
            if FORMAT.encode() not in file.read(_HEAD_BYTES):
                return None  # data of this name, perhaps gigabytes
            file.seek(0)
            manifest = json.load(file)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    if isinstance(manifest, dict) and manifest.get("format") == FORMAT:
        return manifest
    return None
