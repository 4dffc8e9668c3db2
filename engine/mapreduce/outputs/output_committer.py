"""Output committer: locks the output directory, and publishes results atomically.

::

    OUT/mr-out-0 … mr-out-(R-1)   with the suffix of their format; there only when complete
    OUT/manifest.json             written last: if it exists, all outputs are complete
                                  (or at another of `manifest_paths`)
    OUT/.job/                     while a job runs, or after it was killed:
        lock                        held by the coordinator
        journal                     accepted files (engine.storage.journal); empty for a small job,
                                    and while a job starts over
        inputs/                     saved streams, whose `bytes` in the manifest are null
        parts/                      outputs of reduce attempts, and the next manifest
        scratch/                    runs, unless --scratch names another disk
        pages                       progress of the workers
        state                       values that the job's program has set
        published                   names of the old and new outputs, once publishing has begun
        refused                     the job ended at an unreadable input; a new one may replace it

Only the coordinator renames files. Publishing can be repeated: if a coordinator dies halfway, the
next one finds each output file (*part*) either in `.job/parts` or already in place. The journal's
directory entry is synced before the first rename, because after a crash the journal shows that
outputs without a manifest belong to this job.

Publishing waits for the disk three times: for the files, for their names, and for the manifest's
name.
"""

from __future__ import annotations

import os
from errno import EXDEV

from engine.errors import EngineError, RefusedError
from engine.json_text import json_text
from engine.mapreduce.outputs.output_formats import OutputFormat, format_of_manifest, measure_file
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, BinaryIO, Callable, Container
from engine.storage.concurrent_sync import sync_together
from engine.storage.files import (
    DirectoryLock,
    make_directories,
    remove_tree,
    sync_directory,
    unlink_if_exists,
    write_atomically,
)

if TYPE_CHECKING:
    from engine.mapreduce.messages import Publish

MANIFEST = "manifest.json"
HIDDEN_MANIFEST = f"_{MANIFEST}"
"""Name of the manifest in a Parquet output, or with `--manifest hidden`. Readers of a Parquet
dataset fail on any file that is not Parquet, unless its name begins with "_" or "."."""
MANIFESTS = (MANIFEST, HIDDEN_MANIFEST)
HIDDEN, BESIDE = "hidden", "beside"
"""Values of `--manifest`."""
OUTPUT_PREFIX = "mr-out-"
FORMAT = "engine.mapreduce/1"
SCRATCH_PREFIX, RESULT_PREFIX = ".engine-mr-", ".engine-result-"
"""Prefixes of temporary folders. Their dot keeps a job from reading them as input."""
JOB = ".job"
STEPS = ".steps"
"""Directory with the outputs of the earlier steps of a pipeline, until the last one is complete."""
MANIFEST_BYTES_MAX = 1 << 30
_HEAD_BYTES = 4096
"""Bytes at the beginning of a file that are searched for `FORMAT`, to see whether it is a manifest.
The format is a manifest's first entry."""


class Part(Record):
    """A complete output file that is not published yet. It has the same fields as
    `messages.OutputAccepted`."""

    partition: int
    path: str
    size: int
    digest: int
    keys: int
    total: int


class OutputDirectory:
    """The output directory of one job, locked from `acquire` to `release`."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self.job_path = os.path.join(self.path, JOB)
        self.journal_path = os.path.join(self.job_path, "journal")
        self.inputs_path = os.path.join(self.job_path, "inputs")
        self.parts_path = os.path.join(self.job_path, "parts")
        self.pages_path = os.path.join(self.job_path, "pages")
        self.state_path = os.path.join(self.job_path, "state")
        self._published_path = os.path.join(self.job_path, "published")
        self._refused_path = os.path.join(self.job_path, "refused")
        self.created = False
        self.interrupted = False
        """True from the start of publishing until its end, and after `keep_after_refusal`. If the
        job stops then, the journal must be kept for a resume."""
        self.has_plan = False
        """True once the job has started and its plan is in the journal."""
        self.has_started_over = False
        self._lock: DirectoryLock | None = None

    # --- acquire and release ---

    def acquire(self, *, force: bool, resume: bool) -> str:
        """Lock the directory, and return its state: "fresh" for a new job, "resume" if a killed job
        is to be continued, or "complete" if the job to resume has finished.

        Raises RefusedError, and changes nothing, if the directory has files that engine has not
        written. The same happens if the directory has an earlier job or that job's output, and
        neither `force` (replace that job) nor `resume` (finish it) is set.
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
            if resume and self.has_job():
                unlink_if_exists(self._refused_path)
                return "resume"
            if manifest and resume:
                self.release()
                return "complete"
            self._clear_job_directory(interrupted=journal and not manifest)
        except BaseException:
            self._unlock()
            raise
        return "fresh"

    def keep_after_refusal(self) -> None:
        """Keep the work of a job that has ended at an unreadable input. It can be resumed, but a
        new job needs no `--force`."""
        self.interrupted = True
        open(self._refused_path, "wb").close()

    def was_refused(self) -> bool:
        """Return whether the directory has the work that `keep_after_refusal` has kept."""
        return os.path.exists(self._refused_path)

    def has_job(self) -> bool:
        """Return whether a job has begun here and not ended. It saves its inputs before it writes
        its journal."""
        return os.path.exists(self.journal_path) or os.path.isdir(self.inputs_path)

    def _check_contents(self, force: bool, resume: bool) -> tuple[bool, bool]:
        """Return whether the directory has a manifest of engine, and whether it has a journal.

        Raises RefusedError if it has foreign files, or has an earlier job and neither `force` nor
        `resume` is set.
        """
        manifest = read_manifest(self.path) is not None
        journal = os.path.exists(self.journal_path)
        if not manifest and not journal:
            names = os.listdir(self.path) if os.path.isdir(self.path) else []
            if set(names) - {JOB, STEPS}:  # else no job has written its journal here
                raise RefusedError(
                    f"{self.path} is not empty and is not the output of a job, so it is not "
                    "changed; name another --out."
                )
        elif not force and not resume:
            if manifest:
                from engine.storage.result_file import ResultExists

                raise ResultExists(
                    f"{self.path} holds the output of a job: name another --out, "
                    "or replace it with --force."
                )
            if self.was_refused():
                return manifest, journal
            DirectoryLock(self.job_path).close()  # RefusedError if the job still runs
            raise RefusedError(
                f"{self.path} holds a job that was killed: finish it with --resume, "
                "or start over with --force."
            )
        return manifest, journal

    def _create(self) -> None:
        self.created = not os.path.isdir(self.path)
        if not os.path.lexists(parent := os.path.dirname(self.path)):
            make_directories(parent)
        os.makedirs(self.path, exist_ok=True)
        try:
            os.mkdir(self.job_path, 0o700)
        except FileExistsError:
            pass

    def _try_lock(self) -> DirectoryLock | None:
        """Lock the job's directory, and return the lock. Return None if the previous owner has just
        deleted the directory or its lock file; the caller then tries again."""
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

    def sync_path(self) -> None:
        """Sync the journal's directory and those above it, so that the journal can be found after a
        power loss."""
        sync_together(self._directories())

    def _directories(self) -> list[str]:
        # A killed job may have created them, so it does not matter whether this one has.
        return [self.job_path, self.path, *_readable_parent(self.path)]

    def read_journal(self) -> tuple[Any, ...]:
        """Return the journal's records, if there is one. Raises as `Journal.open` does."""
        from engine.storage.journal import Journal

        if not os.path.exists(self.journal_path):
            return ()
        journal, records = Journal.open(self.journal_path)
        journal.close()
        return tuple(records)

    def reset_job(self) -> None:
        """Delete the work of a killed job that cannot be resumed, so that it starts over.

        Its saved inputs stay, and so does the socket of this job's own workers, which may already
        be connected. The journal is emptied rather than deleted: after another kill, it shows that
        the job is unfinished, and that an output in the directory is not its result.
        """
        if read_manifest(self.path) is None:
            self._remove_old_outputs()
        self._remove_old_scratch()
        write_atomically(self.journal_path, b"", mode=0o600)
        self.has_started_over = True
        for folder in (self.parts_path, os.path.join(self.job_path, "scratch")):
            remove_tree(folder)
        os.mkdir(self.parts_path, 0o700)

    def _clear_job_directory(self, *, interrupted: bool) -> None:
        """Empty `.job` for a new job. `interrupted` means that an earlier job was killed here; its
        half-published outputs and its scratch directory are then deleted too."""
        self._remove_socket_directory()
        if interrupted:
            # Outputs without a manifest are from an interrupted publish. Delete them before the
            # journal, which shows that they are ours.
            self._remove_old_outputs()
            self._remove_old_scratch()
        self._remove_old_journal()
        with os.scandir(self.job_path) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    remove_tree(entry.path)
                elif entry.name != "lock":
                    unlink_if_exists(entry.path)
        os.mkdir(self.parts_path, 0o700)

    def _remove_old_journal(self) -> None:
        """Delete the journal of an earlier job.

        The directory is synced first. Otherwise a power loss could bring back deleted outputs
        without the journal that shows whose they are.
        """
        if os.path.exists(self.journal_path):
            sync_directory(self.path)
            os.unlink(self.journal_path)

    def _remove_old_scratch(self) -> None:
        """Delete the scratch directory of a killed job. That job's journal gives its path."""
        try:
            records = self.read_journal()
        except EngineError, OSError:
            return  # it is unreadable, and will be deleted
        scratch = getattr(records[0], "scratch", "") if records else ""
        if os.path.basename(scratch).startswith(SCRATCH_PREFIX):
            remove_tree(scratch)

    def worker_address(self) -> str:
        """Return the address of the coordinator for its workers: a socket inside `.job`.

        If its path is too long for a socket (107 bytes), a private temporary directory is used. Its
        path is written to `.job`, so that a later cleanup finds it.
        """
        from engine.wire.addresses import is_valid_socket_path, private_address

        path = os.path.join(self.job_path, "socket")
        if is_valid_socket_path(path):
            return f"ipc://{path}"
        self._remove_socket_directory()
        return private_address(record=os.path.join(self.job_path, "socket-directory"))

    def _remove_socket_directory(self) -> None:
        try:
            with open(os.path.join(self.job_path, "socket-directory")) as file:
                remove_tree(file.read())
        except FileNotFoundError:
            pass

    def release(self, *, keep: bool = False) -> None:
        """Delete `.job` and release the lock. If this job created the output directory and it is
        empty, delete it too.

        With `keep`, all files stay for a later `--resume`.
        """
        try:
            if not keep and os.path.isdir(self.job_path):
                self._remove_socket_directory()
                unlink_if_exists(self.journal_path)
                remove_tree(self.job_path)
                if self.created and not os.listdir(self.path):
                    os.rmdir(self.path)
        finally:
            self._unlock()

    # --- publishing ---

    def publish(
        self, work: Publish, manifest: dict[str, Any], crash_point: Callable[[str], None]
    ) -> tuple[int, ...]:
        """Rename the output files of `work` into place, write the manifest, and return an empty
        tuple.

        If that is not possible yet, return the partitions that must be reduced again. These are the
        partitions whose file is missing or damaged, or all of them if reduce tasks have made
        conflicting guesses about which parts of a pair go into which of the `output_columns`.
        """
        if notes := dict(work.totals).get("notes"):
            from engine.mapreduce.outputs.output_notes import revise_layout

            if revise_layout(notes, self.parts_path):
                return tuple(part.partition for part in work.parts)
        return self.publish_parts([Part(*part) for part in work.parts], manifest, crash_point)

    def publish_parts(
        self,
        parts: list[Part],
        manifest: dict[str, Any],
        crash_point: Callable[[str], None] = lambda name: None,
    ) -> tuple[int, ...]:
        """Rename all output files into place, and write the manifest last.

        If some files are missing or damaged, nothing is renamed, and their partitions are returned.
        """
        form = format_of_manifest(manifest)
        paths = [self._find_intact(part, form) for part in parts]
        if not all(paths):
            return tuple(p.partition for p, path in zip(parts, paths, strict=True) if not path)
        crash_point("publish verified")
        parts = _align(form, parts, paths, only_filled="manifest" in manifest)
        next_manifest = os.path.join(self.parts_path, MANIFEST)
        with open(next_manifest, "wb") as new:
            new.write(manifest_bytes(with_files(manifest, parts)))
        unplaced = [part.path for part in parts if os.path.exists(part.path)]
        sync_together([*unplaced, next_manifest, *self._directories()])
        names = {_output_name(part, form) for part in parts}
        self._record_names(names)
        crash_point("publish synced")
        self.interrupted = True
        self._remove_manifest()
        for part in parts:
            self._publish_part(part, form)
            crash_point("publish renamed")
        self._remove_old_outputs(keep=names)
        sync_directory(self.path)
        crash_point("publish placed")
        self._place_manifest(next_manifest, manifest_path(self.path, manifest))
        self.interrupted = False
        crash_point("publish complete")
        return ()

    def _place_manifest(self, new: str, path: str) -> None:
        try:
            os.rename(new, path)
        except OSError as error:
            if error.errno != EXDEV:  # the directory is a mount point, with the manifest beside it
                raise
            with open(new, "rb") as file:
                write_atomically(path, file.read())
        sync_directory(os.path.dirname(path))

    def describe_publish_error(self, error: OSError) -> str:
        """Return the message for an error of the disk while publishing."""
        where = error.filename or self.path
        text = f"{where}: the output cannot be put in place ({error.strerror})."
        return f"{text} Correct that, then continue with --resume."

    def _publish_part(self, part: Part, form: OutputFormat) -> None:
        path = os.path.join(self.path, _output_name(part, form))
        try:
            os.rename(part.path, path)
        except FileNotFoundError:  # already in place: an earlier coordinator was killed afterwards
            if measure_file(path) != (part.size, part.digest):
                raise

    def _find_intact(self, part: Part, form: OutputFormat) -> str:
        """Return where an output file is: still in `.job/parts`, or already in place. Return "" if
        it is missing or damaged."""
        for path in (part.path, os.path.join(self.path, _output_name(part, form))):
            try:
                # Read the whole file: parts are not synced yet, so a crash may have damaged them.
                return path if measure_file(path) == (part.size, part.digest) else ""
            except FileNotFoundError:
                continue
        return ""

    def _record_names(self, new: set[str]) -> None:
        """Save the names of the `new` output files and of those that they replace in
        `.job/published`, so that a cleanup after a crash knows which files it may delete.

        This must happen before the old manifest is deleted. Names alone would not show whose the
        files are: `mr-out-0.gz` may be a copy that the user has made. Plain names such as
        `mr-out-0` are not saved.
        """
        old = listed_outputs(read_manifest(self.path))
        names = [name for name in new | old | self._recorded_names() if not _is_plain_output(name)]
        if names:
            write_atomically(self._published_path, os.fsencode("/".join(sorted(names))))

    def _recorded_names(self) -> set[str]:
        try:
            with open(self._published_path, "rb") as file:
                return set(os.fsdecode(file.read()).split("/"))
        except FileNotFoundError:
            return set()

    def _remove_manifest(self) -> None:
        """Delete the manifest of the earlier output. Until a new one is written, the output counts
        as incomplete."""
        for path in manifest_paths(self.path):
            if _read_manifest_file(path) is not None:
                os.unlink(path)
                sync_directory(os.path.dirname(path))

    def _remove_old_outputs(self, keep: Container[str] = ()) -> None:
        recorded = self._recorded_names()
        for name in os.listdir(self.path):
            if name not in keep and (name in recorded or _is_plain_output(name)):
                os.unlink(os.path.join(self.path, name))


def make_temporary_output(scratch: str | None) -> str:
    """Create a temporary directory for a job's output, and return its path. It is inside `scratch`
    if that directory exists, and otherwise in the system's temporary directory."""
    from tempfile import mkdtemp

    parent = scratch if scratch and os.path.isdir(scratch) else None
    return mkdtemp(prefix=RESULT_PREFIX, dir=parent)


def _readable_parent(path: str) -> list[str]:
    """Return a list with the parent directory of `path`. The list is empty if this user may not
    read that directory, and so cannot sync it."""
    parent = os.path.dirname(path)
    return [parent] if os.access(parent, os.R_OK) else []


def _output_name(part: Part, form: OutputFormat) -> str:
    return f"{OUTPUT_PREFIX}{part.partition}{form.suffix}"


def _is_plain_output(name: str) -> bool:
    return name.startswith(OUTPUT_PREFIX) and name.removeprefix(OUTPUT_PREFIX).isdecimal()


def _align(
    form: OutputFormat, accepted: list[Part], paths: list[str], only_filled: bool
) -> list[Part]:
    """Make all output files have the same columns, and return them in the order of their
    partitions.

    A file with other columns is replaced by a rewritten copy. The original stays in `.job/parts`,
    so a later coordinator can make the same copy again. `only_filled` leaves out CSV and JSON files
    without rows, from which other programs would infer wrong types.
    """
    ordered = sorted(zip(accepted, paths, strict=True))
    if not form.has_layout:
        return [part for part, _ in ordered]
    layouts = [form.read_layout(path) for _, path in ordered]
    columns, parts = form.common_columns(layouts, lambda index: ordered[index][1]), []
    for index in form.without_surplus(layouts) if only_filled else range(len(ordered)):
        part, path = ordered[index]
        if not layouts[index].fits(columns):
            form.rewrite(path, copy := f"{part.path}.aligned", columns)
            size, digest = measure_file(copy)
            part = part._replace(path=copy, size=size, digest=digest)
        parts.append(part)
    return parts


# --- manifests -----------------------------------------------------------------------------------


def with_files(manifest: dict[str, Any], parts: list[Part]) -> dict[str, Any]:
    """Complete a manifest by adding its format and the list of these output files."""
    form = format_of_manifest(manifest)
    return {"format": FORMAT, **manifest, "files": [_manifest_entry(part, form) for part in parts]}


def _manifest_entry(part: Part, form: OutputFormat) -> dict[str, Any]:
    return {
        "name": _output_name(part, form),
        "bytes": part.size,
        "keys": part.keys,
        "total": part.total,
        "crc32c": f"{part.digest:08x}",
    }


def manifest_name(manifest: dict[str, Any]) -> str:
    """Return the file name for a manifest inside the output folder: `_manifest.json` for Parquet or
    with `--manifest`, and otherwise `manifest.json`."""
    is_hidden = "manifest" in manifest or format_of_manifest(manifest).name == "parquet"
    return HIDDEN_MANIFEST if is_hidden else MANIFEST


def path_beside(folder: str) -> str:
    """Return where `--manifest beside` puts the manifest of a folder: `.NAME.manifest.json` in its
    parent. The dot hides it from programs that read the parent."""
    parent, name = os.path.split(folder.rstrip("/"))
    return os.path.join(parent, f".{name}.{MANIFEST}")


def manifest_paths(out: str) -> list[str]:
    """Return all paths at which the manifest of the local output directory `out` may be: two inside
    it, and one beside it."""
    return [*(os.path.join(out, name) for name in MANIFESTS), path_beside(os.path.realpath(out))]


def manifest_path(out: str, manifest: dict[str, Any]) -> str:
    """Return the path at which this manifest of the local output directory `out` must be
    written."""
    if manifest.get("manifest") == BESIDE:
        return manifest_paths(out)[-1]
    return os.path.join(out, manifest_name(manifest))


def listed_outputs(manifest: dict[str, Any] | None) -> set[str]:
    """Return the names of the output files that a manifest lists. Names that no output can have,
    such as those with a slash, are left out for safety."""
    names = (str(entry["name"]) for entry in (manifest or {}).get("files", ()))
    return {name for name in names if name.startswith(OUTPUT_PREFIX) and "/" not in name}


def write_manifest(out: str, manifest: dict[str, Any]) -> None:
    """Write or replace the manifest of an output directory, durably."""
    write_atomically(manifest_path(out, manifest), manifest_bytes(manifest))


def manifest_bytes(manifest: dict[str, Any]) -> bytes:
    return (json_text(manifest, indent=1) + "\n").encode()


def read_manifest(out: str) -> dict[str, Any] | None:
    """Return the manifest of a complete output directory, or None if it has no manifest that engine
    has written."""
    *inside, beside = manifest_paths(out)
    for path in inside:
        if (manifest := _read_manifest_file(path)) is not None:
            return manifest
    # A manifest beside a directory outlives it, so it counts only while its files are there.
    manifest = _read_manifest_file(beside)
    try:
        files = manifest["files"] if manifest else ()
        found = all(os.stat(f"{out}/{file['name']}").st_size == file["bytes"] for file in files)
    except OSError:
        return None
    return manifest if found else None


def _read_manifest_file(path: str) -> dict[str, Any] | None:
    if os.path.basename(path) not in MANIFESTS and not os.access(path, os.R_OK):
        return None  # the parent may be another user's, or the name too long
    try:
        with open(path, "rb") as file:
            return parse_manifest(file)
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        return None


def parse_manifest(file: BinaryIO) -> dict[str, Any] | None:
    """Return the manifest in an open file, or None if the file is not a manifest of engine."""
    head = file.read(_HEAD_BYTES)
    if FORMAT.encode() not in head:
        return None  # data of this name, perhaps gigabytes
    from engine.bounded_input import parse_json, read_limited

    file.seek(0)
    data = read_limited(file, MANIFEST_BYTES_MAX, getattr(file, "name", "The manifest"))
    try:
        manifest = parse_json(data)
    except ValueError:
        return None
    if isinstance(manifest, dict) and manifest.get("format") == FORMAT:
        return manifest
    return None
