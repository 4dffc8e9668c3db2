"""The field kernel against `json`, `csv` and a plain reading of Arrow's buffers."""

import json
import mmap
import random
from array import array
from codecs import BOM_UTF8
from itertools import product

import pytest
from fields_reference import (
    SEPARATORS,
    arrow_case,
    arrow_reference,
    as_reference,
    csv_case,
    csv_reference,
    json_case,
    json_reference,
    lines_case,
    lines_reference,
)
from support import ci_or_full

from engine.kernels.fields import (
    arrow_field,
    csv_field,
    field_strings,
    join_fields,
    json_cut,
    json_field,
    json_lines,
)

ROUNDS = ci_or_full(3000, 50_000)


def check_json(data, path=("a",), as_label=False, separator=b"\n"):
    expected, result = (
        json_reference(data, path, as_label),
        json_field(data, path, separator, as_label),
    )
    assert as_reference(result, separator) == expected, (data, path)
    assert result is None or field_strings(result, separator) == expected
    return expected


def check_csv(data, column, width, delimiter, header_field, separator=b"\n\n"):
    expected = csv_reference(data, column, width, delimiter, header_field)
    result = csv_field(data, column, width, delimiter, separator, header_field)
    assert as_reference(result, separator) == expected, (data, column, width, delimiter)
    return expected


def all_strings(parts, length_max):
    for length in range(length_max + 1):
        yield from map(b"".join, product(parts, repeat=length))


# --- JSON lines ----------------------------------------------------------------------------------


def test_json_result_has_text_ends_and_missing_records():
    data = b'{"a":{"b":"x\\ny"}}\n \r\n' + BOM_UTF8 + b'{"a":{"b":null}}\n[]\n{"a":{"b":"\xff"}}'
    text, ends, missing, empty = json_field(data, ("a", "b"), b"\n\n")
    assert (text, list(ends), missing, empty) == (b"x\ny\n\n\xff\n\n", [5, 5, 5, 8], 2, 0)


def test_json_random_blocks_equal_the_reference():
    rng = random.Random("json")
    results = [check_json(*json_case(rng), rng.choice(SEPARATORS)) for _ in range(ROUNDS)]
    assert results.count(None) > ROUNDS / 5
    assert sum(any(result or ()) for result in results) > ROUNDS / 10


def test_json_every_short_number_equals_the_reference():
    for number in all_strings([b"0", b"1", b"-", b"+", b".", b"e", b"E", b"Infinity", b"NaN"], 4):
        check_json(number)
        check_json(b"[%s]" % number)


def test_json_every_short_structure_equals_the_reference():
    for line in all_strings([b"{", b"}", b"[", b"]", b",", b'"a":', b'"a"'], ci_or_full(5, 7)):
        check_json(line)


def test_json_every_byte_in_every_place_equals_the_reference():
    line = b'{"b": [-1.5e3, true], "a": "\\t\\u0416\\u0436\\ud83d\\ude00 and more"}'
    for at, byte in product(range(len(line)), range(256)):
        check_json(line[:at] + bytes([byte]) + line[at + 1 :] + b" " * 100)


def test_json_every_unicode_escape_equals_the_reference():
    for between in (b"", b" "):
        codes = (*range(0xDC80), *range(0xDD00, 1 << 16))
        escapes = between.join(b"\\u%04x" % code for code in codes)
        assert check_json(b'{"a":"%s"}' % escapes)
    for text in all_strings(
        [b"\\ud800", b"\\uDBFF", b"\\udc00", b"\\udc80", b"\\udfff", b"\\n", b"\\u"], 4
    ):
        check_json(b'{"a":"%s"}' % text)


def test_json_escapes_at_every_distance_equal_the_reference():
    escapes = (b"\\u0436", b"\\ud83d\\ude00", b"\\n", b'\\"', b"\\\\u0436")
    for escape, distance in product(escapes, range(80)):
        plain = bytes(ord("a") + at % 26 for at in range(distance))
        assert check_json(b'{"a":"%s"}' % ((b"\\u0416\\u0416" + plain + escape) * 8))


@pytest.mark.parametrize(
    ("line", "values"),
    [
        (b'{"a":{"b":"1","b":"2"}}', ["2"]),
        (b'{"a":{"b":"1","b":null}}', []),
        (b'{"a":{"b":"1"},"a":{}}', []),
        (b'{"a":{"b":"1"},"\\u0061":{"b":"2"}}', ["2"]),
        (b'{"a":{"b":"1","c":{"b":"2"}},"c":{"a":0,"b":"3"},"b":"4"}', ["1"]),
        (b'{"a":[{"b":"1"},{"b":"x","b":"2"},[{"b":"3"}],"4"]}', ["1\n\n2\n\n3"]),
        (b'{"a":[{"b":"1"}],"a":[{"b":["2",3,""]}]}', ["2\n\n3\n\n"]),
        (b'{"a":{"b":{"b":"1"}}}', []),
        (b'{"a":"1"}', []),
    ],
)
def test_json_field_is_the_last_one_on_the_path(line, values):
    assert check_json(line, ("a", "b")) == (values or [None])


@pytest.mark.parametrize(
    ("value", "is_refused"),
    [(b'{"b":1}', True), (b'["x",[{"b":1}]]', True), (b"{ }", False), (b'1,"b":{"a":1}', False)],
)
def test_json_object_in_the_field_is_refused_on_request(value, is_refused):
    assert check_json(line := b'{"a":%s}' % value)
    assert (json_field(line, ("a",), b"\n", False, True) is None) == is_refused


def test_json_beyond_the_limits_is_left_to_python():
    assert check_json(b"[" * 200 + b"]" * 200)
    assert json_field(b"[" * 201 + b"]" * 201, ("a",), b"\n") is None
    assert check_json(b"[-%s, %s.0]" % (b"1" * 640, b"1" * 5000))
    assert json_field(b"1" * 641, ("a",), b"\n") is None


@pytest.mark.parametrize("key", ["\ufffd", chr(0xD800)])
def test_json_path_with_a_replaced_character_is_left_to_python(key):
    assert json_field(b'{"\xff":"1","\\ud800":"2"}', (key,), b"\n") is None


def test_json_label_has_numbers_and_booleans_as_they_are_written():
    assert check_json(b'{"a":[1.50,null,true,"x",{}]}\n{"a":null}', as_label=True) == [
        "1.50, true, x",
        None,
    ]


# --- JSON documents ------------------------------------------------------------------------------


def test_lines_of_random_documents_equal_the_reference():
    rng = random.Random("lines")
    for _ in range(ROUNDS):
        case = lines_case(rng)
        assert json_lines(*case) == lines_reference(*case), case


def test_both_parts_of_a_cut_value_are_json_and_have_its_texts():
    value = {"x": [1, 2], "a": [{"b": ["1", '2,"]'], "c": 0}, {"c": {}, "b": [["3", "4"], "5"]}]}
    data = json.dumps(value).encode()
    cuts = {json_cut(data[:size]) for size in range(len(data))} - {None}
    assert len(cuts) == 8
    for comma, closers, openers in cuts:
        parts = check_json(data[:comma] + closers + b"\n" + openers + data[comma + 1 :], ("a", "b"))
        assert "\n\n".join(filter(None, parts)) == '1\n\n2,"]\n\n3\n\n4\n\n5'
    assert json_cut(data) is json_cut(b"[" * 300 + b"1,") is None


# --- CSV -----------------------------------------------------------------------------------------


def test_csv_result_has_text_and_ends():
    data = b'1,"a ""b""\r\nc"\r\n\n,\n"","",""\n2,\n3,5" disk'
    text, ends, *missing = csv_field(data, 1, 2, b",", b"|", b"name")
    assert (text, list(ends), missing) == (b'a "b"\r\nc||5" disk|', [9, 10, 18], [0, 1])


@pytest.mark.parametrize(
    ("data", "is_merged"),
    [
        (b'1,"a\n2,b"', True),
        (b'1,"a\r\n\r\n\n2,b"\r\n', True),
        (b'"a\nb,c","d\ne,f"\n', False),
        (b'"a\nb","c\nd,e"\n', True),
        (b'1,"a\nb"\n', False),
        (b'1,"a\n2,b\nc,d,"\n', False),
    ],
)
def test_csv_field_whose_lines_look_like_rows_is_refused_on_request(data, is_merged):
    assert csv_field(data, 0, 2, b",", b"\n", b"id") is not None
    assert (csv_field(data, 0, 2, b",", b"\n", b"id", True) is None) == is_merged


def test_csv_random_blocks_equal_the_reference():
    rng = random.Random("csv")
    results = [check_csv(*csv_case(rng), rng.choice(SEPARATORS)) for _ in range(ROUNDS)]
    assert ROUNDS / 5 < results.count(None) < ROUNDS * 4 / 5


@pytest.mark.parametrize(("column", "width"), [(0, 1), (0, 2), (1, 2)])
def test_csv_every_short_block_equals_the_reference(column, width):
    for data in all_strings([b"a", b",", b'"', b"\r", b"\n"], ci_or_full(5, 8)):
        check_csv(data, column, width, b",", b"aa")


@pytest.mark.parametrize(
    ("data", "delimiter", "header_field"),
    [
        (b"name,b\n", b",", b"name"),
        (BOM_UTF8 * 2 + b"name,b\n", b",", b"name"),
        (b"n\xe4me,b\n", b",", "n\ufffdme".encode()),
        ("a§b\n".encode(), "§".encode(), b"name"),
        (b'a"b\n', b'"', b"name"),
    ],
)
def test_csv_possible_header_or_unusual_delimiter_is_left_to_python(data, delimiter, header_field):
    assert csv_field(data, 0, 2, delimiter, b"\n", header_field) is None


# --- Arrow ---------------------------------------------------------------------------------------


def test_arrow_result_counts_rows_from_the_slice():
    offsets = array("i", [0, 1, 3, 4, 4, 6])
    text, ends, *missing = arrow_field(offsets, False, b"abbcdd", b"\x1a", 1, 4, b"\n")
    assert (text, list(ends), missing) == (b"bb\n\ndd\n", [3, 3, 4, 7], [1, 1])


def test_arrow_empty_strings_need_no_data():
    assert arrow_field(bytes(24), True, None, None, 0, 2, b"\n")[0] == b"\n\n"


def test_arrow_random_arrays_equal_the_reference():
    rng = random.Random("arrow")
    for _ in range(ROUNDS):
        case, separator = arrow_case(rng), rng.choice(SEPARATORS)
        if (expected := arrow_reference(*case)) is None:
            with pytest.raises(ValueError, match="of the array"):
                arrow_field(*case, separator)
        else:
            assert as_reference(arrow_field(*case, separator), separator) == expected, case


# --- all formats ---------------------------------------------------------------------------------


def test_joined_fields_have_the_values_of_each_record():
    first = json_field(b'{"a":"1"}\n{}\n{}\n{"a":""}', ("a",), b"|")
    second = json_field(b'"x"\n"y"\nnull\n"z"', (), b"|")
    joined = join_fields([(first, None), (second, array("q", [0, 0, 1, 2]))], 4, b"|")
    assert as_reference(joined, b"|") == ["1\n\nx\n\ny", None, "z", ""]


def test_large_block_in_a_mapped_file_is_read_and_released(tmp_path):
    values = [f"é {number}\n" * (number % 9) for number in range(20_000)]
    (path := tmp_path / "lines").write_text("".join(json.dumps({"a": v}) + "\n" for v in values))
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        assert as_reference(json_field(data, ("a",), b"\n"), b"\n") == values


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        (json_field, (b"{}", (), b"")),
        (field_strings, ((b"a", array("Q", [9]), 0, 0), b"\n")),
        (json_field, (b"{}", ("a",), b"abc")),
        (csv_field, (b"a", 1, 1, b",", b"\n", b"")),
        (csv_field, (b"a", -1, 1, b",", b"\n", b"")),
        (arrow_field, (bytes(8), False, b"", None, -1, 1, b"\n")),
        (arrow_field, (bytes(8), False, b"", None, 1, -1, b"\n")),
        (arrow_field, (bytes(8), False, b"", None, 2**63 - 1, 2**63 - 1, b"\n")),
    ],
)
def test_wrong_argument_raises_value_error(function, arguments):
    with pytest.raises(ValueError, match=r"do not fit|separator|column|outside"):
        function(*arguments)
