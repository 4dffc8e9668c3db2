"""Checks the path of a file that a job or a count writes besides a job's output, such as a table or
a report. It must not lie among the inputs, or a later run would read it."""

from __future__ import annotations

import os

from engine.errors import UsageError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.inputs.input_files import (
    SELECTION_OPTIONS,
    is_hidden,
    is_url,
    public_name,
    selection_of,
    without_file_scheme,
)
from engine.mapreduce.outputs.output_committer import listed_outputs, read_manifest
from engine.mapreduce.request import Request
from engine.mapreduce.store_url import is_store_url, parse_store_url
from engine.static_typing import Iterator
from engine.storage.result_file import (
    FileKind,
    ResultFile,
    existing_file,
    module_files,
    paths_to,
    replaced_input,
)


def job_result_file(
    flag: str,
    path: str,
    kind: FileKind | None,
    requests: list[Request],
    *,
    force: bool,
    makes_folder: bool,
) -> ResultFile:
    """Return the `ResultFile` for a local `path`, after checking that the jobs of `requests` read
    it neither now nor in a later run."""
    names = [without_file_scheme(name) for request in requests for name in request.inputs]
    is_there = os.path.exists(path)
    named = [one for one in names if is_there and os.path.exists(one) and not os.path.isdir(one)]
    is_file = os.path.isfile(path) if is_there else os.path.basename(path)
    if is_file and not any(any(paths_to(path, name)) for name in named):
        places = {os.path.abspath(path), os.path.realpath(path)}
        if is_there:
            places.update(os.path.abspath(one) for name in names for one in paths_to(path, name))
        _check_outside_inputs(flag, path, places, requests, is_there=is_there)
    stores = _store_files([*names, requests[0].out or ""])  # a count may have no --out
    inputs = (*named, *_option_paths(requests[0]), *stores)
    file = ResultFile(flag, path, kind, inputs=inputs, force=force, makes_folder=makes_folder)
    if file.is_foreign:  # only such a file is worth importing the job for
        file.check_inputs(name for request in requests for name in _job_files(request))
    return file


def check_old_outputs(request: Request) -> None:
    """Raise UsageError if an output that `--force` would replace is the job's standard input, or a
    file that one of its options names."""
    out = without_file_scheme(request.out)
    inputs = list(filter(os.path.isfile, _option_paths(request)))
    for name in listed_outputs(read_manifest(out)) if os.path.isdir(out) else ():
        ResultFile("--out", os.path.join(out, name), inputs=inputs, force=True)


def _option_paths(request: Request) -> Iterator[str]:
    """Yield the files that the job's options name, also as a word of a command, and the folders
    that those of a user's job name."""
    for name, text in request.options:
        if name not in SELECTION_OPTIONS:
            yield from filter(os.path.isfile, {*text.split("\n"), *text.split()})
            if request.app not in BUILT_IN and os.path.isdir(text):
                yield text


def _store_files(names: list[str]) -> Iterator[str]:
    """Yield the files and folders of the stores among a job's INPUTs and output."""
    for url in map(parse_store_url, filter(is_store_url, names)):
        from engine.kv.store_files import store_files

        yield from store_files(url.cluster, url.keys)


def _job_files(request: Request) -> Iterator[str]:
    """Import a user's job, and yield its shipped files and the files of all imported modules."""
    if request.app in BUILT_IN:
        return
    from engine.mapreduce.job import Pipeline, shipped_paths
    from engine.mapreduce.loading.job_loader import find_job_class
    from engine.mapreduce.loading.step_classes import step_classes

    cls = request.job or find_job_class(request.app)
    for step in (cls, *(step_classes(cls, request.app) if issubclass(cls, Pipeline) else ())):
        yield from shipped_paths(step).values()
    yield from module_files()


def check_table_url(url: str, requests: list[Request], *, force: bool) -> None:
    """Apply the rule of `ResultFile` to the URL of a count's table."""
    from engine.mapreduce.counting.remote_work import RemoteResult, check_url, identity_of_result

    check_url("--out", url)
    name = public_name(url)
    is_folder = name.endswith("/") or "/" not in name.partition("://")[2]
    if is_folder or (kind := RemoteResult(url).kind()) == "directory":
        raise UsageError(f"--out {name} is a folder; name a file in it.")
    _check_outside_inputs("--out", name, {identity_of_result(url)}, requests, is_there=bool(kind))
    if kind and not force:
        raise existing_file(name)


def shown_path(path: str) -> str:
    """Return the absolute path of a result, or its URL without credentials."""
    return public_name(path) if is_url(path) else os.path.abspath(path)


def _check_outside_inputs(
    flag: str, path: str, places: set[str], requests: list[Request], *, is_there: bool
) -> None:
    for request in requests:
        selected = [place for place in places if _is_selected(place, request)]
        for name in map(without_file_scheme, request.inputs):
            if name and name != "-" and any(_would_read(name, place) for place in selected):
                if is_there:
                    raise replaced_input(flag, path, public_name(name))
                raise UsageError(
                    f"{flag} {path} is among the inputs {public_name(name)}, so a later run "
                    "would read it; name a file outside them, or leave it out with --exclude."
                )


def _is_selected(path: str, request: Request) -> bool:
    if not (selection := selection_of(request.options)).has_patterns:
        return True
    from engine.mapreduce.inputs.path_filter import PathFilter, roots_of

    return PathFilter(selection._replace(roots=tuple(roots_of(request.inputs)))).selects(path)


def _would_read(name: str, path: str) -> bool:
    """Return whether an INPUT, which may be a pattern, would lead to the file at this path."""
    parts = path.split("/")
    if is_url(path):
        from engine.mapreduce.inputs.remote.url_names import canonical_url

        return _matches(canonical_url(public_name(name)).rstrip("/").split("/"), parts)
    if not os.path.lexists(name):
        return _matches(os.path.abspath(name).split("/"), parts)
    for root in (os.path.abspath(name), os.path.realpath(name)):
        above = root.rstrip("/").split("/")
        if parts[: len(above)] == above and not any(map(is_hidden, parts[len(above) :])):
            return True
    return False


def _matches(pattern: list[str], parts: list[str]) -> bool:
    from fnmatch import fnmatchcase

    if not pattern or not parts:
        return not pattern and not any(map(is_hidden, parts))
    first, part = pattern[0], parts[0]
    if first == "**":
        return _matches(pattern[1:], parts) or (
            not is_hidden(part) and _matches(pattern, parts[1:])
        )
    may_match = is_hidden(first) or not is_hidden(part)  # as in a shell, * skips hidden names
    is_same = first == part or (may_match and fnmatchcase(part, first))
    return is_same and _matches(pattern[1:], parts[1:])
