"""Notes that tasks make about their output rows, and that are evaluated for the whole job.

One pair does not always show how it should fill `output_columns`. If a dict has no field for the
first column, that cell may be empty, or may be meant for the key. So each task notes what its rows
have shown and what it has assumed. If an assumption contradicts another row, the coordinator saves
what was shown, and all reduce tasks run once more with that knowledge. So the result does not
depend on the partitions.

Likewise, one batch does not show that the keys of `map_batch` have another type in other batches.

A note is a hidden counter of the job. So it is journaled, and is undone if its key is skipped.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from itertools import combinations

from engine.errors import JobFailed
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
# For a refusal:
KEY_TYPES = f"{NOTE_PREFIX}key types "
"""Marker with which a task records the types of a column of keys that `map_batch` has yielded.

`JOB, line LINE:ITEM:TYPE,TYPE` is appended to it: the place of the `yield`, the position in a tuple
key, and the types in one batch.
"""

LAYOUT_FILE = "layout"
_SHOWN = "_engine_layout"


def notes_of(job: Job | type[Job]) -> dict[str, int]:
    """Return the dict in which a task records markers about its output rows, such as `KEYED`, as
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
    save the right answer for the tasks in the folder `parts_path`. Raises JobFailed if the notes
    show that the type of the keys has changed between batches.
    """
    _check_key_types(notes)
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


def _check_key_types(notes: Collection[str]) -> None:
    """Raise JobFailed if one column of keys had, for example, text in some batches and numbers in
    others. "7" and 7 would be two groups."""
    columns: dict[tuple[str, str], list[set[str]]] = {}
    for note in sorted(_details(notes, KEY_TYPES)):
        place, item, names = note.rsplit(":", 2)
        columns.setdefault((place, item), []).append(set(names.split(",")))
    for (place, _), batches in columns.items():
        for one, other in combinations(batches, 2):
            if one.isdisjoint(other):
                raise JobFailed(
                    f"{place}: the keys of map_batch have the type {min(one)} in some batches and "
                    f"{min(other)} in others, which would be different groups; cast them to one."
                )


def _details(notes: Collection[str], kind: str) -> Iterator[str]:
    return (note.removeprefix(kind) for note in notes if note.startswith(kind))
