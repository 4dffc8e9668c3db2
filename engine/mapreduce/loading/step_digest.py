"""Hashes the code, values and options that one step of a pipeline uses, to detect whether the step
has changed.

In a file that defines steps, only the code that this step uses is hashed, without its line numbers.
Editing one step therefore leaves the hashes of the other steps unchanged. The user's other modules
are hashed as whole files.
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

_ARGUMENTS_KEY = " "
"""The key under which the program's command-line arguments are hashed together with a step's
options. No real option can have this name."""
_OF_ALL_STEPS = ("options", "_engine_place", "_engine_earlier")
"""Attributes of a step's class that also describe other steps. They are not hashed, so that a
change to one step does not invalidate the others."""


def step_digest(pipeline: type[Pipeline], step: type[Job], given: Mapping[str, str]) -> str:
    """Return a hash of the code, values and options that one step of a pipeline uses.

    `step` is one of the classes that `step_classes` returns. `given` has the options with which the
    user has started the pipeline.
    """
    place = place_of(step)
    assert place is not None
    homes = {cls.__module__ for cls in (pipeline, *place.written)}
    homes = {name for name in homes if is_user_module(name) and not is_built_in(sys.modules[name])}
    collector = Collector(
        pipeline.__module__, lambda name: name in homes or must_rebuild(name), for_digest=True
    )
    collector.add_class(_written_class(step), by_name=False)
    code = [chunk for _, chunks in collector.assignments for chunk in chunks]
    options = _used_options(pipeline, step, given, code)
    if "argv" in collector.names:
        options[_ARGUMENTS_KEY] = program_arguments()
    inherited = {name: value for name, value in vars(step).items() if name not in _OF_ALL_STEPS}
    statements = list(map(ast.dump, _statements(collector)))
    files = module_sources(name for name in collector.modules if not collector.is_rebuilt(name))
    home_files = {getattr(sys.modules[name], "__file__", "") for name in homes}
    checksum = shipped_checksum([*sorted(files - home_files), *shipped_paths(step).values()])
    digest = sha256()
    rest = options, inherited, statements, checksum, collector.values
    for chunk in (*code, *collector.encoder.encode(rest)):
        digest.update(chunk)
    return digest.hexdigest()


def _written_class(step: type[Job]) -> type:
    """Return the class that the user wrote, from which `step_classes` has derived a step."""
    return step.__mro__[1]


def _used_options(
    pipeline: type[Pipeline], step: type[Job], given: Mapping[str, str], code: list[bytes]
) -> dict[str, Any]:
    """Return the options that can affect a step. An option that only other steps declare is left
    out, unless its name occurs in `code`, this step's encoded code."""
    place = place_of(step)
    assert place is not None
    declared = {*step.options} - {name for cls in place.written for name in cls.options}
    declared |= {*getattr(_written_class(step), "options", ()), *pipeline.own_options}
    return {
        name: value
        for name, value in sorted({**step.options, **given}.items())
        if name in declared
        or name not in step.options  # such as --csv-quote
        or any(msgpack.packb(name) in chunk for chunk in code)
    }


def _statements(collector: Collector) -> Iterator[ast.stmt]:
    """Yield the top-level statements of the user's scripts that must be hashed as source code:
    those that configure libraries, and those that create objects which cannot be encoded."""
    for name in filter(collector.is_rebuilt, collector.modules):
        script = Script(sys.modules[name])
        if script.is_guarded:
            yield from script.effects
        yield from script.origins_of(collector.described)
