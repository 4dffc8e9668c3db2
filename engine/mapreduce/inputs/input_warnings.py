"""Warnings about the inputs of a finished job."""

from __future__ import annotations

from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.job import Job
from engine.mapreduce.request import limit_warnings


def input_warnings(
    inputs: list[InputFile], job: Job, encoding: str, *, malformed: bool
) -> tuple[str, ...]:
    """Return warnings about inputs that may be unintended, or have malformed text."""
    warnings = list(dict.fromkeys(entry.warning for entry in inputs if entry.warning))
    warnings = limit_warnings(warnings, "such inputs")
    if malformed:
        from engine.mapreduce.inputs.malformed_text import describe_malformed

        warnings += describe_malformed(inputs, job, encoding)
    return tuple(warnings)
