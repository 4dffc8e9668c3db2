"""Checks the path of a count's result. It must not lie among the inputs, or a later count would
read it."""

from __future__ import annotations

import os

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import is_hidden, is_url, public_name, selection_of
from engine.mapreduce.request import Request


def check_result_path(flag: str, path: str, requests: list[Request]) -> None:
    """Raise UsageError unless `path`, given with `flag`, can be a regular local file that the
    inputs of `requests` would not include."""
    is_other = os.path.exists(path) and not os.path.isfile(path)
    if is_other or is_url(path) or not os.path.basename(path):
        raise UsageError(f"{flag} {public_name(path)}: give the name of a local, regular file.")
    _check_outside_inputs(flag, path, {os.path.abspath(path), os.path.realpath(path)}, requests)


def check_table_path(path: str, requests: list[Request]) -> bool:
    """Check `--out`, which may also be a URL, and return whether the file exists."""
    if not is_url(path):
        check_result_path("--out", path, requests)
        return os.path.exists(path)
    from engine.mapreduce.counting.remote_work import RemoteResult, check_url, identity_of_result

    check_url("--out", path)
    name = public_name(path)
    _check_outside_inputs("--out", name, {identity_of_result(path)}, requests)
    is_folder = name.endswith("/") or "/" not in name.partition("://")[2]
    if is_folder or (kind := RemoteResult(path).kind()) == "directory":
        raise UsageError(f"--out {name} is a folder; name a file in it.")
    return bool(kind)


def shown_path(path: str) -> str:
    """Return the absolute path of a result, or its URL without credentials."""
    return public_name(path) if is_url(path) else os.path.abspath(path)


def _check_outside_inputs(flag: str, path: str, places: set[str], requests: list[Request]) -> None:
    for request in requests:
        selected = [place for place in places if _is_selected(place, request)]
        for name in request.inputs:
            if name and name != "-" and any(_would_read(name, place) for place in selected):
                raise UsageError(
                    f"{flag} {path} is among the inputs {public_name(name)}, so a later count "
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
