"""The rule for a job that another release of engine, earlier or later, has left unfinished.

The job starts over, with a notice, since releases may read, cut and encode the same input
differently. None of its work is used: no map output, no finished step of a pipeline, and no
finished corpus of a count. Only its saved inputs are kept (`inputs.spooling`), since they may exist
nowhere else. Their names and contents must therefore stay the same in all releases.

A job's saved inputs are deleted when it finishes. So a finished step or corpus that has read
standard input cannot be repeated, and the resume is refused.

Each kind of work records its release in a way that other releases refuse or discard:

* a journal, in the entry `RELEASE` of its first record;
* a pipeline, in `.steps/definition`, and each finished step in its manifest;
* a finished corpus of a count, in the entry `RELEASE` of its summary.
"""

from __future__ import annotations

import engine
from engine.errors import RefusedError
from engine.static_typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from engine.mapreduce.outputs.output_committer import OutputDirectory

RELEASE = "release"
OTHER_RELEASE = "another release of engine began it"
"""The reason that a notice gives for starting over."""


def own_release() -> str:
    """Return the version with which this release marks its work."""
    return engine.__version__


def is_own_output(manifest: dict[str, Any]) -> bool:
    """Return whether this release has written the output that a manifest describes."""
    return bool(manifest["engine"] == own_release())


def own_journal(output: OutputDirectory) -> tuple[Any, ...] | None:
    """Return the records of a killed job's journal, or None if another release has written them.

    Raises DamagedData or OSError.
    """
    from engine.mapreduce.messages import JobPlanned
    from engine.storage.journal import UnknownFormat

    try:
        records = output.read_journal()
    except UnknownFormat:
        return None
    if not records:
        return ()
    is_own = isinstance(records[0], JobPlanned) and (RELEASE, own_release()) in records[0].extra
    return records if is_own else None


def stdin_is_gone(what: str) -> RefusedError:
    """Return the error for a pipeline or a count that must start over, although the part of it that
    read standard input has finished."""
    return RefusedError(
        f"{what} must start over, since {OTHER_RELEASE}, but has no copy of its standard input any "
        "more; finish it with that release, or give the data again with --force."
    )
