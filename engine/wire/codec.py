"""Message codec: registered messages to msgpack and back, with strict types and no extension types.

A message class is a `Record` registered under a kind of `KINDS`. Its body is the msgpack array of
its fields, in order. Decoding trusts nothing: the array must have exactly the class's fields, each
of the annotated type, and any error is raised as `DecodeError`. Encoding checks the same types and
raises TypeError, so that no value is left out or sent as another type. Decoded values are new
objects in all their parts.

Field types, nested at will:

| annotation | encoded as |
|---|---|
| `int`, `float`, `str`, `bytes`, `bool` | itself |
| `X | None` | nil, or as X |
| `tuple[X, ...]`, `tuple[X, Y]` | an array |
| `dict[K, X]`, where K is `str`, `int` or `bytes` | a map, in the order of the dict |
| a `Record` class, registered or not | the array of its fields |
| `AnyMessage`: any registered message | the array of its kind and the array of its fields |
| `Any`: None, the types of the first line, and tuples and dicts of them | itself |

An int is not a float, a bool is not an int, and a record is not a tuple: types are exact. Integers
lie in [-2^63, 2^64). The size of arrays and maps is limited (`LENGTH_MAX`, `INT_KEYS_MAX` of
`engine.wire.schema`), and so is the depth of records in records (`DEPTH_MAX`).

A field is public and annotated; everything else in the class must be code. Any other class raises
TypeError when it is registered, or, if only its annotations or nested records are invalid, on each
attempt to encode or decode it.

Strings are UTF-8; bytes that are not UTF-8 are encoded as lone surrogates (PEP 383), because most
strings here are paths, and a path may be any bytes.

Worked example::

    class Step(Record):                 @register_message(250)
        name: str                       class Batch(Record):
        after: int | None                   steps: tuple[Step, ...]
                                            seen: dict[str, int]
                                            last: AnyMessage

    encode(Batch((Step("a", None),), {"b": 2}, Welcome(3, 4)))     # Welcome is of kind 4

is 250 and::

    93                      an array of three fields
    91  92 a1 61 c0         steps: an array of one; a Step: "a", nil
    81  a1 62 02            seen: a map of one entry
    92 04  92 03 04         last: kind 4; its fields
"""

from __future__ import annotations

from collections.abc import Callable

import msgpack  # type: ignore[import-untyped]

from engine.static_typing import NoReturn
from engine.wire.schema import (
    LENGTH_MAX,
    AnyMessage,
    RawMap,
    SchemaError,
    check_fields,
    class_by_kind,
    kind_by_class,
    schema_of,
    schemas,
)

__all__ = [
    "AnyMessage",
    "DecodeError",
    "decode",
    "decode_as",
    "encode",
    "register_message",
    "registered_messages",
]


KINDS = {
    # package: (kinds in use, free kinds)
    "engine.wire": ("1-7", "8-15"),
    "engine.mapreduce": ("16-22 32-38 64-75", "23-31 39-63"),
    "engine.labs.locks": ("80-85", "86-95"),
    "engine.labs.views": ("96-98", "99-111"),
    "engine.labs.primary_backup": ("112-117", "118-127"),
    "engine.raft": ("128-134 140", "135-139 141"),
    "engine.replica": ("142-158 204-205 208 210-215", "209"),
    "engine.kv": ("159-181 183 199-202 216-219", "182"),
    "engine.shards": ("184-198 203 206-207 220-223 225-226", "224 227-228"),
    "engine.replicated": ("76-79 229", ""),
}
"""Registry of message kinds, the numbers that identify message classes on the wire, by the package
that defines them.

A kind that was released keeps its meaning. A package may take free kinds from another, except those
of the handshake (1-15).
"""
TEST_KINDS = range(230, 256)

_packer = msgpack.Packer(unicode_errors="surrogateescape")
"""The msgpack packer that all threads share, because creating one takes twice as long as using it.
Sharing is safe: packing holds the GIL, or the packer's own lock in free-threaded Python."""


class DecodeError(ValueError):
    """Bytes from a peer or a file are not exactly one message of a known kind."""


def parse_kinds(text: str) -> list[int]:
    """Expand a list of message kinds as written in `KINDS`: "1-3 7" becomes [1, 2, 3, 7]."""
    spans = [span.partition("-") for span in text.split()]
    return [kind for first, _, last in spans for kind in range(int(first), int(last or first) + 1)]


_PACKAGES = {kind: package for package, (used, _) in KINDS.items() for kind in parse_kinds(used)}


def register_message[T: type](kind: int) -> Callable[[T], T]:
    """Register a `Record` class as the message of this kind, once per program.

    Raises TypeError for a class with a private field, or with data that is not annotated.
    """

    def register(cls: T) -> T:
        is_listed = kind in _PACKAGES and cls.__module__.startswith(f"{_PACKAGES[kind]}.")
        assert is_listed or kind in TEST_KINDS, f"KINDS has no kind {kind} for {cls.__module__}"
        assert kind not in class_by_kind, f"kind {kind} is {class_by_kind[kind].__name__} already"
        check_fields(cls)
        class_by_kind[kind] = cls
        kind_by_class[cls] = kind
        return cls

    return register


def registered_messages() -> dict[int, type]:
    """Return all message classes of the program by kind."""
    return dict(class_by_kind)


def encode(value: object) -> tuple[int, bytes]:
    """Return (kind, body) of a registered message; TypeError if a value does not match its
    annotation.

    Integers out of range raise OverflowError, strings that cannot be encoded UnicodeEncodeError.
    """
    cls = type(value)
    kind = kind_by_class.get(cls)
    if kind is None:
        raise TypeError(f"{cls.__name__} is not a registered message")
    try:
        fields = (schemas.get(cls) or schema_of(cls)).dump(value, 0)
    except SchemaError as error:
        raise TypeError(str(error)) from None
    body: bytes = _packer.pack(fields)
    return kind, body


def decode(kind: int, body: bytes | memoryview) -> object:
    """Decode the body of a message of this kind. Raises `DecodeError` unless it is exactly one
    valid message."""
    cls = class_by_kind.get(kind)
    if cls is None:
        raise DecodeError(f"there is no message of kind {kind}")
    schema = schemas.get(cls) or schema_of(cls)
    try:
        return schema.load(_unpack(cls, body), 0)
    except SchemaError as error:
        raise DecodeError(str(error)) from None


def decode_as[M](cls: type[M], body: bytes | memoryview) -> M:
    """Decode `body` as a message of the registered class `cls`. Raises `DecodeError` unless it is
    exactly one valid message."""
    message = decode(kind_by_class[cls], body)
    assert isinstance(message, cls)
    return message


def _unpack(cls: type, body: bytes | memoryview) -> object:
    try:
        return msgpack.unpackb(
            body,
            use_list=False,
            unicode_errors="surrogateescape",
            max_array_len=min(len(body), LENGTH_MAX),
            max_ext_len=0,
            ext_hook=_refuse_extension,
            object_pairs_hook=RawMap,
            strict_map_key=False,  # `schema` checks keys before they are hashed
        )
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        # The library raises ValueErrors; the others can occur in cases that it does not check.
        raise DecodeError(f"{cls.__name__}: not msgpack: {error}") from None


def _refuse_extension(code: int, data: bytes) -> NoReturn:
    raise ValueError(f"extension type {code}")
