"""`--resume` of a job that is already finished: compares the request with the manifest."""

from __future__ import annotations

from engine.mapreduce.after_refusal import has_same_effect
from engine.mapreduce.inputs.listing import find_inputs, selection_for
from engine.mapreduce.inputs.remote.url_names import is_http
from engine.mapreduce.job import Job, Pipeline
from engine.mapreduce.loading.job_loader import absolute_job_name, find_job_class
from engine.mapreduce.loading.step_classes import step_classes
from engine.mapreduce.manifest import input_entries, inputs_digest
from engine.mapreduce.outputs.output_formats import format_of_manifest
from engine.mapreduce.planner import output_format_of
from engine.mapreduce.request import Request, Summary
from engine.static_typing import Any
from engine.storage.result_file import ResultExists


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
        "options": not has_same_effect(manifest["options"], dict(request.options)),
        "partitions": manifest["partitions"] != request.reducers,
        "inputs": not _has_same_inputs(request, manifest),
        "--manifest": manifest.get("manifest", "") != request.manifest,
        "--format or --compress": (
            format_of_manifest(manifest) != output_format_of(request, last_step(request))
        ),
    }
    for name, differs in differences.items():
        if differs:
            raise ResultExists(
                f"{out} holds the finished output of a job with other {name}; "
                "name another --out, or replace it with --force."
            )


def _has_same_inputs(request: Request, manifest: dict[str, Any]) -> bool:
    found, recorded = find_inputs(request.inputs, selection_for(request)), manifest["inputs"]
    # The manifests of releases 0.1 and 0.2 have this version, and lack the queries of URLs.
    if manifest["engine"] == "0.1.0" and any(is_http(entry.path) for entry in found):
        return False
    entries = input_entries(found)
    return bool(recorded == (inputs_digest(entries) if isinstance(recorded, str) else [*entries]))
