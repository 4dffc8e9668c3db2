"""`json_text` writes the same text as `json.dumps`."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.json_text import json_text

TEXTS = st.text(st.characters(exclude_categories=()), max_size=5)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | TEXTS,
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(TEXTS, inner),
    max_leaves=10,
)


@given(VALUES, st.sampled_from([0, 1]), st.booleans())
def test_text_is_that_of_the_standard_library(value, indent, ensure_ascii):
    expected = json.dumps(value, indent=indent or None, ensure_ascii=ensure_ascii)
    assert json_text(value, indent=indent, ensure_ascii=ensure_ascii) == expected


@pytest.mark.parametrize("value", [b"bytes", {1: 2}, [{3}]])
def test_other_types_are_refused(value):
    with pytest.raises(TypeError):
        json_text(value)
