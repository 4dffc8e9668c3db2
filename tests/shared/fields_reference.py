"""Reference implementations of `engine.kernels.fields`, and generators of its input.

A reference returns the value of each record, which is None if it is missing; or None if the kernel
must refuse the block.
"""

import csv
import io
import json
import re
import struct
from codecs import BOM_UTF8
from itertools import pairwise

SEPARATORS = (b"\n", b"\n\n", b"\r\0")
_KEYS = ("a", "a", "b", "b", "0", "1", "", "é😀", "a\n", "long" * 10)
_CHARACTERS = 'a"\\/\b\f\n\r\t\0\x1f ,;\x7f\x80é\u07ff\u0800’\ud7ff\ue000\ufeff\uffff😀\U0010ffff'
_SURROGATES = "\ud800\udbff\udc00\udfff"
_SCALARS = (
    "true", "false", "null", "NaN", "Infinity", "-Infinity", "0", "-0", "7", "-190", "0.5", "1e5",
    "-1.25E+10", "0e-0", "1234567890123456789012345",
)  # fmt: skip
_FRAGMENTS = (
    *(bytes([byte]) for byte in b'{}[]:,;"""\\\\ \t\r\n\n\0\x0c\x1f-+.019eEuU/@Gg`\x80\xc3\xff'),
    b'""', b"\r\n", b"\\u", b"\\ud83d", b"\\ude00", b"null", b"NaN", b'"a":', b"\xe2\x80", BOM_UTF8,
)  # fmt: skip


# --- references ----------------------------------------------------------------------------------


def json_reference(data, path, as_label=False):
    values = []
    hooks = {"parse_int": str, "parse_float": str}
    hooks["parse_constant"] = lambda name: None if name == "NaN" else name
    for line in data.split(b"\n"):
        text = line.decode("utf-8", "replace").lstrip("\ufeff")
        if text.strip(" \t\r"):
            try:
                texts = list(texts_at(json.loads(text, **hooks), path))
            except ValueError:
                return None
            strings = map(json.loads, re.findall(r'"(?:[^"\\]|\\.)*+"', text))
            if any(re.search("[\udc80-\udcff]", string) for string in strings):
                return None
            value = (", " if as_label else "\n\n").join(texts)
            values.append(re.sub("[\ud800-\udfff]", "\ufffd", value) if texts else None)
    return values


def texts_at(value, path):
    if isinstance(value, list) and path and path[0].isdigit():
        yield from texts_at(dict(enumerate(value)).get(int(path[0])), path[1:])
    elif isinstance(value, list):
        for item in value:
            yield from texts_at(item, path)
    elif path:
        if isinstance(value, dict):
            yield from texts_at(value.get(path[0]), path[1:])
    elif isinstance(value, str):
        yield value
    elif isinstance(value, bool):
        yield json.dumps(value)


def lines_reference(data, in_array, is_last):
    """Return (lines, bytes consumed, in_array) as `json_lines` does."""
    lines, at = b"", 0
    while at < len(data):
        between = rb"[ \t\r\n,]|\xef\xbb\xbf|" + (rb"\]" if in_array else rb"\[")
        if found := re.compile(between).match(data, at):
            in_array ^= found[0] in (b"[", b"]")
            lines, at = lines + (b"\r" if found[0] == b"\n" else b" " * len(found[0])), found.end()
        elif end := _value_end(data, at, is_last):
            lines, at = (
                lines + data[at:end].translate(bytes.maketrans(b"\n\r", b"\r ")) + b"\n",
                end,
            )
        else:
            break
    return lines, at, in_array


def _value_end(data, at, is_last):
    if data[at] not in b'"[{':
        end = re.compile(rb'.[^ \t\r\n,"\[\]{]*').match(data, at).end()
        return end if is_last or end < len(data) else 0
    depth = 0
    for token in re.compile(rb'"(?:[^"\\]|\\.)*+"|["\[\]{}]', re.DOTALL).finditer(data, at):
        depth += (token[0] in b"[{") - (token[0] in b"]}")
        if token[0] == b'"' or not depth:
            return 0 if token[0] == b'"' else token.end()
    return 0


def csv_reference(data, column, width, delimiter, header_field):
    # `csv` drops stray CRs at the end of a row, which the kernel refuses. A letter after them is an
    # error for `csv` too, unless they are in quotes.
    text = data.decode("utf-8", "replace")
    try:
        _csv_rows(re.sub("\r(?!\n)", "\rx", text), delimiter)
        rows = [row for row in _csv_rows(text, delimiter) if any(row)]
    except csv.Error:
        return None
    if any(len(row) != width for row in rows):
        return None
    values = [row[column] for row in rows]
    if width > 1 and header_field.decode() in (value.lstrip("\ufeff") for value in values):
        return None
    return values


def _csv_rows(text, delimiter):
    lines = io.StringIO(text, newline="\n")
    return list(csv.reader(lines, delimiter=delimiter.decode(), strict=True))


def arrow_reference(offsets, wide, data, validity, offset, length):
    if not length:
        return []
    code = "q" if wide else "i"
    count = len(offsets) // struct.calcsize(code)
    bounds = list(struct.unpack_from(f"{count}{code}", offsets)[offset : offset + length + 1])
    if len(bounds) <= length or bounds != sorted(bounds) or bounds[0] < 0 or bounds[-1] > len(data):
        return None
    if validity is not None and 8 * len(validity) < offset + length:
        return None
    bits = -1 if validity is None else int.from_bytes(validity, "little") >> offset
    values = (data[a:b].decode("utf-8", "replace") for a, b in pairwise(bounds))
    return [value if bits >> row & 1 else None for row, value in enumerate(values)]


def as_reference(result, separator):
    """Return the result of a kernel in the form of the references."""
    if result is None:
        return None
    text, ends, missing, empty = result
    records = [text[begin:end] for begin, end in pairwise([0, *ends])]
    assert b"".join(records) == text
    assert all(record.endswith(separator) for record in records if record)
    assert (missing, empty) == (records.count(b""), records.count(separator))
    return [one[: -len(separator)].decode("utf-8", "replace") if one else None for one in records]


# --- generators: each returns the arguments of a reference; about half of the cases are valid -----


def json_case(rng):
    path = tuple(rng.choices(_KEYS, k=rng.choice((0, 1, 1, 1, 2, 2, 3))))
    as_label = not rng.randrange(4)
    lines = [
        rng.choice(("", "", "", "\ufeff", "\ufeff\ufeff"))
        + _spaced(rng, _json_value(rng, path, 0) if rng.randrange(10) else "")
        for _ in range(rng.randrange(1, 4))
    ]
    return _mutated(rng, ("\n".join(lines) + rng.choice(("", "\n"))).encode()), path, as_label


def lines_case(rng):
    data = _spaced(rng, _json_value(rng, ("a", "a"), 0)).replace("\t", "\n").encode()
    data = rng.choice((b"%b", b"[%b]", b"%b,", b"[%b, 1,2]\n")) % data * rng.randrange(1, 4)
    return _mutated(rng, data), rng.random() < 0.3, rng.random() < 0.5


def _json_value(rng, path, depth):
    kind = rng.randrange(10)
    if depth < 5 and kind < (6 if depth < len(path) else 1):
        keys = rng.choices([*_KEYS, *path[depth : depth + 1] * 8], k=rng.randrange(4))
        members = [
            _spaced(rng, _json_string(rng, key))
            + ":"
            + _spaced(rng, _json_value(rng, path, depth + 1))
            for key in keys
        ]
        return "{" + _spaced(rng, ",".join(members)) + "}"
    if depth < 5 and kind in (7, 8):
        deeper = depth + rng.randrange(2)  # a path goes through a list
        items = [_spaced(rng, _json_value(rng, path, deeper)) for _ in range(rng.randrange(4))]
        return "[" + _spaced(rng, ",".join(items)) + "]"
    if rng.randrange(3):
        return _json_string(rng, _text(rng, _CHARACTERS + _SURROGATES))
    return rng.choice(_SCALARS)


def _json_string(rng, text):
    style = rng.randrange(4)
    if style == 0:
        units = re.findall("....", text.encode("utf-16-be", "surrogatepass").hex())
        return '"' + "".join("\\u" + rng.choice((unit, unit.upper())) for unit in units) + '"'
    written = json.dumps(text, ensure_ascii=style == 1).replace("/", rng.choice(("/", "\\/")))
    return written.encode("utf-8", "backslashreplace").decode()


def _spaced(rng, text):
    spaces = ("", "", "", "", " ", "\t", " \r ")
    return rng.choice(spaces) + text + rng.choice(spaces)


def csv_case(rng):
    width, delimiter = rng.randrange(1, 5), rng.choice(",,;\t ")
    rows = [
        delimiter.join(_csv_field(rng, delimiter) for _ in range(width if rng.randrange(9) else 0))
        + rng.choice(("\n", "\r\n"))
        for _ in range(rng.randrange(1, 5))
    ]
    data = "".join(rows).encode().removesuffix(rng.choice((b"", b"\n", b"\r\n")))
    header_field = rng.choice((b"name", b"name", b"name", b"a", b""))
    return _mutated(rng, data), rng.randrange(width), width, delimiter.encode(), header_field


def _csv_field(rng, delimiter):
    text = _text(rng, _CHARACTERS) if rng.randrange(30) else rng.choice(("name", "\ufeffname"))
    if text.startswith('"') or set(text) & {delimiter, "\r", "\n"} or not rng.randrange(4):
        return '"' + text.replace('"', '""') + '"'
    return text


def arrow_case(rng):
    rows, wide, bounds = rng.randrange(20), rng.random() < 0.5, [rng.randrange(3)]
    for _ in range(rows):
        bounds.append(bounds[-1] + rng.choice((0, 1, rng.randrange(40))))
    data, validity = rng.randbytes(bounds[-1]), rng.choice((None, rng.randbytes((rows + 7) // 8)))
    offset = rng.choice((0, rng.randint(0, rows)))
    length = rng.choice((rows - offset, rng.randint(0, rows - offset + 1)))
    if not rng.randrange(3):
        limit = 1 << (63 if wide else 31)
        bounds[rng.randint(0, rows)] = rng.choice((-limit, -1, 0, len(data) + 1, limit - 1))
    offsets = struct.pack(f"{rows + 1}{'q' if wide else 'i'}", *bounds)
    offsets, data, validity = (
        buffer if buffer is None or rng.randrange(8) else buffer[:-1]
        for buffer in (offsets, data, validity)
    )
    return offsets, wide, data, validity, offset, length


def _text(rng, characters):
    """Return special characters between plain runs, some of which are longer than a vector."""
    return "".join(
        "xyz uvw"[: rng.randrange(8)] * rng.choice((0, 0, 1, rng.randrange(24)))
        + rng.choice(characters) * rng.choice((0, 1, 1, 1, 2, rng.randrange(12)))
        for _ in range(rng.choice((0, 1, 2, 8)))
    )


def _mutated(rng, data):
    for _ in range(rng.choice((0, 0, 1, 1, 1, 3))):
        at, kind = rng.randint(0, len(data)), rng.randrange(6)
        inserted = (b"", rng.randbytes(1), *rng.choices(_FRAGMENTS, k=3), b"")[kind]
        data = data[:at] + inserted + (data[at + rng.randrange(3) :] if kind else b"")
    return data
