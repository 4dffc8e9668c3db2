"""Content of a job's manifest; it does not depend on the place or order of the job's tasks."""

from __future__ import annotations

from engine import __version__
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import Request
from engine.static_typing import Any, Iterable


def describe_output(
    request: Request,
    app: str,
    job: Job,
    inputs: list[InputFile],
    form: OutputFormat,
    totals: Iterable[tuple[str, Any]],
) -> dict[str, Any]:
    """Return the manifest without its list of files."""
    return {
        "engine": __version__,
        "app": app,
        "options": dict(request.options),
        "partitions": request.reducers,
        "letters": letters_table(job),
        **{name: value for name, value in totals if name not in ("tasks", "malformed")},
        **({"sorted": True} if job.total_order is True else {}),
        **({"output": form._asdict()} if form != OutputFormat() else {}),
        "inputs": inputs_for_manifest(inputs),
    }


def inputs_for_manifest(inputs: list[InputFile]) -> list[dict[str, Any]]:
    """Return the inputs in the format of the manifest. Streams have no size to compare."""
    return [{"path": one.path, "bytes": None if one.is_stream else one.size} for one in inputs]


def letters_table(job: Job) -> str:
    """Return the name of the job's rule for words and its Unicode version, or ""."""
    if job.native != "words":
        return ""
    from engine.kernels.words import LETTERS, WORDS

    return LETTERS if job.settings.get("words") == "letters" else WORDS
