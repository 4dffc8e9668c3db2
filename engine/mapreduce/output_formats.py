"""Output formats: how the pairs of `reduce` become the bytes of an output file.

A reduce task writes one row per pair into a plain file, each followed by a newline, so that the
rows of a skipped key can be removed again. `convert` then turns that file into its final format.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.job import Job
from engine.record import Record

FORMATS = ("text", "pairs")
COMPRESSIONS: tuple[str, ...] = ()


class OutputFormat(Record):
    """Format and compression of a job's output files."""

    name: str = "text"
    compression: str = ""

    @property
    def suffix(self) -> str:
        """Return the end of the names of the files, after `mr-out-N`."""
        return "" if self.name == "text" else f".{self.name}"

    @property
    def row_type(self) -> type[str] | type[bytes]:
        """Return the type of the rows of `row_function`."""
        return str if self.name == "text" else bytes

    def check(self, job: Job) -> None:
        """Raise UsageError if the job cannot be written in this format here."""
        if self.name not in FORMATS:
            raise UsageError(f"--format {self.name}: give one of {', '.join(FORMATS)}.")

    def row_function(self, job: Job) -> Callable[[Any, Any], str | bytes]:
        """Return the function that makes the row of a pair, without its line end."""
        if self.name == "text":
            return job.line
        from engine.mapreduce.pair_files import pair_encoder

        return pair_encoder()

    def convert(self, job: Job, path: str) -> tuple[int, int] | None:
        """Replace a plain file by its final form; return (size, digest), or None if it is final.

        The plain file of a native job is its text output; `Job.native_pairs` reads it.
        """
        return None
