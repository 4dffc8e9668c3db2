"""The text of JSON and CSV, compared with Python's `json` and `csv`."""

import csv
import io
import json
import re

from hypothesis import given
from hypothesis import strategies as st

from engine.kernels.data_text import csv_cells, json_comma, json_strings

STRINGS = st.text(st.characters(exclude_categories=["Cs"]))
VALUES = st.recursive(
    STRINGS | st.none() | st.booleans() | st.integers() | st.floats(),
    lambda inner: st.lists(inner) | st.dictionaries(STRINGS, inner),
    max_leaves=8,
)


def strings_of(value):
    if isinstance(value, list | dict):
        items = value.values() if isinstance(value, dict) else value
        return "".join(map(strings_of, items))
    return f"{value}\n\n" if isinstance(value, str) else ""


@given(VALUES, st.sampled_from([None, 1]), st.booleans())
def test_kernel_gives_the_strings_of_any_json(value, indent, escapes):
    text = json.dumps(value, indent=indent, ensure_ascii=escapes)
    assert json_strings(text.encode()) == (strings_of(value).encode(), -1)


@given(st.lists(st.lists(st.text('ab, "\n\r'), min_size=1)))
def test_kernel_gives_the_cells_of_any_csv(rows):
    csv.writer(text := io.StringIO()).writerows(
        [f"x{cell}x".replace("\n", "\nx") for cell in row] for row in rows
    )
    found = csv_cells(text.getvalue().encode(), ord(","), True).decode().replace('"', "")
    cells = [f"x{cell}x".replace("\n", "\nx").replace('"', "") for row in rows for cell in row]
    assert re.split("\n{2,}", found)[:-1] == cells


@given(VALUES, st.integers(1, 50))
def test_json_has_the_same_strings_if_it_is_cut_at_a_comma(value, least):
    data = json.dumps([value, value]).encode()
    cut = json_comma(data, least)
    assert cut >= least or least > len(data) // 2
    assert json_strings(data[:cut])[0] + json_strings(data[cut:])[0] == json_strings(data)[0]


@given(
    st.lists(st.sampled_from([*'"\\,:{}[] \n\r/*1ax', "\\u00", "\ufeff", "x" * 40])).map("".join)
)
def test_text_of_any_bytes_is_bounded_and_keeps_the_letters_of_csv(text):
    data = text.encode()
    assert len(json_strings(data)[0]) <= 2 * len(data) + 2
    cells = csv_cells(data, ord(","), True)
    assert len(cells) <= 2 * len(data) + 2
    assert re.findall(rb"\w", cells) == re.findall(rb"\w", data)
