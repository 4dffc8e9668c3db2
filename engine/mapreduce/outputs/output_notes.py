"""Notes of reduce tasks about their rows, which only the whole job can interpret.

One pair does not always show its layout: a dict without the field of the first column may lack it,
or leave that column to the key. So each task notes what its rows have shown and what it has assumed
for them. If an assumption contradicts another row, the committer saves what was shown, and all
reduce tasks run once more with it. The result does not depend on the partitions.

Notes are hidden counters of the job, so they are journaled, and taken back with a skipped key.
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
"""Fields went to the columns of their names. The number of columns before them follows."""
KEYED = f"{NOTE_PREFIX}keyed"
"""A key and a tuple were the two cells of a row."""
# Assumed for a row:
KEY_WIDTH = f"{NOTE_PREFIX}key width "
"""The key was written before named fields. The number of its columns follows."""
KEYLESS = f"{NOTE_PREFIX}keyless"
"""A key of None was left out, and its tuple filled both columns."""
WHOLE = f"{NOTE_PREFIX}whole"
"""A value with fields was written as one cell."""
WHOLE_WITH_FIELD = f"{NOTE_PREFIX}whole with the field "
"""Like `WHOLE`, but the value has a field with the name of that column, which follows."""
# For a warning:
FORMULA = f"{NOTE_PREFIX}formula "
"""A CSV cell looks like a formula. The name of its column follows."""
TIME_COLUMN = f"{NOTE_PREFIX}time "
"""A column of Parquet has got the type `time`. Its name follows."""
NANOSECONDS = f"{NOTE_PREFIX}nanoseconds "
"""A column of `map_batch` has lost its nanoseconds. Its type and its job follow."""
CUT_COLUMN = f"{NOTE_PREFIX}cut "
"""A column of Parquet has lost the nanoseconds of Python's values. Its name follows."""
KEY_TYPES = f"{NOTE_PREFIX}key types "
"""The types that an item of the keys had in one batch. `LINE.ITEM:TYPE,TYPE` follows."""
TWO_TUPLES = f"{NOTE_PREFIX}two tuples"
"""`map_batch` has yielded two tuples of constants that are equally long."""
LOST_TYPE = f"{NOTE_PREFIX}lost type "
"""A column has another type in the batches of the next step. Its name, job and type follow."""

LAYOUT_FILE = "layout"
_SHOWN = "_engine_layout"


def notes_of(job: Job | type[Job]) -> dict[str, int]:
    """Return the dict in which a note is set to 1."""
    return {} if isinstance(job, type) else job_counters(job)


def shown_layout(job: Job | type[Job]) -> Collection[str]:
    """Return the notes that `load_layout` has found for a job."""
    shown: Collection[str] = vars(job).get(_SHOWN, ())
    return shown


def key_width_max(notes: Collection[str]) -> int | None:
    """Return the number of columns that no field has claimed; None without named fields."""
    return min(map(int, _details(notes, NAMED)), default=None)


def load_layout(job: Job, parts_path: str) -> None:
    """Give a job what the rows of an earlier round of reduce tasks have shown, if there was one."""
    try:
        with open(os.path.join(parts_path, LAYOUT_FILE)) as file:
            vars(job)[_SHOWN] = file.read().split("\n")
    except FileNotFoundError:
        vars(job).pop(_SHOWN, None)


def revise_layout(notes: Collection[str], parts_path: str) -> bool:
    """Return whether the reduce tasks must run again; if so, save what their rows have shown."""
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
    """Yield the warnings for the notes of a finished job, at most one of each kind."""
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
    """Yield two types if one has replaced the other. pandas makes floats of ints beside a null."""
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
