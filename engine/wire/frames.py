"""Encoding and decoding of whole frames: a message together with its header (`envelope`).

The first message of each class goes through `engine.wire.codec`. A class is *plain* if it consists
only of ints, bools, bytes, and tuples and records of those. Later messages of a plain class go
through compiled code, `engine.kernels.plain_messages`, which gives the same results several times
as fast.
"""

from __future__ import annotations

from functools import partial

from engine.kernels.plain_messages import Layout, pack_frame, unpack_frame
from engine.wire import codec, envelope
from engine.wire.schema import PlainShape, kind_by_class, schema_of

_layouts_by_class: dict[type, tuple[int, Layout]] = {}
_layouts_by_kind: dict[int, Layout] = {}
_examined_classes: set[type] = set()

decode_plain_frame = partial(unpack_frame, _layouts_by_kind)
"""Fast decoder, called with a frame and the expected cluster number. It returns (kind, link number,
message), or None if the frame must take the general way through `envelope.unpack` and
`decode_body`."""


def encode_frame(value: object, cluster: int, link: int) -> bytes:
    """Encode a registered message with its envelope; raises as `codec.encode` does."""
    frame = pack_frame(_layouts_by_class, value, cluster, link)
    if frame is None:
        kind, body = codec.encode(value)
        frame = envelope.pack(kind, cluster, link, body)
        _examine(type(value))
    return frame


def decode_body(kind: int, body: bytes | memoryview) -> object:
    """Return the message in the body of a frame. Raises DecodeError."""
    value = codec.decode(kind, body)
    _examine(type(value))
    return value


def _examine(cls: type) -> None:
    """Register a message class with the compiled encoder and decoder, if they support the types of
    all its fields."""
    if cls not in _examined_classes:
        _examined_classes.add(cls)
        if (shape := schema_of(cls).plain_shape) is not None:
            kind, layout = kind_by_class[cls], _layout(*shape)
            _layouts_by_class[cls], _layouts_by_kind[kind] = (kind, layout), layout


def _layout(python_type: type, parts: tuple[PlainShape, ...]) -> Layout:
    return Layout(python_type, tuple([_layout(*part) for part in parts]))
