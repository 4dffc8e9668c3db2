"""Notes that tasks make about their output rows, and that are evaluated for the whole job.

One pair does not always show how it should fill `output_columns`. If a dict has no field for the
first column, that cell may be empty, or may be meant for the key. So each task notes what its rows
have shown and what it has assumed. If an assumption contradicts another row, the coordinator saves
what was shown, and all reduce tasks run once more with that knowledge. So the result does not
depend on the partitions. Other notes only lead to warnings.

A note is a hidden counter of the job. So it is journaled, and is undone if its key is skipped.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from itertools import permutations

from engine.mapreduce.job import Job, job_counters
from engine.mapreduce.scheduling.job_state import NOTE_PREFIX
from engine.storage.files import write_atomically

# Shown by a row:
NAMED = f"{NOTE_PREFIX}named "
"""Marker that a task records if it has written a dict's or dataclass's fields to the output columns
with their names. The number of columns before the first such field is appended to it."""
KEYED = f"{NOTE_PREFIX}keyed"
"""Marker that a task records if, with two output columns, it has written a pair's key to the first
and its whole tuple value to the second."""
# Assumed for a row:
KEY_WIDTH = f"{NOTE_PREFIX}key width "
"""Marker that a task records if it has written a key to the output columns before a value's named
fields. The number of columns that the key took is appended to it."""
KEYLESS = f"{NOTE_PREFIX}keyless"
"""Marker that a task records if, with two output columns, it has left out a key of None and written
the two items of the tuple value to the columns."""
WHOLE = f"{NOTE_PREFIX}whole"
"""Marker that a task records if it has written a dict, dataclass or named tuple as one cell, and
not spread it over the output columns."""
WHOLE_WITH_FIELD = f"{NOTE_PREFIX}whole with the field "
"""Marker that a task records if it has written a dict or similar value as one cell, although the
value has a field with the name of that column. That name is appended to it."""
# For a warning:
FORMULA = f"{NOTE_PREFIX}formula "
"""Marker that makes the job warn that a CSV cell looks like a spreadsheet formula. The name of the
column is appended to it."""
TIME_COLUMN = f"{NOTE_PREFIX}time "
"""Marker that makes the job warn that a Parquet column has the type `time`, which Spark refuses by
default. The name of the column is appended to it."""
NANOSECONDS = f"{NOTE_PREFIX}nanoseconds "
"""Marker that makes the job warn that a column from `map_batch` has lost its nanoseconds. The
column's type and the job's name are appended to it."""
CUT_COLUMN = f"{NOTE_PREFIX}cut "
"""Marker that makes the job warn that times were cut to microseconds when they were written to
Parquet. The name of the column is appended to it."""
KEY_TYPES = f"{NOTE_PREFIX}key types "
"""Marker with which a task records the types of the keys that `map_batch` has yielded, so that the
job can warn if they differ between batches.

`LINE.ITEM:TYPE,TYPE` is appended to it: the line of the `yield`, the position in a tuple key, and
the types.
"""
TWO_TUPLES = f"{NOTE_PREFIX}two tuples"
"""Marker that makes the job warn that `map_batch` has yielded two equally long tuples of constants.
They count as one key and one value, but were probably meant as columns."""
LOST_TYPE = f"{NOTE_PREFIX}lost type "
"""Marker that makes the job warn that a column will reach the next step of the pipeline with
another type. The column's name, the job's name and the type are appended to it."""

LAYOUT_FILE = "layout"
_SHOWN = "_engine_layout"


def notes_of(job: Job | type[Job]) -> dict[str, int]:
    """Return the dict in which a task records markers about its output rows, such as `FORMULA`, as
    `notes[marker] = 1`.

    It is the dict of the job's counters. If `job` is a class and not an instance, it is a new dict,
    so the markers are discarded.
    """
    return {} if isinstance(job, type) else job_counters(job)


def shown_layout(job: Job | type[Job]) -> Collection[str]:
    """Return the markers, such as `KEYED`, that say which parts of a pair go into which of the
    job's `output_columns`.

    There are none unless the reduce tasks are being repeated after a wrong guess, and `load_layout`
    has read what the first runs found out.
    """
    shown: Collection[str] = vars(job).get(_SHOWN, ())
    return shown


def key_width_max(notes: Collection[str]) -> int | None:
    """Return how many leading output columns a key may fill: those before the first column that any
    row has filled with a named field of its value.

    `notes` are the markers that tasks have recorded about their rows. Return None if no row had
    named fields.
    """
    return min(map(int, _details(notes, NAMED)), default=None)


def load_layout(job: Job, parts_path: str) -> None:
    """Tell the job which parts of a pair go into which of its `output_columns`, if `revise_layout`
    has saved that in the folder `parts_path` after a wrong guess. Otherwise the job has to guess.
    """
    try:
        with open(os.path.join(parts_path, LAYOUT_FILE)) as file:
            vars(job)[_SHOWN] = file.read().split("\n")
    except FileNotFoundError:
        vars(job).pop(_SHOWN, None)


def revise_layout(notes: Collection[str], parts_path: str) -> bool:
    """Return whether all reduce tasks must run again, because some have guessed wrongly which parts
    of a pair go into which of the job's `output_columns`.

    `notes` are the markers that the tasks have recorded about their rows. If a guess was wrong,
    save the right answer for the tasks in the folder `parts_path`.
    """
    width, has_field = key_width_max(notes), any(_details(notes, WHOLE_WITH_FIELD))
    if width is None and has_field and WHOLE not in notes:
        width = 1  # every value has the field of the column, and unknown ones
    is_wrong = width is not None and (
        has_field or WHOLE in notes or any(int(n) > width for n in _details(notes, KEY_WIDTH))
    )
    if not is_wrong and not (KEYED in notes and KEYLESS in notes):
        return False
    shown = [KEYED] if KEYED in notes else []
    if width is not None:
        shown.append(f"{NAMED}{width}")
    write_atomically(os.path.join(parts_path, LAYOUT_FILE), "\n".join(shown).encode())
    return True


def output_warnings(notes: Collection[str]) -> Iterator[str]:
    """Yield a finished job's warnings about its output, at most one of each kind. `notes` are the
    markers, such as `FORMULA`, that its tasks have recorded."""
    if name := min(_details(notes, WHOLE_WITH_FIELD), default=""):
        yield (
            f"the column {name!r} holds whole dicts, although some have a field of that name; if "
            "that is intended, declare its type as dict, and otherwise yield only the fields that "
            "output_columns names."
        )
    if names := sorted(_details(notes, FORMULA)):
        yield (
            f"the column {names[0]!r:.80} of the CSV output has text that a spreadsheet would take "
            "for a formula; to open the files in one, write them with --spreadsheet."
        )
    if name := min(_details(notes, TIME_COLUMN), default=""):
        yield (
            f"the column {name!r:.80} has times of day, a type that Spark refuses by default; "
            "declare it in output_columns as str for Spark, or as time to keep it."
        )
    if column := min(_details(notes, LOST_TYPE), default=""):
        yield (
            f"the column {column} reaches the next step without that type; give that step "
            'batch_columns = {"value": pyarrow.struct(…)}, or do both in one map_batch.'
        )
    if column := min(_details(notes, NANOSECONDS), default=""):
        yield (
            f"a column of {column} became values of Python, which have no nanoseconds; cast it in "
            "map_batch, to int64 to keep them or to microseconds to drop them."
        )
    if name := min(_details(notes, CUT_COLUMN), default=""):
        yield (
            f"the times in the column {name!r:.80} were cut to microseconds; to keep their "
            "nanoseconds, declare it in output_columns as str."
        )
    if changed := min(_changed_key_types(notes), default=None):
        example = ', in pandas with .astype("Int64")' if changed == ("int", "float") else ""
        yield (
            f"the keys of map_batch are {changed[0]} in some batches and {changed[1]} in others, "
            f"and keys of different types are different groups; convert them to one type{example}."
        )
    if TWO_TUPLES in notes:
        yield (
            "map_batch has yielded two tuples, which are one key and one value; write "
            "`yield list(keys), list(values)` for columns, or `yield [key], [value]` for one pair."
        )


def _changed_key_types(notes: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield two type names for each case in which the keys of `map_batch` had one type in some
    batches and another in others.

    The usual cause is that pandas turns a column of ints into floats if it has a null.
    """
    places: dict[str, list[set[str]]] = {}
    for place, _, names in (note.partition(":") for note in _details(notes, KEY_TYPES)):
        places.setdefault(place, []).append(set(names.split(",")))
    for one, other in (pair for batches in places.values() for pair in permutations(batches, 2)):
        if "int" in one - other and "float" in other:
            yield "int", "float"
        elif one - other and other - one and min(one - other) > min(other - one):
            yield min(one - other), min(other - one)


def _details(notes: Collection[str], kind: str) -> Iterator[str]:
    return (note.removeprefix(kind) for note in notes if note.startswith(kind))
