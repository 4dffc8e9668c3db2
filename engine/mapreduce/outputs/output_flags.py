"""Checks `--spreadsheet` and `--manifest` before a job starts."""

from __future__ import annotations

import os

from engine.errors import UsageError
from engine.mapreduce.outputs.output_committer import BESIDE, FORMAT, HIDDEN, manifest_paths
from engine.mapreduce.outputs.output_formats import SPREADSHEET
from engine.mapreduce.request import Request
from engine.storage.result_file import FileKind, ResultFile

MANIFEST_KIND = FileKind("a manifest", lambda head: FORMAT.encode() in head)
_NAME_BYTES_MAX = 235
"""Limit for the length of a manifest's file name. File systems allow 255 bytes, and its temporary
name is up to 18 longer."""


def apply_output_flags(request: Request) -> Request:
    """Check `--manifest` and `--spreadsheet`, and return the request with the output format that
    `--spreadsheet` implies. Raises UsageError or ResultExists."""
    if request.manifest not in ("", HIDDEN, BESIDE):
        raise UsageError(
            f"--manifest {request.manifest}: give {HIDDEN} for OUT/_manifest.json, "
            f"or {BESIDE} for .OUT.manifest.json in the parent of OUT."
        )
    if request.manifest == BESIDE and "://" not in request.out:
        _check_parent(path := manifest_paths(request.out)[-1])
        inputs, force = filter(os.path.isfile, request.inputs), request.force
        ResultFile("--manifest", path, MANIFEST_KIND, inputs=inputs, force=force, makes_folder=True)
    if not request.spreadsheet:
        return request
    if request.output_format not in ("", "csv", SPREADSHEET):
        raise UsageError(f"--spreadsheet writes CSV; leave out --format {request.output_format}.")
    return request._replace(output_format=SPREADSHEET)


def _check_parent(path: str) -> None:
    parent, name = os.path.split(path)
    is_denied = os.path.isdir(parent) and not os.access(parent, os.R_OK | os.W_OK)
    if is_denied or len(os.fsencode(name)) > _NAME_BYTES_MAX:
        raise UsageError(
            f"--manifest {BESIDE}: {path} cannot be written; "
            f"name another --out, or use --manifest {HIDDEN}."
        )
