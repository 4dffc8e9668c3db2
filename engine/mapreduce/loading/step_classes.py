"""Derives a subclass for each step of a pipeline. The subclass has the record type, options and
output settings that the step needs at its position in the pipeline."""

from __future__ import annotations

from engine.errors import UsageError
from engine.mapreduce.apps.text_job import check_option_names
from engine.mapreduce.job import (
    KEYWORD_SETTINGS,
    Job,
    Loop,
    Pipeline,
    class_settings,
    has_method,
    hooks_of,
    is_join,
)
from engine.record import Record
from engine.static_typing import Any, Sequence

STEP_MARK = "#"
"""Separates the name of a pipeline from the number of one of its steps."""
INPUT_ATTRIBUTES = ("records", "record_bytes", *KEYWORD_SETTINGS)
"""The attributes that describe a pipeline's input. They are copied to each step that reads this
input."""
_OUTPUT_ATTRIBUTES = ("output_format", "output_columns", "parquet_structs", "total_order")
"""Attributes of a pipeline that its last step inherits."""


class Place(Record):
    """The position of a step in its pipeline. It is stored in the attribute `_engine_place` of the
    step's class."""

    written: tuple[type[Job], ...]
    """The classes of all steps as the user has listed them, with each loop replaced by the steps
    inside it."""
    loop: type[Loop] | None = None
    """The loop that contains the step, or None. If a pipeline lists one loop twice, each occurrence
    is represented by a subclass of its own."""
    loop_steps: range = range(0)
    """The indexes, among all steps of the pipeline, of the steps in the loop that contains this
    step."""
    reads_input: bool = False
    """True if the step reads the pipeline's input, and not the pairs of another step."""
    further: Any = None
    """The `left_input` that the user has declared for this step, if the step is a join whose left
    side is an earlier step or an additional input of the pipeline. Otherwise None."""


def place_of(job: Job | type[Job]) -> Place | None:
    """Return the position of a step in its pipeline, or None if the job is not a step."""
    return getattr(job, "_engine_place", None)


def step_classes(pipeline: type[Job], app: str) -> list[type[Job]]:
    """Return one subclass for each step of a pipeline, in order. If the pipeline ends with a loop,
    an extra step is appended, which copies the loop's result to the output."""
    assert issubclass(pipeline, Pipeline), pipeline
    parts = [pipeline] if issubclass(pipeline, Loop) else _steps_of(pipeline, app)
    inner = [_steps_of(part, app) if issubclass(part, Loop) else [part] for part in parts]
    written = tuple(step for steps in inner for step in steps)
    found: list[type[Job]] = []
    place = Place(written, reads_input=True)
    for part, steps in zip(parts, inner, strict=True):
        place = place._replace(loop=None, loop_steps=range(0))
        if issubclass(part, Loop):
            attributes = {"options": _options(pipeline, part), "_engine_place": Place(written)}
            loop = type(part.__name__, (part,), attributes | {"__module__": part.__module__})
            place = place._replace(loop=loop, loop_steps=range(len(found), len(found) + len(steps)))
        for step in steps:
            is_last = len(found) + 1 == len(written) and not place.loop
            attributes = _declared(pipeline, _OUTPUT_ATTRIBUTES) if is_last else {}
            attributes["options"] = _options(pipeline, step, part)
            found.append(_make_step(pipeline, step, len(found), place, attributes))
            if place.reads_input and step.side_result is not True:
                _check_first_round(app, found[place.loop_steps.start :] if place.loop else [])
                place = place._replace(reads_input=False)
    for step in found:  # before the first one runs
        check_option_names(step, {})
    if place.loop:
        found.append(_make_copy(pipeline, written))
    return found


def _steps_of(pipeline: type[Pipeline], app: str) -> list[type[Job]]:
    steps = pipeline.steps if isinstance(pipeline.steps, list | tuple) else ()
    valid = [step for step in steps if isinstance(step, type) and issubclass(step, Job)]
    nested = [step for step in valid if issubclass(step, Pipeline)]
    may_nest = not issubclass(pipeline, Loop) and all(issubclass(one, Loop) for one in nested)
    if not steps or len(valid) < len(steps) or (nested and not may_nest):
        raise UsageError(
            f"{app}: steps must be a list of Job classes, such as [First, Second], "
            f"not {pipeline.steps!r:.80}."
        )
    if hooks := hooks_of(pipeline):
        raise UsageError(
            f"{app}: {pipeline.__name__} has the hook {hooks[0]}, but only its steps run in "
            "workers; move it to a step."
        )
    from engine.mapreduce.loading.name_checks import check_names

    for step in valid:  # before the first one runs
        check_names(step, f"{app}, class {step.__name__}")
    return valid


def _make_step(
    pipeline: type[Job], step: Any, index: int, place: Place, attributes: dict[str, Any]
) -> type[Job]:
    attributes["__module__"] = pipeline.__module__
    attributes["__qualname__"] = f"{pipeline.__qualname__}{STEP_MARK}{index + 1}"
    if place.reads_input:
        attributes |= _declared(pipeline, INPUT_ATTRIBUTES)
        attributes["_engine_settings"] = class_settings(pipeline)
    if is_join(step) and (not place.reads_input or isinstance(step.left_input, type)):
        if isinstance(step.left_input, type) and step.left_input not in place.written[:index]:
            raise UsageError(
                f"{step.__name__}: left_input is {step.left_input.__name__}, which is no earlier "
                f"step of {pipeline.__name__}; name one of these, or an INPUT."
            )
        place = place._replace(further=step.left_input)
        # The pipeline passes the left side as the step's first INPUT. An unset `left_input` stays
        # unset, so that the join reports it.
        if step.left_input:
            attributes["left_input"] = 1
    elif not place.reads_input:
        attributes |= {"records": "pairs", "native": ""}
    return type(step.__name__, (step,), attributes | {"_engine_place": place})


def _make_copy(pipeline: type[Pipeline], written: tuple[type[Job], ...]) -> type[Job]:
    """Return the class of an extra step for a pipeline that ends with a loop. The step copies the
    pairs of the loop's last round to the pipeline's output. It formats them as the last of the
    user's steps (`written`) does."""
    last = written[-1]
    attributes = _declared(pipeline, _OUTPUT_ATTRIBUTES) | {"options": _options(pipeline, last)}
    if attributes.get("total_order"):
        raise UsageError(f"{pipeline.__name__} ends with a loop; set total_order in its last step.")
    same = ("map", "map_batch", "combine", "partition", "secondary_sort", "total_order", "native")
    attributes |= {name: getattr(Job, name) for name in same}
    needed = ("setup", "teardown") if has_method(last, "line") else ()
    attributes |= {name: None for name in hooks_of(last) if name not in needed}

    def initialize(job: Any, **settings: Any) -> None:
        last.__init__(job, **settings)
        job.reduce = None

    attributes |= {"__init__": initialize, "reduce": None, "records": "pairs"}
    attributes["__module__"] = pipeline.__module__
    attributes["__qualname__"] = f"{pipeline.__qualname__}{STEP_MARK}{len(written) + 1}"
    return type(last.__name__, (last,), attributes | {"_engine_place": Place(written)})


def _check_first_round(app: str, steps: Sequence[type[Job]]) -> None:
    """Raise UsageError if a step in a loop expects the records of the pipeline's input. It would
    get them only in the first round, and pairs in all later rounds."""
    if wrong := [step for step in steps if step.records != "pairs"]:
        raise UsageError(
            f"{app}: {wrong[0].__name__} is in a loop, so it reads pairs, and not the input; "
            "put a step before the loop that makes pairs of the records."
        )


def _options(pipeline: type[Pipeline], step: type[Job], part: type[Job] = Job) -> dict[str, Any]:
    of_loop = part.own_options if issubclass(part, Loop) else {}
    return {**pipeline.options, **step.options, **of_loop, **pipeline.own_options}


def _declared(cls: type[Job], names: tuple[str, ...]) -> dict[str, Any]:
    """Return the attributes of `cls` that are in `names` and differ from the defaults of `Job`."""
    return {name: getattr(cls, name) for name in names if getattr(cls, name) != getattr(Job, name)}
