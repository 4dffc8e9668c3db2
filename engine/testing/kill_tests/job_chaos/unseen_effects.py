"""Finds the servers and programs that a job uses, and whose effects the test cannot see.

A repeated task repeats its requests, and only the user knows whether they change anything.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from engine.testing.kill_tests.job_chaos.accesses import CONNECT, START, Access, server_name
from engine.testing.kill_tests.job_chaos.side_files import ALLOWED, LOG, matches


def unseen_accesses(journal: Sequence[Access], *, sees_programs: bool) -> list[Access]:
    """Return the connections of a run to servers outside it. Unless `sees_programs`, also return
    the starts of child programs."""
    connections = [one for one in journal if one.kind == CONNECT]
    served = {one.path for one in connections if one.is_native and not one.place}
    known = {one.path for one in connections if not one.is_native}
    # Python code may connect to a host by name, and the kernel then reports its address.
    named = {_port(name) for name in known if not name[0].isdigit()} - {""}
    found = [
        one
        for one in connections
        if one.place
        and one.path not in served
        and not (one.is_native and (one.path in known or _port(one.path) in named))
        and (not one.path.startswith("/") or one.before or not one.is_native)
    ]
    return found if sees_programs else found + [one for one in journal if one.kind == START]


def describe_unseen(accesses: Sequence[Access], allowed: Sequence[str]) -> list[dict[str, Any]]:
    """Return the report's entry for each server or program. `allowed` has the patterns of
    `--may-repeat`."""
    entries: dict[tuple[str, bool], dict[str, Any]] = {}
    for one in accesses:
        harmless = ALLOWED if _is_allowed(one.path, allowed) else None
        harmless = LOG if one.by_logging else harmless
        action = "connected to" if one.kind == CONNECT else "started"
        text = f"{one.place} {action} {one.path}{f' ({harmless})' if harmless else ''}"
        entry = {"place": one.place, "name": one.path, "harmless": harmless, "text": text}
        entries.setdefault((one.path, one.by_logging), entry)
    return [*entries.values()]


def _port(name: str) -> str:
    return "" if name.startswith(("/", "@")) else name.rpartition(":")[2]


def _is_allowed(name: str, patterns: Sequence[str]) -> bool:
    addresses = [server_name(tuple(one.rsplit(":", 1))) for one in patterns if ":" in one]
    is_named = any(fnmatchcase(name, one) for one in (*patterns, *addresses))
    return is_named or (os.path.isabs(name) and matches(name, patterns))
