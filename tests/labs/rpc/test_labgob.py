"""The three tests of MIT's labgob, by name, applied to this project's messages.

Labgob wraps Go's encoder to warn of two traps: fields that begin with a small letter are omitted,
and zero values are not sent, so that a reader's old values survive. This codec has neither trap.
"""

from __future__ import annotations

from typing import Any

import pytest

from engine.record import Record
from engine.wire import codec, schema
from engine.wire.codec import AnyMessage, decode, encode, register_message

pytestmark = pytest.mark.labgob


class T1(Record):
    """Only sent within messages, so it has no kind number."""

    int0: int
    int1: int
    string0: str
    string1: str


@register_message(240)
class T3(Record):
    int999: int


@register_message(241)
class T2(Record):
    slice: tuple[T1, ...]
    map: dict[int, T1 | None]
    t3: AnyMessage


@register_message(242)
class Everything(Record):
    """The four values that the lab encodes one after the other."""

    x0: int
    x1: int
    t1: T1
    t2: T2


@register_message(243)
class Default(Record):
    """Fields default to the zero value of their type."""

    number: int = 0
    real: float = 0.0
    flag: bool = False
    text: str = ""
    data: bytes = b""
    many: tuple[int, ...] = ()
    perhaps: int | None = None
    map: dict[str, int] = {}  # noqa: RUF012 (shared on purpose: a reader must not get this one)


def test_gob() -> None:
    """The lab encodes 0, 1, a struct, and a struct with a slice, a map to pointers and an interface
    value.

    All are decoded to equal values without an error. Beyond the lab, the classes must be equal at
    all levels, because a record compares equal to a tuple; and the bytes must not contain anything
    else.
    """
    t1 = T1(0, 1, "", "6.5840")
    t2 = T2((T1(0, 0, "", ""), t1), {99: t1, 0: None}, T3(999))
    sent = Everything(0, 1, t1, t2)
    back = decode(*encode(sent))
    assert back == sent
    found = (back, back.t1, back.t2, *back.t2.slice, back.t2.map[99], back.t2.t3)
    assert [type(part) for part in found] == [Everything, T1, T2, T1, T1, T1, T3]
    assert type(back.t2.map) is dict
    assert list(back.t2.map) == [99, 0]
    assert back.t2.t3.int999 == 999
    kind, body = encode(sent)
    with pytest.raises(codec.DecodeError):
        decode(kind, body + b"\0")


def private(name: str) -> Any:
    space = {"__annotations__": {"Public": int, name: int}, "__module__": __name__}
    return type("Key", (Record,), space)


def test_capital() -> None:
    """In the lab, a slice of maps whose key struct has an unexported field is reported once.

    There it is a line of output, and the field is omitted nevertheless. This codec raises a
    TypeError with class and field, when the class is registered or, if it is nested in a message,
    whenever that is encoded or decoded: no byte is ever sent. An attribute without an annotation,
    which would not be a field and be omitted, is refused as well, and so is a record as a key.
    """
    before = codec.registered_messages()
    with pytest.raises(TypeError, match=r"^Key\._yes: a private field cannot be encoded$"):
        register_message(244)(private("_yes"))

    class Unannotated(Record):
        yes: int
        no = 7

    with pytest.raises(TypeError, match=r"^Unannotated\.no is not annotated"):
        register_message(244)(Unannotated)
    assert codec.registered_messages() == before

    for inner in (tuple[dict[str, private("_yes")], ...], tuple[dict[private("_yes"), int], ...]):
        space = {"__annotations__": {"maps": inner}, "__module__": __name__}
        holder = type("Holder", (Record,), space)
        with pytest.raises(TypeError, match=r"^Holder\.maps: .*Key"):
            schema.schema_of(holder)


def test_default() -> None:
    """In the lab, a struct of default values that is decoded into one containing 99 is reported,
    since 99 survives.

    This codec does not decode into existing objects. All decoded objects are new, and zeros are
    sent like other values, so a reader's old values can neither survive nor change.
    """
    held = Default(99, 99.0, True, "99", b"99", (99,), 99, {"99": 99})
    kind, body = encode(Default())
    back = decode(kind, body)
    assert back == Default()
    assert body[0] == 0x90 + len(Default._fields), "zeros travel"
    assert held == Default(99, 99.0, True, "99", b"99", (99,), 99, {"99": 99})
    back.map["99"] = 99
    assert decode(kind, body).map == {}
    assert Default().map == {}
