"""Values keep their types through calls and snapshots; others get one sentence."""

import collections
import random
import re
import sys
from contextlib import nullcontext
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from types import ModuleType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support import run

from engine.kernels.checksum import crc32c
from engine.replicated.definition import load_class
from engine.replicated.json_values import from_json, to_json
from engine.replicated.ropes import crc_of, depth_limit, size_of
from engine.replicated.text_values import annotation_of, from_text
from engine.replicated.values import EXTENDED, UnsupportedValue, ValueCodec
from engine.signatures import signature

pytestmark = pytest.mark.new_interpreters  # a test needs the real `subprocess.Popen`
CLASSES = Path(__file__).with_name("example_classes.py")
BOX = load_class(f"{CLASSES}:Box")
codec, examples = BOX.codec, sys.modules[BOX.cls.__module__]

VALUES = [
    *(None, True, -0.0, float("inf"), 1 << 200, -(1 << 64), 2j, "\udc80é", b"\xc7\x00"),
    *((), (1, [2, (3,)]), {1}, frozenset({(1, "a")}), {(1, 2): {None: 1.5}}, {"$base64": 1}),
    *(Decimal("1.10"), Fraction(1, 3), UUID(int=5), date(2030, 1, 2), time(3, 4), timedelta(1, 2)),
    *(datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 10, 27, 2, 30, fold=1)),
    datetime(2030, 6, 1, tzinfo=ZoneInfo("Europe/Berlin")),
    datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET")),
    *(time(1, tzinfo=timezone(timedelta(0), "GMT")), re.I | re.M, re.NOFLAG, re.RegexFlag(1 << 20)),
    time(1, tzinfo=ZoneInfo("Asia/Tokyo")),
    *(collections.deque([1, 2], 5), collections.Counter("abb"), collections.OrderedDict(b=1, a=2)),
    collections.defaultdict(list, {1: [2]}),
    *(examples.Point(1, 2), examples.Priority.HIGH, examples.Account(Decimal(1), {"a"})),
]


@pytest.mark.parametrize("value", VALUES, ids=ascii)
def test_value_keeps_its_type(value):
    packed = codec.pack(value)
    for copy in (
        codec.unpack(packed),
        codec.unpack(packed, is_from_client=True),
        codec.load(codec.save(value)),
        from_json(codec, to_json(codec, value)),
    ):
        assert (type(copy), repr(copy)) == (type(value), repr(value))


KEYS = st.recursive(
    st.none() | st.integers() | st.text(max_size=3) | st.binary(max_size=3),
    lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=3),
    max_leaves=4,
)
NESTED = st.recursive(
    KEYS | st.sets(KEYS, max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)


@given(NESTED)
def test_saved_value_has_the_same_bytes(value):
    copy = codec.load(codec.save([value, value]))
    assert copy == [value, value]
    assert codec.pack(copy[1]) == codec.pack(value)


class Node:
    """Hashed by its identity, so that sets can have large items."""

    def __init__(self, *items):
        self.items = items


@given(st.lists(st.tuples(st.integers(0, 4), st.lists(st.integers(0, 99), max_size=3)), max_size=6))
def test_shared_value_has_the_bytes_and_the_checksum_of_its_copies(steps):
    own, pool = ValueCodec(__name__), [Node(text) for text in ("a" * 2000, "a" * 1999 + "b", 1)]
    for kind, positions in steps:
        items = [pool[-1 - position % len(pool)] for position in positions]
        shapes = items, tuple(items), {*items, "a"}, dict(enumerate(items)), [Decimal(1), *items]
        pool.append(Node(shapes[kind]))
    value = [pool, [pool] * 20]
    expected, piece = own.pack_tree(value), own.plain(value)
    assert (size_of(piece), crc_of(piece, 7)) == (len(expected), crc32c(expected, 7))
    assert own.pack(value, 1 << 40) == own.pack_tree(own.load(own.save(value))) == expected


@pytest.mark.parametrize("wrap", [lambda x: [x], lambda x: {1: x}, lambda x: (x,), Node])
@pytest.mark.parametrize("innermost", [1, [], (), Decimal(1)], ids=repr)
def test_value_is_extended_from_the_depth_that_msgpack_refuses(wrap, innermost):
    own, value, forms = ValueCodec(__name__), innermost, set()
    limit = depth_limit() // (2 if wrap is Node else 1)
    for depth in range(limit + 3):
        value = wrap(value)
        if depth > limit - 4:
            forms.add(is_extended := own.pack(value).startswith(EXTENDED))
            with pytest.raises(UnsupportedValue) if is_extended else nullcontext():
                own.pack_tree(value)
    assert forms == {False, True}


@pytest.mark.parametrize("pair", [lambda x: [x, x], lambda x: Node({Node(x, 1), Node(x, 2)})])
def test_shared_objects_are_encoded_once(pair):
    own, value = ValueCodec(__name__), ["a" * 100_000] * 1000
    for _ in range(100):
        value = pair(value)
    data = own.pack(value)
    assert len(data) < 150_000
    assert crc_of(own.plain(own.unpack(data, is_from_client=True))) == crc_of(own.plain(value))
    assert own.pack(from_json(own, to_json(own, value))) == data


class Summer(tzinfo):
    def utcoffset(self, moment):
        return timedelta(hours=2)


def test_worked_example():
    assert codec.pack((1, "a")).hex(" ") == "93 c7 00 05 01 a1 61"


def test_snapshot_keeps_shared_objects_generators_and_factories():
    account, generator = examples.Account(), random.Random(3)
    accounts = collections.defaultdict(examples.Account, a=account)
    state = [accounts, (account.tags,), [account], bytearray(b"x"), generator]
    accounts, (tags,), (same,), data, copy = codec.load(codec.save(state))
    assert same is accounts["a"]
    assert tags is same.tags
    assert accounts["new"] == examples.Account()
    assert type(data) is bytearray
    assert copy.random() == generator.random()


def test_sets_have_the_same_bytes_with_any_hash_seed():
    code = "from engine.replicated.values import ValueCodec as C; s = set('abcdefg')\n"
    code += "print(C('x').pack([s, {(x, 1) for x in s}]), C('x').save(s))"
    outputs = {run(["env", f"PYTHONHASHSEED={n}", sys.executable, "-c", code]) for n in (1, 2)}
    assert [output.code for output in outputs] == [0]


def cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (object(), "a value of type object, which is not supported"),
        (Path("a"), "PosixPath, which is not supported"),
        (len, "builtin_function_or_method"),
        (type("Items", (list,), {})(), "Items, which is not supported"),
        (collections.defaultdict(lambda: 0), "<lambda>, which is not defined at the top"),
        (cycle(), "contains itself"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unsupported_value_is_named(value, text):
    for encode in (codec.pack, codec.save):
        with pytest.raises(UnsupportedValue, match=text):
            encode([value])


def test_arguments_cannot_name_code():
    with pytest.raises(UnsupportedValue, match="Account"):
        codec.unpack(codec.pack(collections.defaultdict(examples.Account)), is_from_client=True)
    for tag in b"\x02\x03\x04":
        with pytest.raises(UnsupportedValue):
            codec.unpack(b"\x93\xc7\x00%c\xaasubprocess\xa5Popen" % tag)


PLAIN, SLOTS, TUPLE = (
    "@dataclass\nclass T:",
    "@dataclass(slots=True)\nclass T:",
    "class T(NamedTuple):",
)


@pytest.mark.parametrize(
    ("old", "value", "new", "expected"),
    [
        ("T = Enum('T', 'A C')", "T.C", "T = Enum('T', 'A B C')", "<T.C: 3>"),
        ("T = Flag('T', 'A C')", "T.A | T.C", "T = Flag('T', 'A B C')", "<T.A|C: 5>"),
        (
            "T = Enum('T', 'A C')",
            "T.C",
            "T = Enum('T', 'A B')",
            "T.C, a member that the enum lacks",
        ),
        (
            f"{PLAIN} a: int",
            "T(1)",
            f"{PLAIN} a: int; b: list = field(default_factory=list)",
            "b=[]",
        ),
        (f"{SLOTS} a: int", "T(1)", f"{SLOTS} a: int; b: int = 2", "T(a=1, b=2)"),
        (f"{SLOTS} a: int", "T(1)", f"{SLOTS} b: int", "a T without the field b"),
        (f"{SLOTS} a: int", "T(1)", f"{SLOTS} b: int = 2", "a T with the field a"),
        (f"{TUPLE} a: int", "T(1)", f"{TUPLE} a: int; b: int = 2", "T(a=1, b=2)"),
        (f"{TUPLE} a: int", "T(1)", f"{TUPLE} b: int = 2", "a T with the field a"),
    ],
)
def test_value_of_a_changed_class_keeps_its_meaning(monkeypatch, old, value, new, expected):
    def define(source):
        monkeypatch.setitem(sys.modules, "changed", module := ModuleType("changed"))
        imports = "from dataclasses import *; from enum import *; from typing import NamedTuple"
        exec(f"{imports}\n{source}", vars(module))
        return vars(module)

    variables = define(old)
    data = ValueCodec("changed").save(eval(value, variables))
    define(new)
    try:
        found = repr(ValueCodec("changed").load(data, is_old=True))
    except UnsupportedValue as error:
        found = str(error)
    assert expected in found


type Count = int


@pytest.mark.parametrize(
    ("text", "hint", "value"),
    [
        ("7", str, "7"),
        ("None", str | None, None),
        ("7", str | int, 7),
        ("7", str | Count, 7),
        ("false", bool, False),
        ("2030-01-02", date, date(2030, 1, 2)),
        ("90", timedelta, timedelta(seconds=90)),
        ("I|M", re.RegexFlag, re.IGNORECASE | re.MULTILINE),
        ("(1, 2)", examples.Point, examples.Point(1, 2)),
        ("{'1': [0.10]}", dict[str, list[Decimal]], {"1": [Decimal("0.10")]}),
        ("['1', 1]", list, ["1", 1]),
        *[("1.5", int, ValueError), ("(1, 2, 3)", examples.Point, ValueError)],
        *[("URGENT", examples.Priority, ValueError), ("[]", random.Random, ValueError)],
    ],
)
def test_word_is_converted_to_its_annotation(text, hint, value):
    if value is ValueError:
        with pytest.raises(ValueError, match=re.escape(text)):
            from_text(text, hint)
    else:
        assert repr(from_text(text, hint)) == repr(value)


class Labelled(collections.namedtuple("Labelled", "x")):
    pass


def test_named_tuple_with_a_further_attribute_is_refused():
    value = Labelled(1)
    assert ValueCodec(__name__).save(value)
    value.label = "lost"
    with pytest.raises(UnsupportedValue, match="the attribute label, which is not a field"):
        ValueCodec(__name__).save(value)


def test_time_in_a_zone_of_an_own_class_is_refused():
    with pytest.raises(UnsupportedValue, match="zone of type Summer, which has no name"):
        codec.pack(datetime(2030, 1, 1, tzinfo=Summer()))


def test_name_that_only_type_checkers_know_hides_no_other_annotation():
    source = "def rename(name: str, owner: Unknown): pass"
    exec(compile(source, "<class>", "exec", dont_inherit=True), variables := {})
    function = variables["rename"]
    hints = [annotation_of(function, name) for name in signature(function).parameters]
    assert hints == [str, Any]
