"""Digest of the code, values and options that one step of a pipeline uses.

A file with steps counts only as far as this step uses it, wherever that stands in the file, so that
the correction of one step leaves the others as they are. The user's other modules count as a whole.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.mapreduce.job import Job, Pipeline, shipped_paths
from engine.mapreduce.loading.capture import must_rebuild
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.introspection import is_user_module
from engine.mapreduce.loading.job_sources import is_built_in, shipped_checksum
from engine.mapreduce.loading.module_files import module_sources
from engine.mapreduce.loading.process_settings import program_arguments
from engine.mapreduce.loading.reimport import Script
from engine.mapreduce.loading.step_classes import place_of


def step_digest(pipeline: type[Pipeline], step: type[Job], given: Mapping[str, str]) -> str:
    """Return the digest of a class of `step_classes`; `given` has the options of the request."""
    place, written = place_of(step), step.__mro__[1]
    assert place is not None
    homes = {one.__module__ for one in (pipeline, *place.written)}
    homes = {name for name in homes if is_user_module(name) and not is_built_in(sys.modules[name])}
    found = Collector(
        pipeline.__module__, lambda name: name in homes or must_rebuild(name), for_digest=True
    )
    found.add_class(written, by_name=False)
    code = [chunk for _, chunks in found.assignments for chunk in chunks]
    options = _used_options(pipeline, step, given, code)
    if "argv" in found.names:
        options[" "] = program_arguments()
    of_others = ("options", "_engine_place", "_engine_earlier")
    inherited = {name: value for name, value in vars(step).items() if name not in of_others}
    statements = list(map(ast.dump, _statements(found)))
    files = module_sources(name for name in found.modules if not found.is_rebuilt(name))
    own = {getattr(sys.modules[name], "__file__", "") for name in homes}
    checksum = shipped_checksum([*sorted(files - own), *shipped_paths(step).values()])
    digest = sha256()
    rest = options, inherited, statements, checksum, found.values
    for chunk in (*code, *found.encoder.encode(rest)):
        digest.update(chunk)
    return digest.hexdigest()


def _used_options(
    pipeline: type[Pipeline], step: type[Job], given: Mapping[str, str], code: list[bytes]
) -> dict[str, Any]:
    """Return the options of a step, without those of other steps that its code does not name."""
    place, written = place_of(step), step.__mro__[1]
    assert place is not None
    declared = {*step.options} - {name for one in place.written for name in one.options}
    declared |= {*getattr(written, "options", ()), *pipeline.own_options}
    return {
        name: value
        for name, value in sorted({**step.options, **given}.items())
        if name in declared
        or name not in step.options  # such as --csv-quote
        or any(msgpack.packb(name) in chunk for chunk in code)
    }


def _statements(found: Collector) -> Iterator[ast.stmt]:
    """Yield the statements that configure libraries, or make objects that cannot be encoded."""
    for name in filter(found.is_rebuilt, found.modules):
        script = Script(sys.modules[name])
        if script.is_guarded:
            yield from script.effects
        yield from script.origins_of(found.described)
