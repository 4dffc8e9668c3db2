"""Message codec: valid messages round-trip, and everything else is refused.

The reference implementation has the grammar of annotations as three slow functions: `fits` (is this
value valid for the field?), `plain` (what does msgpack encode?) and `read` (what does a reader
decode?).
"""

from __future__ import annotations

import contextlib
import random
import struct
import types
import typing
from collections.abc import Iterator
from functools import cache
from typing import Any, ClassVar, NamedTuple

import msgpack
import pytest
from fuzz.sample_messages import sample_messages
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.mapreduce import messages
from engine.record import Record
from engine.wire import codec, schema
from engine.wire.codec import AnyMessage, DecodeError, decode, encode
from engine.wire.handshake import Welcome

FLAT, KIND, TREE, BATCH, EMPTY, LENT = 249, 250, 251, 252, 253, 254


@codec.register_message(KIND)
class Every(NamedTuple):
    """Message with one field of each flat type that a message may have, and one of type `Any`."""

    number: int
    real: float
    text: str
    data: bytes
    flag: bool
    anything: Any
    many: tuple[int, ...]
    pair: tuple[str, int]
    deep: tuple[tuple[str, tuple[bytes, ...]], ...]
    perhaps: int | None


@codec.register_message(FLAT)
class Flat(NamedTuple):
    """Message whose fields have one type each: the codec compares them all at once."""

    number: int
    text: str
    many: tuple[int, ...]
    pair: tuple[str, int]
    deep: tuple[tuple[str, tuple[bytes, ...]], ...]


class Step(Record):
    """Not registered: it can only be part of a message."""

    name: str
    after: int | None


@codec.register_message(TREE)
class Tree(Record):
    """A record that contains records of its own class."""

    value: int
    label: AnyMessage
    children: tuple[Tree, ...]


@codec.register_message(BATCH)
class Batch(Record):
    steps: tuple[Step, ...]
    seen: dict[str, int]
    last: AnyMessage
    byname: dict[bytes, Step | None]
    numbered: dict[int, tuple[Step, dict[str, bool]]]


@codec.register_message(EMPTY)
class Empty(Record):
    pass


GOOD = Every(-1, 0.5, "é", b"\0", True, None, (1, 2), ("a", 3), (("b", (b"x", b"")),), 4)
FULL = Batch(
    (Step("a", None), Step("b", 7)),
    {"x": 1, "y": 2},
    Tree(1, Empty(), (Tree(2, Empty(), ()),)),
    {b"k": Step("c", 1), b"l": None},
    {3: (Step("d", 2), {"e": True})},
)


@contextlib.contextmanager
def lent(cls: type, kind: int = LENT) -> Iterator[None]:
    """Register `cls` as a message temporarily: a test of many classes has too few kinds for all."""
    codec.register_message(kind)(cls)
    try:
        yield
    finally:
        del schema.class_by_kind[kind], schema.kind_by_class[cls]


def record(name: str, **annotations: Any) -> Any:
    return type(name, (Record,), {"__annotations__": annotations, "__module__": __name__})


# --- reference implementation --------------------------------------------------------------------

SCALARS = (int, float, str, bytes, bool)


class Map:
    """A map as msgpack returns it, before conversion."""

    def __init__(self, pairs: Any) -> None:
        self.pairs = list(pairs)


def hints_of(cls: Any) -> list[Any]:
    hints = typing.get_type_hints(cls, localns={cls.__name__: cls})
    return [hints[field] for field in cls._fields]


def parts(hint: Any) -> tuple[str, Any]:
    """Return (form, arguments) of an annotation."""
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if hint in SCALARS:
        return "scalar", hint
    if hint is Any or hint is AnyMessage:
        return ("any" if hint is Any else "tagged"), None
    if origin in (typing.Union, types.UnionType):
        (other,) = (each for each in inner if each is not types.NoneType)
        return "optional", other
    if origin is tuple:
        return ("many", inner[0]) if inner[1:] == (...,) else ("few", inner)
    if origin is dict:
        return "map", inner
    return "record", hint


def fits(hint: Any, value: Any) -> bool:
    form, of = parts(hint)
    if form == "scalar":
        return type(value) is of
    if form == "optional":
        return value is None or fits(of, value)
    if form == "many":
        return type(value) is tuple and all(fits(of, each) for each in value)
    if form == "few":
        right = type(value) is tuple and len(value) == len(of)
        return right and all(fits(of[i], value[i]) for i in range(len(of)))
    if form == "map":
        return type(value) is dict and all(
            fits(of[0], key) and fits(of[1], value[key]) for key in value
        )
    if form == "record":
        each = hints_of(of) if type(value) is of else []
        return type(value) is of and all(fits(each[i], value[i]) for i in range(len(each)))
    if form == "tagged":
        return type(value) in codec.registered_messages().values() and fits(type(value), value)
    if type(value) is tuple:
        return all(fits(Any, each) for each in value)
    if type(value) is dict:
        return all(type(k) in (str, int, bytes) and fits(Any, value[k]) for k in value)
    return value is None or type(value) in SCALARS


def plain(hint: Any, value: Any) -> Any:
    """Return the value that msgpack encodes for a valid one."""
    form, of = parts(hint)
    if form == "optional":
        return None if value is None else plain(of, value)
    if form == "many":
        return [plain(of, each) for each in value]
    if form == "few":
        return [plain(of[i], value[i]) for i in range(len(of))]
    if form == "map":
        return {key: plain(of[1], value[key]) for key in value}
    if form == "record":
        return [plain(hint, value[i]) for i, hint in enumerate(hints_of(of))]
    if form == "tagged":
        kinds = {cls: kind for kind, cls in codec.registered_messages().items()}
        return [kinds[type(value)], plain(type(value), value)]
    return value


def read(hint: Any, raw: Any) -> Any:
    """Return the value that a reader decodes from arrays as lists and from `Map`s.

    Raises ValueError for values that it refuses.
    """
    form, of = parts(hint)
    if form == "optional":
        return None if raw is None else read(of, raw)
    if form == "any":
        form = {list: "many", Map: "map"}.get(type(raw), "any")
        of = Any if form == "many" else (str | int | bytes, Any)
    if form in ("many", "few", "record", "tagged") and type(raw) is not list:
        raise ValueError
    if form == "many":
        return tuple([read(of, each) for each in raw])
    if form == "tagged":
        kind, body = raw
        if type(kind) is not int or kind not in codec.registered_messages():
            raise ValueError
        return read(codec.registered_messages()[kind], body)
    if form in ("few", "record"):
        inner = of if form == "few" else hints_of(of)
        values = tuple([read(each, part) for each, part in zip(inner, raw, strict=True)])
        return values if form == "few" else of(*values)
    if form == "map":
        return read_map(of, raw)
    if not fits(hint, raw):
        raise ValueError
    return raw


def read_map(of: Any, raw: Any) -> dict[Any, Any]:
    if type(raw) is not Map:
        raise ValueError
    found = {}
    for key, value in raw.pairs:
        if type(key) not in (typing.get_args(of[0]) or (of[0],)) or key in found:
            raise ValueError
        found[key] = read(of[1], value)
    return found


def unpacked(body: bytes) -> Any:
    return msgpack.unpackb(
        body, object_pairs_hook=Map, strict_map_key=False, unicode_errors="surrogateescape"
    )


def same(one: Any, other: Any) -> bool:
    """Return whether values and their types are equal at all levels: a record equals a tuple, and
    True equals 1."""
    if type(one) is not type(other):
        return False
    if isinstance(one, tuple):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, dict):
        return all(map(same, one, other)) and same(tuple(one.values()), tuple(other.values()))
    if isinstance(one, float):
        return struct.pack("d", one) == struct.pack("d", other)
    return bool(one == other)


# --- values and annotations of every form --------------------------------------------------------

KEYS = {
    int: st.integers(-(2**63), 2**64 - 1) | st.integers(-3, 3),
    str: st.text(max_size=4),
    bytes: st.binary(max_size=4),
}
ATOMS = {**KEYS, float: st.floats(), bool: st.booleans()}
ANYTHING = st.recursive(
    st.none() | st.one_of(*ATOMS.values()),
    lambda inner: (
        st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.one_of(*KEYS.values()), inner, max_size=3)
    ),
    max_leaves=5,
)


def values_of(hint: Any, fuel: int = 3) -> st.SearchStrategy[Any]:
    """Generate valid values; with no fuel left, only ones without optional nesting."""
    form, of = parts(hint)
    if form == "scalar":
        return ATOMS[of]
    if form == "any":
        return ANYTHING
    if form == "optional":
        return st.none() | values_of(of, fuel) if fuel else st.none()
    if form == "few":
        return st.tuples(*(values_of(each, fuel) for each in of))
    if form == "many":
        return st.lists(values_of(of, fuel), max_size=3).map(tuple) if fuel else st.just(())
    if form == "map":
        most = 3 if fuel else 0
        return st.dictionaries(KEYS[of[0]], values_of(of[1], max(fuel - 1, 0)), max_size=most)
    if form == "tagged":
        classes = (Empty, Tree, Batch, Welcome) if fuel else (Empty,)
        return st.sampled_from(classes).flatmap(lambda cls: values_of(cls, max(fuel - 1, 0)))
    return st.builds(of, *(values_of(each, max(fuel - 1, 0)) for each in hints_of(of)))


LEAVES: list[Any] = [*SCALARS, Any, AnyMessage, Step, Tree, Empty, Welcome, tuple[()]]


@cache
def annotations() -> st.SearchStrategy[Any]:
    def larger(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
        several = st.lists(inner, min_size=1, max_size=3).map(tuple)
        return st.one_of(
            inner.map(lambda hint: tuple[hint, ...]),
            several.map(lambda hints: tuple[hints]),
            inner.map(lambda hint: hint | None),
            st.tuples(st.sampled_from(list(KEYS)), inner).map(lambda both: dict[both]),
            several.map(lambda hints: record("Made", **{f"f{i}": h for i, h in enumerate(hints)})),
        )

    return st.recursive(st.sampled_from(LEAVES), larger, max_leaves=5)


@st.composite
def fields_and_values(draw: Any) -> tuple[Any, Any]:
    """Generate (a class of up to three fields, a valid instance)."""
    hints = draw(st.lists(annotations(), max_size=3))
    cls = record("Drawn", **{f"f{i}": hint for i, hint in enumerate(hints)})
    return cls, draw(values_of(cls, 4))


def any_message() -> st.SearchStrategy[Any]:
    return st.one_of([values_of(cls) for cls in codec.registered_messages().values()])


# --- round trips ---------------------------------------------------------------------------------


@given(any_message())
@settings(max_examples=ci_or_full(150, 20_000))
def test_every_registered_message_round_trips(value: Any) -> None:
    assert same(decode(*encode(value)), value)


@given(fields_and_values())
@settings(max_examples=ci_or_full(30, 5_000))
def test_fields_of_every_type_round_trip(drawn: tuple[Any, Any]) -> None:
    cls, value = drawn
    with lent(cls):
        kind, body = encode(value)
        oracle = msgpack.packb(plain(cls, value))
        assert (kind, body) == (LENT, oracle)
        assert same(decode(kind, body), value)
        assert same(decode(kind, memoryview(body)), value)


@given(fields_and_values(), st.data())
@settings(max_examples=ci_or_full(30, 5_000))
def test_encode_rejects_wrong_types(drawn: tuple[Any, Any], data: st.DataObject) -> None:
    cls, value = drawn
    wrong = [data.draw(st.just(each) | annotations().flatmap(values_of)) for each in value]
    with lent(cls):
        if fits(cls, cls(*wrong)):
            assert same(decode(*encode(cls(*wrong))), cls(*wrong))
        else:
            with pytest.raises(TypeError, match=r"^Drawn\.f\d: "):
                encode(cls(*wrong))


@given(fields_and_values(), fields_and_values(), st.integers(0, 2**32))
@settings(max_examples=ci_or_full(40, 5_000))
def test_decode_agrees_with_reference_decoder(
    drawn: tuple[Any, Any], other: tuple[Any, Any], seed: int
) -> None:
    """Both agree on valid bytes, bytes of another class, and damaged valid bytes."""
    cls, value = drawn
    right = msgpack.packb(plain(cls, value))
    rng = random.Random(seed)
    with lent(cls):
        for body in (right, msgpack.packb(plain(*other)), mutated(rng, right), mutated(rng, right)):
            try:
                expected = read(cls, unpacked(body))
            except ValueError, TypeError, AttributeError:
                with pytest.raises(DecodeError):
                    decode(LENT, body)
            else:
                assert same(decode(LENT, body), expected)


def test_documented_example_encodes_as_described() -> None:
    cls = record("Documented", steps=tuple[Step, ...], seen=dict[str, int], last=AnyMessage)
    with lent(cls):
        kind, body = encode(cls((Step("a", None),), {"b": 2}, Welcome(3, 4)))
        assert kind == LENT
        assert body == bytes.fromhex("93 91 92a161c0 81a16202 9204920304")
        assert type(decode(kind, body).steps[0]) is Step
        assert type(decode(kind, body).last) is Welcome


def test_path_of_any_bytes_round_trips() -> None:
    path = bytes(range(1, 256)).decode("utf-8", "surrogateescape")
    assert decode(*encode(messages.Committed((1,), path, 2, 3, (4,), ()))).path == path


def test_decoded_values_are_not_shared() -> None:
    body = encode(FULL)
    one, other = decode(*body), decode(*body)
    assert same(one, FULL)
    assert same(one, other)
    one.seen["x"] = 99
    one.numbered[3][1].clear()
    assert same(other, FULL)
    assert same(decode(*body), FULL)


def test_decode_runs_no_code_of_message_class() -> None:
    """Decoding creates records directly: no `__new__` of a class can raise, or change a value."""

    class Strict(Record):
        number: int

        def __new__(cls, number: int) -> Strict:
            raise ZeroDivisionError

    with lent(Strict):
        assert same(decode(LENT, b"\x91\x07"), tuple.__new__(Strict, (7,)))


# --- decode errors -------------------------------------------------------------------------------


def wrong_values() -> list[tuple[str, Any]]:
    return [
        ("number", True),
        ("number", 1.0),
        ("number", "1"),
        ("number", None),
        ("real", 1),
        ("text", b"bytes"),
        ("data", "text"),
        ("flag", 1),
        ("many", 1),
        ("many", (1, "2")),
        ("many", (1, True)),
        ("many", {}),
        ("pair", ("a",)),
        ("pair", ("a", 1, 1)),
        ("pair", (1, "a")),
        ("pair", {"a": 1}),
        ("deep", (("b", ("text",)),)),
        ("deep", (("b", (b"",), 1),)),
        ("text", None),
        ("perhaps", "1"),
        ("perhaps", False),
        ("perhaps", ()),
        ("anything", ({"a": ({1.5: 1},)},)),
        ("anything", {None: 1}),
        ("anything", {True: 1}),
    ]


@pytest.mark.parametrize(("field", "value"), wrong_values())
def test_decode_rejects_wrong_field_type(field: str, value: Any) -> None:
    flat = Flat(*(getattr(GOOD, name) for name in Flat._fields))
    for kind, good in ((KIND, GOOD), (FLAT, flat)):
        if field not in good._fields:
            continue
        bad = good._replace(**{field: value})
        with pytest.raises(DecodeError, match=rf"^{type(good).__name__}\.{field}: "):
            decode(kind, msgpack.packb(tuple(bad)))
        with pytest.raises(TypeError, match=rf"^{type(good).__name__}\.{field}: "):
            encode(bad)


@pytest.mark.parametrize(
    ("field", "raw", "why"),
    [
        ("steps", [["a"]], "Step: not an array of 2 fields"),
        ("steps", [["a", 1, 1]], "Step: not an array of 2 fields"),
        ("steps", [{"a": 1, "b": 2}], "Step: not an array of 2 fields"),
        ("steps", [["a", None], [1, None]], "Step.name: int is wrong here"),
        ("steps", [["a", "b"]], "Step.after: str is wrong here"),
        ("steps", [None], "Step: not an array of 2 fields"),
        ("steps", {}, "dict is wrong here"),
        ("seen", [], "tuple is wrong here"),
        ("seen", None, "NoneType is wrong here"),
        ("seen", {b"a": 1}, "bytes is wrong as a key here"),
        ("seen", {"a": None}, "NoneType is wrong here"),
        ("seen", b"\x82\xa1a\x01\xa1a\x02", "duplicate key"),
        ("seen", b"\x81\x91\x01\x02", "tuple is wrong as a key here"),
        ("seen", b"\x81\x80\x01", "dict is wrong as a key here"),
        ("numbered", {True: [["a", 1], {}]}, "bool is wrong as a key here"),
        ("numbered", b"\x81\xcb?\xf0\0\0\0\0\0\0\xc0", "float is wrong as a key here"),
        ("numbered", {1: [["a", 1], {"b": 1}]}, "int is wrong here"),
        ("byname", {b"a": []}, "Step: not an array of 2 fields"),
        ("last", None, "not a pair of kind and message"),
        ("last", [], "not a pair of kind and message"),
        ("last", [EMPTY], "not a pair of kind and message"),
        ("last", [EMPTY, [], []], "not a pair of kind and message"),
        ("last", [True, []], "not a pair of kind and message"),
        ("last", ["Empty", []], "not a pair of kind and message"),
        ("last", [255, []], "there is no message of kind 255"),
        ("last", [-1, []], "there is no message of kind -1"),
        ("last", [2**63, []], "there is no message of kind 9223372036854775808"),
        ("last", [EMPTY, None], "Empty: not an array of 0 fields"),
        ("last", [EMPTY, [1]], "Empty: not an array of 0 fields"),
        ("last", [TREE, [1, [EMPTY, []], [[2, None, []]]]],
            "Tree.children: Tree.label: not a pair of kind and message"),
    ],
)  # fmt: skip
def test_decode_rejects_wrong_nested_field_type(field: str, raw: Any, why: str) -> None:
    body = b"\x95" + b"".join(
        (raw if isinstance(raw, bytes) else msgpack.packb(raw))
        if name == field
        else msgpack.packb(plain(hint, value))
        for name, hint, value in zip(Batch._fields, hints_of(Batch), FULL, strict=True)
    )
    with pytest.raises(DecodeError) as caught:
        decode(BATCH, body)
    assert str(caught.value) == f"Batch.{field}: {why}"


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc0",
        b"\x90",
        msgpack.packb(tuple(GOOD)[:-1]),
        msgpack.packb((*GOOD, 1)),
        msgpack.packb(dict(enumerate(GOOD))),
        msgpack.packb(tuple(GOOD)) + b"\0",
        msgpack.packb(tuple(GOOD))[:-1],
        msgpack.packb(tuple(GOOD._replace(anything=msgpack.ExtType(5, b"x")))),
        msgpack.packb(tuple(GOOD._replace(anything=msgpack.ExtType(5, b"")))),
        msgpack.packb(tuple(GOOD._replace(anything=msgpack.Timestamp(1, 2)))),
        msgpack.packb(tuple(GOOD)).replace(b"\xc0", b"\x81\x91\x01\x02"),
        b"\x91" * 100_000,
        b"\x81\xc0" * 100_000,
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
    ],
)
def test_decode_rejects_anything_but_one_message(body: bytes) -> None:
    for kind in (KIND, BATCH):
        with pytest.raises(DecodeError):
            decode(kind, body)


def test_decode_rejects_unregistered_kind() -> None:
    with pytest.raises(DecodeError, match="kind 255"):
        decode(255, b"\x90")


# --- limits, the same in both directions ---------------------------------------------------------


def tower(levels: int) -> Any:
    """Return nested trees, with `levels` of them in all."""
    value = Tree(0, Empty(), ())
    for number in range(1, levels):
        value = Tree(number, value, ()) if number % 2 else Tree(number, Empty(), (value,))
    return value


def raw_tower(levels: int) -> bytes:
    raw: Any = [0, [EMPTY, []], []]
    for number in range(1, levels):
        raw = [number, [TREE, raw], []] if number % 2 else [number, [EMPTY, []], [raw]]
    return bytes(msgpack.packb(raw))


def test_record_nesting_depth_is_limited() -> None:
    most = schema.DEPTH_MAX
    assert same(decode(*encode(tower(most))), tower(most))
    with pytest.raises(TypeError, match=f"more than {most} levels"):
        encode(tower(most + 1))
    assert same(decode(TREE, raw_tower(most)), tower(most))
    for levels in (most + 1, 150):
        with pytest.raises(DecodeError, match=f"more than {most} levels"):
            decode(TREE, raw_tower(levels))


@pytest.mark.parametrize("wrap", [lambda value: (value,), lambda value: {"a": value}])
def test_any_field_nesting_depth_is_limited(wrap: Any) -> None:
    value: Any = None
    for _ in range(schema.DEPTH_MAX - 1):
        value = wrap(value)
    assert same(decode(*encode(GOOD._replace(anything=value))), GOOD._replace(anything=value))
    for levels in (1, 1, 398):
        for _ in range(levels):
            value = wrap(value)
        with pytest.raises(TypeError, match=r"^Every.anything: more than 64 levels"):
            encode(GOOD._replace(anything=value))
        with pytest.raises(DecodeError, match=r"^Every.anything: more than 64 levels"):
            decode(KIND, msgpack.packb(GOOD._replace(anything=value)))


@pytest.fixture
def low(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "LENGTH_MAX", 1000)
    monkeypatch.setattr(schema, "LENGTH_MAX", 1000)
    monkeypatch.setattr(schema, "INT_KEYS_MAX", 100)


@pytest.mark.parametrize(
    "hint",
    [tuple[int, ...], tuple[int | None, ...], tuple[Any, ...], Any, dict[str, tuple[int, ...]]],
)
@pytest.mark.usefixtures("low")
def test_array_length_is_limited(hint: Any) -> None:
    cls = record("Long", f=hint)

    def value(length: int) -> Any:
        return cls({"a": (1,) * length} if typing.get_origin(hint) is dict else (1,) * length)

    with lent(cls):
        assert same(decode(*encode(value(1000))), value(1000))
        with pytest.raises(TypeError, match=r"Long\.f: 1001 elements; the limit is"):
            encode(value(1001))
        with pytest.raises(DecodeError, match="1001"):
            decode(LENT, msgpack.packb(value(1001)))


@pytest.mark.parametrize(
    ("hint", "key", "limit"),
    [(dict[int, int], int, 100), (dict[str, int], str, 1000), (Any, int, 100), (Any, str, 1000)],
)
@pytest.mark.usefixtures("low")
def test_map_length_is_limited(hint: Any, key: type, limit: int) -> None:
    cls = record("Long", f=hint)
    with lent(cls):
        found = {key(number): number for number in range(limit)}
        assert same(decode(*encode(cls(found))), cls(found))
        found[key(limit)] = 0
        with pytest.raises(TypeError, match=f"Long.f: {limit + 1} entries; the limit is"):
            encode(cls(found))
        with pytest.raises(DecodeError, match=f"Long.f: {limit + 1} entries; the limit is"):
            decode(LENT, msgpack.packb([found]))


# --- encode errors -------------------------------------------------------------------------------


class Named(str):
    """A subclass of a field's type: it would be decoded as another type."""


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (FULL._replace(steps=[Step("a", 1)]), "Batch.steps: list is wrong here"),
        (FULL._replace(steps=(("a", 1),)), "Batch.steps: tuple is wrong here"),
        (FULL._replace(steps=(Empty(),)), "Batch.steps: Empty is wrong here"),
        (FULL._replace(steps=(Step(1, 1),)), "Batch.steps: Step.name: int is wrong here"),
        (FULL._replace(seen=(("a", 1),)), "Batch.seen: tuple is wrong here"),
        (FULL._replace(seen={1: 1}), "Batch.seen: int is wrong as a key here"),
        (FULL._replace(seen={"a": 1.0}), "Batch.seen: float is wrong here"),
        (FULL._replace(seen={Named("a"): 1}), "Batch.seen: Named is wrong as a key here"),
        (FULL._replace(last=Step("a", 1)), "Batch.last: Step is not a registered message"),
        (FULL._replace(last=None), "Batch.last: NoneType is not a registered message"),
        (FULL._replace(last=(EMPTY, ())), "Batch.last: tuple is not a registered message"),
        (FULL._replace(last=Welcome(1, "2")), "Batch.last: Welcome.incarnation: str is wrong here"),
        (GOOD._replace(anything=[1]), "Every.anything: list is wrong here"),
        (GOOD._replace(anything=({"a": Step("a", 1)},)), "Every.anything: Step is wrong here"),
        (GOOD._replace(anything=Named("a")), "Every.anything: Named is wrong here"),
        (GOOD._replace(text=Named("a")), "Every.text: Named is wrong here"),
        (GOOD._replace(many=Welcome(1, 2)), "Every.many: Welcome is wrong here"),
        (GOOD._replace(data=bytearray(b"a")), "Every.data: bytearray is wrong here"),
        (Step("a", 1), "Step is not a registered message"),
        (None, "NoneType is not a registered message"),
    ],
)
def test_encode_rejects_values_that_do_not_round_trip(value: Any, why: str) -> None:
    with pytest.raises(TypeError) as caught:
        encode(value)
    assert str(caught.value) == why


@pytest.mark.parametrize("number", [2**64, -(2**63) - 1])
def test_encode_rejects_integer_out_of_range(number: int) -> None:
    with pytest.raises(OverflowError):
        encode(GOOD._replace(number=number))


def test_encode_rejects_reference_cycle() -> None:
    loop: dict[str, Any] = {}
    loop["again"] = loop
    with pytest.raises(TypeError, match="more than 64 levels"):
        encode(GOOD._replace(anything=loop))


# --- classes -------------------------------------------------------------------------------------


def test_kind_can_be_registered_only_once() -> None:
    with pytest.raises(AssertionError, match="Every already"):
        codec.register_message(KIND)(Every)


@pytest.mark.parametrize(
    ("module", "kind"),
    [("engine.wire.handshake", 8), ("engine.kv.messages", 229), ("engine.replicated.calls", 144)],
)
def test_kind_must_be_listed_for_the_package(module: str, kind: int) -> None:
    with pytest.raises(AssertionError, match=f"KINDS has no kind {kind} for {module}"):
        codec.register_message(kind)(type("New", (Record,), {"__module__": module}))


def test_table_has_each_kind_once_and_those_in_use_are_registered() -> None:
    used, free = (
        codec.parse_kinds(" ".join(column)) for column in zip(*codec.KINDS.values(), strict=True)
    )
    assert sorted([*used, *free, *codec.TEST_KINDS]) == [*range(1, 256)]
    assert sorted(used) == [encode(message)[0] for message in sample_messages()]


class Base(Record):
    a: int


class Inheriting(Base):
    pass


class Bare(Record):
    a: int
    b = 2


class HiddenBare(Record):
    a: int
    _b = 2


class Plain:
    a: int


class Code(Record):
    """Everything that a message class may have besides fields."""

    a: int = 3

    class Inner:
        pass

    @property
    def twice(self) -> int:
        return 2 * self.a

    @classmethod
    def make(cls) -> Code:
        return cls(1)

    @staticmethod
    def one() -> int:
        return 1


@pytest.mark.parametrize(
    ("cls", "why"),
    [
        (record("Private", a=int, _b=int), "Private._b: a private field"),
        (Inheriting, "Inheriting.a is not annotated in the class itself"),
        (Bare, "Bare.b is not annotated, so it is not a field"),
        (HiddenBare, "HiddenBare._b is not annotated, so it is not a field"),
        (Plain, "Plain is not a Record"),
        (int, "int is not a Record"),
    ],
)
def test_class_with_hidden_data_is_not_registered(cls: type, why: str) -> None:
    before = codec.registered_messages()
    with pytest.raises(TypeError, match=why):
        codec.register_message(LENT)(cls)
    assert codec.registered_messages() == before
    if cls is not int:
        with pytest.raises(TypeError, match=rf"^Outer\.f: .*{cls.__name__}"):
            schema.schema_of(record("Outer", f=tuple[cls, ...]))


def test_class_with_methods_can_be_registered() -> None:
    with lent(Code):
        assert same(decode(*encode(Code.make())), Code(1))


@pytest.mark.parametrize(
    "hint",
    [
        list,
        list[int],
        set[int],
        tuple,
        dict,
        dict[float, int],
        dict[bool, int],
        dict[tuple[int, int], int],
        dict[Step, int],
        dict[str, list[int]],
        int | str,
        int | str | None,
        None,
        type(None),
        object,
        Record,
        ClassVar[int],
        complex,
        Named,
        "Nowhere",
        "tuple[Nowhere, ...]",
        "1 +",
        ["int"],
        Tree | Step,
    ],
    ids=repr,
)
def test_unsupported_annotation_is_rejected(hint: Any) -> None:
    for cls in (record("Outer", a=int, f=hint), record("Outer", a=int, f=tuple[hint, ...])):
        with lent(cls):
            for _ in range(2):  # it is refused every time
                with pytest.raises(TypeError, match=r"^Outer\.f: "):
                    encode(cls(1, 2))
                with pytest.raises(TypeError, match=r"^Outer\.f: "):
                    decode(LENT, b"\x92\x01\x02")


def test_rejected_class_leaves_no_partial_schema() -> None:
    """The classes that it contains leave none either, since they may contain the rejected one."""
    inner = record("Inner", f=list)
    outer = record("Outer", good=record("Good", f=int), bad=inner)
    before = dict(schema.schemas)
    for _ in range(2):
        with pytest.raises(TypeError, match=r"^Outer\.bad: Inner\.f: .*list"):
            schema.schema_of(outer)
    assert schema.schemas == before


# --- random bytes --------------------------------------------------------------------------------


def mutated(rng: random.Random, body: bytes) -> bytes:
    data = bytearray(body)
    for _ in range(rng.randrange(1, 4)):
        place = rng.randrange(len(data) + 1)
        what = rng.randrange(3)
        if what == 0 and place < len(data):
            data[place] = rng.randrange(256)
        elif what == 1:
            data[place:place] = rng.randbytes(rng.randrange(1, 5))
        else:
            del data[place : place + rng.randrange(1, 5)]
    return bytes(data)


@pytest.mark.parametrize("good", [GOOD, FULL], ids=lambda good: type(good).__name__)
def test_random_bytes_raise_only_decode_error(good: Any) -> None:
    rng = random.Random(1)
    kinds = sorted(codec.registered_messages())
    own, body = encode(good)
    accepted = 0
    for round_number in range(ci_or_full(10_000, 1_000_000)):
        noise = rng.randbytes(rng.randrange(40)) if round_number % 2 else mutated(rng, body)
        kind = rng.choice(kinds) if round_number % 2 else own
        try:
            value = decode(kind, noise)
        except DecodeError:
            continue
        accepted += 1
        assert same(decode(*encode(value)), value)
    assert accepted > 0, "mutation never left a whole message: the fuzzer is too coarse"
