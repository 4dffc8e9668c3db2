"""`--resume` of a job that is already finished: compares the request with the manifest."""

from __future__ import annotations

from engine.errors import RefusedError
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import find_inputs, is_excluded, selection_for
from engine.mapreduce.inputs.remote.url_names import released_path
from engine.mapreduce.job import Job, Pipeline
from engine.mapreduce.loading.job_loader import absolute_job_name, find_job_class
from engine.mapreduce.loading.step_classes import step_classes
from engine.mapreduce.manifest import input_entries, inputs_digest
from engine.mapreduce.outputs.output_formats import format_of_manifest
from engine.mapreduce.planner import output_format_of
from engine.mapreduce.request import Request, Summary
from engine.static_typing import Any


def last_step(request: Request) -> type[Job]:
    """Return the class that writes the final output: the job itself, or the last step of a
    pipeline."""
    cls = request.job or request.loaded or find_job_class(request.app)
    return step_classes(cls, request.app)[-1] if issubclass(cls, Pipeline) else cls


def finished_summary(out: str, manifest: dict[str, Any]) -> Summary:
    """Return the summary of a finished job from its manifest."""
    read, records, skipped = manifest["bytes"], manifest["records"], manifest["skipped"]
    keys = manifest.get("keys") or sum(file["keys"] for file in manifest["files"])
    notes = {"complete": True}
    summary = Summary(0.0, read, records, keys, 0, {}, 0, out, skipped, (), 0, notes)
    return summary._replace(counters=manifest.get("counters", {}))


def check_same_job(request: Request, out: str, manifest: dict[str, Any]) -> None:
    """Raise RefusedError unless the request is for the job that has written the manifest."""
    differences = {
        "app": manifest["app"] != absolute_job_name(request.app),
        "options": manifest["options"] != dict(request.options),
        "partitions": manifest["partitions"] != request.reducers,
        "inputs": not _has_same_inputs(request, manifest),
        "--manifest": manifest.get("manifest", "") != request.manifest,
        "--format or --compress": (
            format_of_manifest(manifest) != output_format_of(request, last_step(request))
        ),
    }
    for name, differs in differences.items():
        if differs:
            raise RefusedError(
                f"{out} holds the finished output of a job with other {name}; "
                "name another --out, or replace it with --force."
            )


def _has_same_inputs(request: Request, manifest: dict[str, Any]) -> bool:
    found, recorded = find_inputs(request.inputs, selection_for(request)), manifest["inputs"]
    # Release 0.2 wrote this version too. It recorded no queries, and left escapes in URLs.
    if manifest.get("engine") == "0.1.0":
        today, found = found, InputList()
        found.extend(entry._replace(path=released_path(entry)) for entry in today)
    entries = input_entries(found)
    if isinstance(recorded, str):
        return recorded == inputs_digest(entries)
    inputs = list(entries)
    paths = {entry["path"] for entry in inputs}

    def read_today(path: str) -> bool:
        """Return whether this release would read the file. Release 0.1 also read some hidden
        files."""
        return path in paths or not is_excluded(path, request.inputs)

    return inputs == [entry for entry in recorded if read_today(entry["path"])]
