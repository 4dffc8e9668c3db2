"""The function that PySpark sends to executors, which imports engine from the job's archive.

Executors need no installation of engine. Spark's own ways to send files are not used, since the
files would stay in the caller's session for good.

PySpark sends a nested function with its code, but a function or class at the top level of a module
only by its name, which an executor without engine could not import. So each step is a nested
function, which a `_make_…` function creates on the driver. A nested function may use the standard
library, plain data and other nested functions, but no function or class of engine.
"""

from __future__ import annotations

import json
import os
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from engine import __version__
from engine.extras import PACKAGES
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.spark.messages import SENTENCE_MARK, SHARED_STORAGE, ArchiveFile


def task_function(archive: ArchiveFile, *arguments: Any) -> Callable[[Any], Iterator[Any]]:
    """Return the function that Spark's `mapInArrow` runs as a task.

    On an executor, it unpacks the job's archive and imports engine from it, unless an earlier task
    has done so. Then it calls `tasks.run_tasks` with the `arguments`.
    """
    _, digest, library = archive
    unpack, import_engine = _make_unpack(archive), _make_import_engine(library)

    def run(batches: Iterable[Any]) -> Iterator[Any]:
        from pyspark import SparkFiles

        root = os.path.realpath(f"{SparkFiles.getRootDirectory()}/engine-{digest[:16]}")
        if not os.path.isdir(root):
            unpack(root)
        if getattr(sys.modules.get("engine"), "_archive_library", "") != library:
            import_engine(f"{root}/lib")
        from engine.mapreduce.spark.tasks import run_tasks

        return run_tasks(root, batches, *arguments)

    return run


def _make_failure() -> Callable[[str], Exception]:
    """Return a function that builds an error for the user, which names the executor's host."""

    def failure(text: str) -> Exception:
        import socket

        return RuntimeError(f"{SENTENCE_MARK}An executor on {socket.gethostname()} {text}")

    return failure


def _make_download(path: str) -> Callable[[], Any]:
    """Return a function with which an executor opens the archive at this path or URL."""
    failure, shown = _make_failure(), public_name(path)
    remote_packages = " and ".join(PACKAGES["remote"])

    def download() -> Any:
        if "://" not in path:
            try:
                return open(path, "rb")
            except OSError as error:
                raise failure(f"cannot read {path} ({error.strerror}); {SHARED_STORAGE}.") from None
        try:
            import fsspec

            return fsspec.open(path).open()
        except ImportError as error:
            advice = f"install {remote_packages}, or the driver for this URL, in its Python"
            raise failure(f"cannot open {shown} ({error}); {advice}.") from None
        except Exception as error:
            advice = "give the executors credentials, as with spark.executorEnv.AWS_ACCESS_KEY_ID"
            raise failure(f"cannot read {shown} ({type(error).__name__}); {advice}.") from None

    return download


def _make_unpack(archive: ArchiveFile) -> Callable[[str], None]:
    """Return a function with which an executor verifies the archive and unpacks it to a folder."""
    failure, download = _make_failure(), _make_download(archive.path)
    shown, digest = public_name(archive.path), archive.digest

    def unpack(root: str) -> None:
        import hashlib
        import shutil
        import tarfile
        import tempfile

        os.makedirs(os.path.dirname(root), exist_ok=True)
        with tempfile.TemporaryDirectory(dir=os.path.dirname(root)) as folder:
            with download() as source, open(f"{folder}/archive", "w+b") as copy:
                shutil.copyfileobj(source, copy, 1 << 20)
                copy.seek(0)
                if hashlib.file_digest(copy, "sha256").hexdigest() != digest:
                    raise failure(f"found {shown} changed; run the job again.")
            with tarfile.open(f"{folder}/archive") as tar:
                tar.extractall(f"{folder}/files", filter="tar")
            try:
                os.rename(f"{folder}/files", root)
            except OSError:
                if not os.path.isdir(root):  # else another task was faster
                    raise

    return unpack


def _make_load_error() -> Callable[[str], str]:
    """Return a function that tries to load the compiled kernels in a folder on an executor.

    That function returns the reason why they cannot be loaded, or "" if they can.
    """
    wanted, built_for = sysconfig.get_config_var("EXT_SUFFIX"), sysconfig.get_platform()

    def load_error(kernels: str) -> str:
        import ctypes

        if sysconfig.get_config_var("EXT_SUFFIX") != wanted:
            return f"they are built for {built_for}, not for {sysconfig.get_platform()}"
        try:
            for name in os.listdir(kernels):
                if name.endswith(wanted) and not name.startswith("power_loss"):
                    ctypes.CDLL(os.path.join(kernels, name))
        except OSError as error:
            return str(error).rpartition(": ")[2].partition(" (required by")[0]
        return ""

    return load_error


def _make_import_engine(library: str) -> Callable[[str], None]:
    """Return a function with which an executor imports engine from the unpacked archive.

    If the archive's kernels do not load there, it uses the executor's own installation of the same
    version. It marks the imported package with `library`, the digest of the archive's engine.
    """
    failure, load_error, version = _make_failure(), _make_load_error(), __version__

    def import_engine(folder: str) -> None:
        if reason := load_error(f"{folder}/engine/kernels"):
            try:
                has_own = __import__("engine.kernels.shuffle").__version__ == version
            except ImportError, AttributeError:
                has_own = False
            if not has_own:
                raise failure(
                    f"cannot load the kernels of engine ({reason}); install the manylinux wheel "
                    f"of engine {version}, which `make wheel` builds, in the executors' Python, "
                    "or here if this computer has their platform."
                )
        else:
            if processes := sys.modules.get("engine.runtime.workers.fresh_process"):
                processes.stop_zygote()
            for name in [name for name in sys.modules if name.partition(".")[0] == "engine"]:
                del sys.modules[name]  # it belongs to another version of engine
            sys.path.insert(0, folder)
        try:
            vars(__import__("engine.mapreduce.spark.tasks"))["_archive_library"] = library
        finally:
            sys.path[:] = [entry for entry in sys.path if entry != folder]

    return import_engine


def with_fsspec_settings(
    function: Callable[[Any], Iterator[Any]], settings: dict[str, str]
) -> Callable[[Any], Iterator[Any]]:
    """Return a task function that runs with the driver's settings of fsspec.

    Those of the executor take precedence. They are restored at the end, since the worker may serve
    other tasks of the session next.
    """

    def run(batches: Iterable[Any]) -> Iterator[Any]:
        from importlib.util import find_spec

        if find_spec("fsspec") is None:
            yield from function(batches)
            return
        from fsspec.config import conf

        own = dict(conf)
        for protocol, options in settings.items():
            conf[protocol] = json.loads(options) | own.get(protocol, {})
        try:
            yield from function(batches)
        finally:
            conf.clear()
            conf.update(own)

    return run if settings else function
