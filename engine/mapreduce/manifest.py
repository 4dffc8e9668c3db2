"""Builds the manifest, the JSON file that describes a job's finished output.

Its content does not depend on where or in which order the tasks ran.
"""

from __future__ import annotations

from _json import encode_basestring_ascii as quote

from engine import __version__
from engine.json_text import Encoded
from engine.mapreduce.apps.text_job import BOUNDARY_RULES
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import Request
from engine.static_typing import Any, Iterable

LISTED_INPUTS_MAX = 100_000
"""Number of inputs up to which a manifest lists them. With more, it has only a digest of the
list."""


def describe_output(
    request: Request,
    app: str,
    job: Job,
    inputs: InputList,
    form: OutputFormat,
    totals: Iterable[tuple[str, Any]],
) -> dict[str, Any]:
    """Build the manifest of a finished job, except for the list of output files, which is added
    when they are published."""
    is_last = request.step[0] == request.step[1]  # a resumed pipeline compares the reads of others
    left_out = ("tasks", "notes", "reads") if is_last else ("tasks", "notes")
    return {
        "engine": __version__,
        "app": app,
        "options": dict(request.options),
        "partitions": request.reducers,
        "letters": letters_table(job),
        **{name: value for name, value in totals if name not in left_out},
        **({"sorted": True} if job.total_order is True else {}),
        **({"output": form._asdict()} if form != OutputFormat() else {}),
        **({"manifest": request.manifest} if request.manifest else {}),
        "inputs": inputs_text(inputs),
    }


def inputs_text(inputs: InputList) -> str | list[dict[str, Any]]:
    """Return the value of the manifest's key "inputs": the list of inputs, or its digest if it is
    too long.

    The list is usually returned as finished JSON, which is faster than building a dict for each
    input.
    """
    if len(inputs) > LISTED_INPUTS_MAX:
        return inputs_digest(input_entries(inputs))
    if inputs.queries:
        return list(input_entries(inputs))
    entries = [
        f'\n  {{\n   "path": {quote(path)},\n   "bytes": {"null" if is_stream else found[0]}\n  }}'
        for path, found, _, is_stream in inputs
    ]
    return Encoded(f"[{','.join(entries)}\n ]")


def input_entries(inputs: InputList) -> Iterable[dict[str, Any]]:
    """Yield the manifest's entry for each input, with its path and size. An input that can be read
    only once, such as a pipe, has the size None."""
    for path, found, _, is_stream in inputs:
        entry = {"path": path, "bytes": None if is_stream else found[0]}
        yield entry | {"query": inputs.queries[path]} if path in inputs.queries else entry


def inputs_digest(entries: Iterable[dict[str, Any]] | str) -> str:
    """Return the SHA-256 of the JSON list of inputs, as "sha256:…". If `entries` is a string, it is
    a digest already, and is returned unchanged."""
    if isinstance(entries, str):
        return entries
    import json
    from hashlib import sha256
    from itertools import islice

    digest, rest, separator = sha256(b"["), iter(entries), ""
    while some := list(islice(rest, 1000)):
        digest.update((separator + json.dumps(some)[1:-1]).encode())
        separator = ", "
    digest.update(b"]")
    return f"sha256:{digest.hexdigest()}"


def letters_table(job: Job) -> str:
    """Return the name of the rule by which a word count finds words, with its Unicode version. For
    other jobs, return ""."""
    if job.native != "words":
        return ""
    if job.settings.get("words") in BOUNDARY_RULES:
        from engine.kernels.tokens import UNICODE_VERSION

        return f"Unicode {UNICODE_VERSION} UAX #29"
    from engine.kernels.words import LETTERS, WORDS

    return LETTERS if job.settings.get("words") == "letters" else WORDS
