"""Operational errors. There is one class for each way in which a caller may need to react.

An error that a user can cause has a message of one sentence: what failed, where, and what to do.
The command line prints it and exits with `exit_code`. Any exception that is not an `EngineError` is
a bug and is shown with its traceback.
"""

from __future__ import annotations

__all__ = [
    "ConnectionFailed", "DamagedData", "EngineError", "JobFailed", "NoSpaceError", "NotFoundError",
    "OutcomeUnknown", "RefusedError", "UsageError", "unreadable_file",
]  # fmt: skip


def reduce_exception(error: BaseException) -> tuple[object, ...]:
    """Implement `__reduce__` for an exception whose constructor does not take its `args`.

    By default such an exception cannot be copied or unpickled, and raising it in a worker hangs a
    `multiprocessing.Pool`.
    """
    base = next(kind for kind in type(error).__mro__ if kind.__module__ == "builtins")
    _, arguments, *state = base.__reduce__(error)  # type: ignore[call-arg, str-unpack]
    return _restore_exception, (type(error), base, arguments), *state


def _restore_exception(
    kind: type[BaseException], base: type[BaseException], arguments: tuple[object, ...]
) -> BaseException:
    error = base.__new__(kind)
    base.__init__(error, *arguments)
    return error


class EngineError(Exception):
    """Base class of engine's errors: a failure that is not a bug. The request was not executed,
    unless the error is an `OutcomeUnknown`."""

    exit_code = 1
    __reduce__ = reduce_exception


class UsageError(EngineError):
    """The request is invalid; nothing was started."""

    exit_code = 2


class NotFoundError(EngineError):
    """The requested object does not exist."""

    exit_code = 3


class ConnectionFailed(EngineError):
    """No server answered, or no server that answered could prove its identity. The request was not
    executed."""

    exit_code = 4


class OutcomeUnknown(EngineError):
    """The request timed out: it may have been executed, or may still be."""

    exit_code = 5


class RefusedError(EngineError):
    """The operation was refused because it would destroy data or break a guarantee."""

    exit_code = 6


class NoSpaceError(RefusedError, ConnectionFailed):
    """A write was refused because too many replicas lack disk space: their disks are full, or the
    store has reached a quota that was lowered to fit a disk.

    Nothing was changed. As after a `ConnectionFailed`, the write can be repeated later.
    """

    def __init__(self, *args: object) -> None:
        super().__init__(*args or [
            "Nothing was done: the disk is full at too many replicas (see `engine kv status`); "
            "remove other files, enlarge the disk, or restore a backup on a larger one."
        ])  # fmt: skip


class JobFailed(EngineError):
    """A job cannot finish: invalid record, missing input or full disk. No output was published."""


class DamagedData(EngineError):
    """Bytes on disk or on the wire failed verification and were not used.

    `path` and `offset` (bytes) locate the damage.
    """

    def __init__(self, path: str, offset: int, why: str) -> None:
        super().__init__(f"{path}: damaged at byte {offset}: {why}")
        self.path, self.offset, self.why = path, offset, why


def unreadable_file(
    path: str, error: OSError, *, missing: str, error_class: type[EngineError] = UsageError
) -> EngineError:
    """Convert the OSError from reading a file to an engine error, and return it.

    A missing file gives a NotFoundError with the message `missing`. Any other failure gives an
    `error_class` that names the path and the reason.
    """
    if isinstance(error, FileNotFoundError):
        return NotFoundError(missing)
    return error_class(f"{path} cannot be read: {error.strerror}.")
