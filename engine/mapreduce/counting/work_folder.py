"""`WorkFolder`, which holds the files of a count until its result is in place.

::

    .NAME.engine-count/     beside the local result NAME; else in --scratch or a temporary folder
        lock
        replace               the count was started with --force
        failed                an input or the table has failed, so a new count may replace it
        reducers              their number, if it is that of the workers and not of the cores
        remote                URL of the remote folder, without credentials
        job-N/                output of the job for each corpus
        job-N.json            its summary, once it has finished
        table-*/              sorted runs of a table, and its pieces
        result                the result while it is written

If a count in a temporary folder ends at an unreadable input, a link that is named after the inputs
leads the next count of these inputs to that folder.

On Spark, `job-N` and `table-*` are in a remote folder in two cases: if --scratch is a URL, or if
the result is a URL and there is no --scratch. For a result at a URL, that folder's name is derived
from the URL, so that another computer can find and remove the files of a killed count.
"""

from __future__ import annotations

import os
import signal

from engine.errors import EngineError, JobFailed, RefusedError, UsageError
from engine.kernels.checksum import crc32c
from engine.mapreduce.inputs.file_types import DamagedFile, UnreadableFile, resume_advice
from engine.mapreduce.inputs.input_files import is_url, public_name, without_file_scheme
from engine.mapreduce.outputs.output_committer import (
    RESULT_PREFIX,
    OutputDirectory,
    make_temporary_output,
)
from engine.mapreduce.request import ClusterFailed, Request
from engine.static_typing import TYPE_CHECKING, Self
from engine.storage.files import (
    DirectoryLock,
    make_directories,
    remove_tree,
    sync_directory,
    unlink_if_exists,
    write_atomically,
)
from engine.storage.result_file import existing_file
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.counting.remote_work import RemoteWork

_JOBS = ("job-0", "job-1")
_SUMMARIES = tuple(f"{job}.json" for job in _JOBS)
_RESUMED = ("replace", "reducers", "remote", *_JOBS, *_SUMMARIES)


class _DeferredSignals:
    """Context that blocks Ctrl-C and SIGTERM, so that they take effect only at its end."""

    def __enter__(self) -> None:
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM))

    def __exit__(self, *error: object) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)


class WorkFolder:
    """Context that creates and locks the folder for the intermediate files of a count.

    `result` is the path or URL of the table to write. If it is None, the folder is a temporary one.
    At the end, the folder is deleted unless the count can and should be resumed.
    """

    def __init__(self, result: str | None, request: Request) -> None:
        self._result_url = result if result and is_url(result) else None
        self._result, self._scratch = result, request.scratch
        if result:
            self._result = public_name(result) if self._result_url else os.path.realpath(result)
        if request.scratch:
            self._scratch = without_file_scheme(request.scratch)
        self._inputs = request.inputs
        self._resume, self._force = request.resume, request.force
        self._remote_parent = self._choose_remote_parent(request.is_on_spark)
        self._remote: RemoteWork | None = None
        self._is_resumed = self._keeps_counts = False
        self._lock: DirectoryLock | None = None
        self._sorts = 0

    def _choose_remote_parent(self, is_on_spark: bool) -> str:
        """Return the URL below which Spark's executors write their files, or "" if they use a
        folder.

        If `_scratch` is a URL, it is set to None, so that afterwards it only ever names a local
        folder.
        """
        if self._scratch and is_url(self._scratch):
            from engine.mapreduce.counting.remote_work import check_url

            url, self._scratch = self._scratch, None
            check_url("--scratch", url)
            if is_on_spark:
                return url.rstrip("/")
            print_notice(f"only Spark needs {public_name(url)}; this count uses the local disk.")
        elif is_on_spark and self._result_url and self._scratch is None:
            return self._result_url.rpartition("/")[0]
        return ""

    def __enter__(self) -> Self:
        try:
            with _DeferredSignals():
                self.path = self._create()
                self._lock = self._acquire()
                starts_over = self._force or (self._has_any("failed") and not self._resume)
                self._is_resumed = self._has_begun() and not starts_over
            self._prepare()
        except BaseException as error:
            self.__exit__(None, error, None)
            if not isinstance(error, OSError):
                raise
            where = self._result or error.filename
            raise JobFailed(f"{where} cannot be written: {error.strerror}.") from error
        return self

    def _create(self) -> str:
        if self._result is None:
            return self._take_kept_folder() or make_temporary_output(self._scratch)
        if self._result_url:
            from engine.mapreduce.counting.remote_work import identity_of_result
            from engine.mapreduce.sinks.staging import staging_path

            # The job reports a --scratch that does not exist.
            scratch = self._scratch if os.path.isdir(self._scratch or "") else None
            return staging_path(scratch, f"count {identity_of_result(self._result_url)}")
        parent, name = os.path.split(self._result)
        make_directories(parent)
        return os.path.join(parent, f".{name}.engine-count")

    def _link_path(self) -> str:
        from tempfile import gettempdir

        inputs = [name if is_url(name) else os.path.abspath(name) for name in self._inputs]
        name = f"{RESULT_PREFIX}{os.getuid()}-{crc32c(ascii(inputs).encode()):08x}"
        return os.path.join(gettempdir(), name)

    def _take_kept_folder(self) -> str:
        """Return the temporary folder that a refused count of the same inputs has kept, or ""."""
        link, path = self._link_path(), ""
        try:
            if os.lstat(link).st_uid == os.getuid():
                path = os.readlink(link)
                os.unlink(link)
                if os.lstat(path).st_uid == os.getuid():
                    return path
        except FileNotFoundError:
            pass
        return ""

    def _acquire(self) -> DirectoryLock:
        while (lock := self._try_lock()) is None:  # the last owner may be removing the folder
            continue
        return lock

    def _try_lock(self) -> DirectoryLock | None:
        if self._result_url:
            from engine.mapreduce.sinks.staging import try_lock_staging

            return try_lock_staging(self.path, public_name(self._result_url))
        os.makedirs(self.path, 0o700, exist_ok=True)
        try:
            lock = DirectoryLock(self.path)
        except FileNotFoundError:
            return None
        except RefusedError:
            raise RefusedError(
                f"{self._result} is being written by another count: wait until that has "
                "ended, or name another file."
            ) from None
        if lock.is_valid():
            return lock
        lock.close()
        return None

    def _has_begun(self) -> bool:
        return self._has_any(*_JOBS, "remote")

    def _prepare(self) -> None:
        self._remote = remote = self._open_remote()
        if self._is_resumed and not self._resume:
            raise RefusedError(
                f"The count for {self._result} was killed: finish it with --resume, "
                "or start over with --force."
            )
        if remote and remote.kind() and not self._resume and not self._force:
            raise RefusedError(
                f"A count for {self._result} was killed, or still runs on another computer; when "
                "it has ended, start over with --force."
            )
        if self._is_resumed and self._recorded_remote() != (remote.name if remote else ""):
            raise RefusedError(
                f"The count for {self._result} has its files in "
                f"{self._recorded_remote() or self.path}: resume it with its own --on and "
                "--scratch, or start over with --force."
            )
        if not self._resume:
            self._remove_remote()
        with _DeferredSignals():
            if self._resume:
                self._remove_all_but(*_RESUMED)
            else:
                self._clear()
            if self._force:
                write_atomically(self._inside("replace"), b"", sync=False)
            if remote:
                write_atomically(self._inside("remote"), os.fsencode(remote.name))
        if remote:  # Spark repeats an unfinished job anyway
            remote.remove(kept=[job for job in _JOBS if self._has_any(f"{job}.json")])

    def _open_remote(self) -> RemoteWork | None:
        if not self._remote_parent:
            return None
        from engine.mapreduce.counting.remote_work import RemoteWork, work_name

        name = os.path.basename(self._recorded_remote()) or work_name(self._result_url)
        return RemoteWork(f"{self._remote_parent}/{name}")

    def _recorded_remote(self) -> str:
        if not self._has_any("remote"):
            return ""
        from engine.mapreduce.counting.remote_work import WORK_PREFIX

        with open(self._inside("remote"), "rb") as file:
            url = os.fsdecode(file.read())
        return url if is_url(url) and os.path.basename(url).startswith(WORK_PREFIX) else ""

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._lock is None:
            return
        with self._lock:
            if error is not None and self._is_kept_after(error):
                return
            self._remove_remote()  # Ctrl-C can end the wait for a server
            with _DeferredSignals():
                self._clear()
                remove_tree(self.path)

    def _is_kept_after(self, error: BaseException) -> bool:
        is_unreadable = isinstance(error, UnreadableFile | DamagedFile)
        if is_unreadable and not self._remote and self._keep_after_refusal():
            if (advice := resume_advice(str(error))) not in getattr(error, "__notes__", ()):
                error.add_note(advice)
            return True
        if (
            self._result is None
            and self._is_resumed
            and isinstance(error, RefusedError | UsageError)
        ):
            return self._keep_after_refusal()  # a corrected command can still resume it
        if self._result is None or isinstance(error, KeyboardInterrupt | BrokenPipeError):
            return False
        if self._is_resumed and not isinstance(error, JobFailed):
            return True  # a corrected command can still resume it
        if self._keeps_counts or isinstance(error, ClusterFailed):
            return self._has_any(*_SUMMARIES)
        return any(os.path.exists(OutputDirectory(self._inside(job)).journal_path) for job in _JOBS)

    def _keep_after_refusal(self) -> bool:
        """Keep the finished work, if there is any, of a count that has ended at an unreadable
        input. Return whether it is kept."""
        jobs = (OutputDirectory(self._inside(job)) for job in _JOBS)
        if not any(job.has_job() for job in jobs) and not self._has_any(*_SUMMARIES):
            return False
        try:
            open(self._inside("failed"), "wb").close()
            if self._result is None:
                os.symlink(os.path.abspath(self.path), self._link_path())
        except OSError:
            return False
        return True

    def keep_counts(self) -> None:
        """After the table could not be written, delete its partial files, but keep the word counts
        so that `--resume` need not repeat them."""
        from contextlib import suppress

        self._keeps_counts = True
        with suppress(OSError):
            self._remove_all_but(*_RESUMED)
            open(self._inside("failed"), "wb").close()

    def _remove_remote(self) -> None:
        if not (url := self._recorded_remote()):
            return
        from engine.mapreduce.counting.remote_work import RemoteWork

        given = self._remote  # its URL may have credentials
        for name in _SUMMARIES:  # without them, a job that is half deleted is not resumed
            unlink_if_exists(self._inside(name))
        try:
            (given if given and given.name == url else RemoteWork(url)).remove()
        except EngineError as error:
            print_notice(f"temporary files are left, so delete them yourself: {error}")

    def _clear(self) -> None:
        """Remove everything in the folder except the lock. If the process is killed meanwhile, each
        job's folder is either intact or gone."""
        self._remove_all_but("reducers", *_JOBS)
        for job in filter(os.path.exists, map(self._inside, _JOBS)):
            if os.path.exists((output := OutputDirectory(job)).journal_path):
                output.acquire(force=True, resume=False)  # removes its files in --scratch
                output.release()
            os.rename(job, f"{job}.removed")
        self._remove_all_but()

    def _remove_all_but(self, *kept: str) -> None:
        for name in set(os.listdir(self.path)) - {"lock", *kept}:
            path = self._inside(name)
            (remove_tree if os.path.isdir(path) else unlink_if_exists)(path)

    def _inside(self, name: str) -> str:
        return os.path.join(self.path, name)

    def _has_any(self, *names: str) -> bool:
        return any(os.path.exists(self._inside(name)) for name in names)

    def job_path(self, index: int) -> str:
        """Return the output folder of the job for the first or the second corpus."""
        return f"{self._remote.url if self._remote else self.path}/{_JOBS[index]}"

    def place_job(self, request: Request, index: int) -> Request:
        """Return the request with its output and scratch folders set for the job of corpus
        `index`."""
        return request._replace(out=self.job_path(index), scratch=self._scratch)

    def summary_path(self, index: int) -> str:
        """Return the local file for the summary of a finished job."""
        return self._inside(_SUMMARIES[index])

    @property
    def reducers_path(self) -> str:
        """Return the path of the file in which the number of reducers is saved for a resume."""
        return self._inside("reducers")

    def new_sort_folder(self) -> str:
        """Create a folder for the sorted files of one table, and return its path or URL."""
        self._sorts += 1
        if self._remote:
            return self._remote.make_folder(f"table-{self._sorts}")
        os.mkdir(path := self._inside(f"table-{self._sorts}"))
        return path

    @property
    def draft_path(self) -> str:
        """Return the path at which the table is written before `publish` moves it into place."""
        return self._inside("result")

    def publish(self) -> None:
        """Rename or upload the finished table from `draft_path` to its final place.

        Without --force, an existing file is accepted only if it is empty or has the same bytes:
        this count may have written it just before it was killed. Otherwise this raises
        RefusedError.
        """
        assert self._result is not None
        if self._result_url:
            self._upload(self._result_url)
            return
        has_content = os.path.exists(self._result) and os.path.getsize(self._result)
        if has_content and not self._has_any("replace"):
            from filecmp import cmp

            if not cmp(self.draft_path, self._result, shallow=False):
                self._is_resumed = False
                raise existing_file(self._result)
        os.rename(self.draft_path, self._result)
        if os.access(parent := os.path.dirname(self._result), os.R_OK):
            sync_directory(parent)

    def _upload(self, url: str) -> None:
        from engine.mapreduce.counting.remote_work import RemoteResult

        result = RemoteResult(url)
        try:
            if self._has_any("replace") or not result.kind():
                result.replace_by(self.draft_path)
                return
            if result.has_bytes_of(self.draft_path):
                return
        except EngineError as error:
            self.keep_counts()
            text = str(error).replace("cannot be read", "cannot be written")
            raise JobFailed(f"{text.rstrip('.')}, then finish with --resume.") from None
        self._is_resumed = False
        raise existing_file(public_name(url))
