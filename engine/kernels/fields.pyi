"""Extracts the text of one field from JSON lines, CSV rows or an Arrow string array
(`ext/inputs/fields.pyx`).

Most functions return a *field text*, the tuple `(text, ends, missing, empty)`:

* `text` has the field's value in each record, in UTF-8, each followed by `separator`, which has one
  or two bytes. Malformed UTF-8 is copied unchanged. A blank line joins several values of a record.
* `ends` has, for each record, the offset in `text` at which it ends. A record without the field
  takes no bytes.
* `missing` is the number of records without the field, and `empty` that of empty values.

With `as_label`, ", " joins several values.

For JSON and CSV, the values equal those that Python's `json` or `csv` module finds after decoding
with `errors="replace"`. A result of None means that a record is malformed or unusual, so that the
caller must parse the block with that module. The functions release the GIL.
"""

from collections.abc import Iterable, Sequence

from _typeshed import ReadableBuffer

type _FieldText = tuple[bytes, Sequence[int], int, int]

def json_field(
    data: ReadableBuffer,
    path: tuple[str, ...],
    separator: bytes,
    as_label: bool = False,
    refuses_objects: bool = False,
) -> _FieldText | None:
    """Extract the strings, numbers and booleans at the nested keys `path` from each of some
    complete JSON lines. Numbers stay as they are written; null and NaN are no values.

    In an array, a key of digits selects one item. Any other key, and the end of the path, apply to
    each item. Byte-order marks at the beginning of a line are ignored, and a line of only spaces,
    tabs and CRs is not a record. If an object repeats a key, the last value wins. A lone surrogate
    becomes U+FFFD.

    Returns None if `json.loads` would refuse a line, or a line has more than 200 levels of nesting
    or an integer of more than 640 digits, or a lone surrogate from U+DC80 to U+DCFF. It also
    returns None if a key in `path` has U+FFFD, a surrogate or more than 18 digits, and with
    `refuses_objects` if `path` ends at an object that is not empty.
    """

def json_lines(data: ReadableBuffer, in_array: bool, is_last: bool) -> tuple[bytes, int, bool]:
    """Convert the complete records at the start of some JSON to one line each.

    The records are the items of top-level arrays, and any other top-level values. They are not
    validated. `in_array` says whether `data` begins inside a top-level array. Returns (the lines,
    number of bytes consumed, `in_array` for the next call).

    Each consumed byte gives one output byte, so that offsets can be mapped back: LF becomes CR, and
    CR and the punctuation between records become spaces. An LF is then added after each record.
    """

def json_cut(data: bytes) -> tuple[int, bytes, bytes] | None:
    """Find how to cut an incomplete JSON array or object in two at its last comma. Returns None if
    it has no comma.

    The result is (offset of the comma, closing brackets that complete the part before it, opening
    brackets and keys that complete the part after it).
    """

def join_fields(
    parts: Iterable[tuple[_FieldText, ReadableBuffer | None]],
    records: int,
    separator: bytes,
    as_label: bool = False,
) -> _FieldText:
    """Merge several fields that were extracted from the same `records` records into one, in which
    each record has all its values joined.

    Each item of `parts` is a pair. Its first half is the result of a function such as `json_field`,
    called with the same `separator`. Its second half has the record number of each value, as
    ascending 64-bit integers, or is None if there is one value for each record.
    """

def field_strings(result: _FieldText, separator: bytes) -> list[str | None]:
    """Convert the `result` of a function such as `json_field` to a list with one string for each
    record, or None where the field is missing. Malformed bytes become U+FFFD."""

def csv_field(
    data: ReadableBuffer,
    column: int,
    width: int,
    delimiter: bytes,
    separator: bytes,
    header_field: bytes,
    refuses_merged: bool = False,
) -> _FieldText | None:
    """Extract column number `column`, counted from 0, from complete CSV rows that have `width`
    fields each.

    Empty lines and rows of only empty fields are not records. Spaces after a delimiter are part of
    the field. A field is never missing: an empty one is an empty text.

    Returns None, so that Python must parse the rows, in these cases:

    * A row has another width, wrong quotes, or a CR outside of quotes that no LF follows.
    * `delimiter` is not one ASCII character, or is a quote, CR or LF.
    * `width` is above 1, and a row may be a repeated header: its field equals `header_field`, apart
      from leading byte-order marks, or `header_field` is malformed or contains U+FFFD.
    * `refuses_merged` is set, and a quoted field looks like rows that a stray quote has merged: it
      has several lines, each of which is empty or has as many delimiters as a row.
    """

def arrow_field(
    offsets: ReadableBuffer,
    wide: bool,
    data: ReadableBuffer | None,
    validity: ReadableBuffer | None,
    offset: int,
    length: int,
    separator: bytes,
) -> _FieldText:
    """Return `length` values from row `offset` on, given the buffers of an Arrow string array.

    Offsets have 64 bits if `wide` is true, otherwise 32. A null is missing.
    Raises ValueError if the slice or its offsets do not fit the buffers.
    """

def csv_rows(data: bytes, names: tuple[str, ...], delimiter: bytes) -> list[dict[str, str]]:
    """Parse CSV rows into dicts with the keys `names`. Call this only for rows that `csv_field` has
    accepted, by returning something other than None."""

def arrow_strings(offsets: object, wide: bool, data: object, offset: int, length: int) -> list[str]:
    """Return `length` strings from row `offset` on, given the buffers of an Arrow string array that
    has no nulls. Raises ValueError if the buffers are invalid."""
