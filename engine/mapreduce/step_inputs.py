"""Divides the INPUT arguments of a pipeline between its first steps and later steps that are joins,
which read files as their left side."""

from __future__ import annotations

from collections.abc import Sequence

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import is_url
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.join_sides import find_sides
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.job import Job, path_to_text
from engine.mapreduce.loading.step_classes import place_of
from engine.mapreduce.request import Request

Names = tuple[str, ...]


def divide_inputs(
    request: Request, inputs: InputList, steps: Sequence[type[Job]]
) -> tuple[Request, dict[int, Names]]:
    """Separate the inputs that later joins read as their left side from those that the pipeline
    begins with.

    Returns the request with only the latter, and a dict from the index of each join to its left
    inputs.
    """
    given = request.input_lists or tuple((name,) for name in request.inputs)
    places = [place for step in steps if (place := place_of(step))]
    wanted = {n: one.further for n, one in enumerate(places) if isinstance(one.further, str | int)}
    readers = [(n, one.loop) for n, one in enumerate(places) if one.reads_input]
    if not wanted:
        _check_streams(request, request.inputs, inputs, readers)
        return request, {}
    files = {
        name: list(find_inputs([name], request.selection, may_be_empty=True))
        for name in request.inputs
    }
    paths = {
        name: [one.source if is_url(one.source) else one.path for one in files[name]]
        for name in files
    }

    def select(names: Sequence[str], chosen: set[str]) -> Names:
        """Restrict INPUT arguments to the `chosen` files. An argument whose files are all chosen is
        kept; any other is replaced by its chosen files."""
        some = (
            (name, [path for path in paths[name] if path in chosen])
            for name in names
            if paths[name]
        )
        return tuple(
            one for name, found in some for one in ([name] if found == paths[name] else found)
        )

    rest, further = {path for some in paths.values() for path in some}, {}
    for index, left_input in wanted.items():
        sides = find_sides(steps[index].__name__, left_input, given, inputs, lambda entry: [])
        left = {
            path
            for name in files
            for entry, path in zip(files[name], paths[name], strict=True)
            if any(sides.matches(path_to_text(entry.path)))
        }
        further[index], rest = select(request.inputs, left), rest - left
    for index, names in further.items():
        joins = [
            (other, places[other].loop) for other in further if set(names) & set(further[other])
        ]
        _check_streams(request, names, inputs, joins if index == joins[0][0] else [])
    lists = tuple(select(names, rest) for names in given)
    if not (names := tuple(name for some in lists for name in some)):
        raise UsageError(f"{steps[0].__name__} has no input, since later joins take all; name one.")
    _check_streams(request, names, inputs, readers)
    return request._replace(inputs=names, input_lists=lists), further


def _check_streams(
    request: Request, names: Names, inputs: InputList, readers: Sequence[tuple[int, object]]
) -> None:
    """Refuse an input that can be read only once, if several steps or rounds would read it."""
    if inputs.has_streams and (len(readers) > 1 or any(loop for _, loop in readers)):
        for entry in find_inputs(names, request.selection):
            if entry.is_stream:
                raise UsageError(
                    f"{entry.path} can be read only once, but several steps or rounds read it; "
                    "save it in a file, or begin with a step that makes pairs of its records."
                )
