"""`FieldReader`: the base class of the readers whose records have fields, for `--field`."""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

from engine.kernels.fields import field_strings, join_fields
from engine.mapreduce.inputs.blocks import Block, OnUnreadable, RecordReader
from engine.mapreduce.inputs.partition_paths import partitions_of

Extracted = tuple[bytes, Sequence[int], int, int]
"""The values of one field in all records of a block: (their joined text, the end offset of each
record's value, number of records without the field, number of empty values). See
`engine.kernels.fields`."""
BLANK_LINE = b"\n\n"
TEXT_TYPE = "text"
"""The type name that `field_types` gives to a field with text."""


class FieldReader(RecordReader):
    """Base class of the readers of CSV, JSON and Parquet, whose records have named fields.

    A field is extracted by a compiled kernel, or from the parsed records if the kernel cannot
    handle a block. Numbers, booleans and dates are converted to text. A blank line joins several
    values of one record, or a comma with `as_label`, which is for the field of `--by`.
    """

    record_kind = ""
    """What the job's summary calls one record of this format, such as "CSV row"."""

    @property
    def wanted(self) -> list[str]:
        """Return the names of the fields of `--field` and `--by`."""
        return [
            name for name in (*field_names(self.reading.field), self.reading.group_field) if name
        ]

    def extract(
        self, block: Block, name: str, separator: bytes, as_label: bool
    ) -> Extracted | None:
        """Extract the field `name` from all records of a block with a compiled kernel. Returns None
        if the kernel cannot handle the block, so that `parse_fields` must be used."""
        raise NotImplementedError

    def parse_fields(
        self, block: Block, names: Sequence[str], on_unreadable: OnUnreadable, as_label: bool
    ) -> list[list[str | None]]:
        """Parse a block in Python, and return one list for each field in `names`. The list has the
        field's value in each record, or None where it is missing."""
        raise NotImplementedError

    def field_types(self, block: Block, position: int) -> dict[str, str]:
        """Return the name and type of each field of the record at `position`, for error
        messages."""
        raise NotImplementedError

    def read_fields(
        self,
        block: Block,
        names: Sequence[str],
        separator: bytes,
        on_unreadable: OnUnreadable,
        as_label: bool = False,
    ) -> list[Extracted]:
        """Extract the fields `names` from all records of a block.

        A record that lacks a field gets the value of a partition folder of that name, such as
        `day=1`, if its path has one. An unreadable record has no values.
        """
        columns: list[Any] = [self.extract(block, name, separator, as_label) for name in names]
        unreadable: dict[int, str] = {}
        if None in columns:
            parsed = self.parse_fields(block, names, unreadable.__setitem__, as_label)
            columns = [pack(map(_encode, values), separator) for values in parsed]
        partitions = partitions_of(block.document.path)
        for number, name in enumerate(names):
            if columns[number][2] and (default := partitions.get(name)) is not None:
                values = field_strings(columns[number], separator)
                values = [
                    default if value is None and index not in unreadable else value
                    for index, value in enumerate(values)
                ]
                columns[number] = pack(map(_encode, values), separator)
        for index, reason in unreadable.items():
            on_unreadable(index, reason)
        return columns

    def field_values(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the text of `--field` in each record of a block, with None for a record that lacks
        the field."""
        columns = self.read_fields(
            block, field_names(self.reading.field), BLANK_LINE, on_unreadable
        )
        return field_strings(join_columns(columns, BLANK_LINE), BLANK_LINE)


def field_names(option: str) -> list[str]:
    """Return the distinct names in the job option `field`, which has one line for each
    `--field`."""
    return list(dict.fromkeys(option.split("\n")))


def field_path(name: str) -> tuple[str, ...]:
    """Split the name of a nested field into its keys. `a.b` and `a[].b` give ("a", "b"), and
    `a.0.b` and `a[0].b` give ("a", "0", "b"). "." names the whole record, and gives ()."""
    name = re.sub(r"\[([0-9]+)\]", r".\1", name.replace("[]", "")).removeprefix(".")
    return tuple(name.split(".")) if name else ()


def is_index(key: str) -> bool:
    """Return whether one key of a field's path consists of digits, and so can be an index into a
    list."""
    return key.isascii() and key.isdigit()


def join_columns(columns: list[Extracted], separator: bytes) -> Extracted:
    """Merge several extracted fields into one. Each record's values are joined, with a blank line
    between them."""
    if len(columns) == 1:
        return columns[0]
    return join_fields([(column, None) for column in columns], len(columns[0][1]), separator)


def pack(values: Iterable[bytes | None], separator: bytes) -> Extracted:
    """Pack one value for each record, or None where it is missing, into the form `Extracted` that
    the kernels return."""
    pieces = [b"" if value is None else value + separator for value in values]
    ends = memoryview(array("Q", accumulate(map(len, pieces))))
    return b"".join(pieces), ends, pieces.count(b""), pieces.count(separator)


def _encode(text: str | None) -> bytes | None:
    """Return a text as UTF-8, with U+FFFD for the lone surrogates that JSON can have."""
    if text is None:
        return None
    if not text.isascii():
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text.encode()
