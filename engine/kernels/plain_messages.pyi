"""Frames of plain messages, encoded and decoded in one pass (`ext/io/plain_messages.pyx`).

A message is *plain* if it consists of integers from 0 on, booleans, byte strings, and arrays and
records of those, as the frequent messages of Raft do. For anything else, invalid input included,
the functions return None: `engine.wire.codec` then gives the result or the error.
"""

class Layout:
    """Type of a plain value: `int`, `bool` or `bytes`; `tuple` with the layout of its items as the
    only part; or a record class with the layouts of its fields. TypeError for other types."""

    def __init__(self, python_type: type, parts: tuple[Layout, ...] = ()) -> None: ...

def pack_frame(
    layouts: dict[type, tuple[int, Layout]], value: object, cluster: int, link: int
) -> bytes | None:
    """Return a message in its envelope. `layouts` has the kind and the layout of each class."""

def unpack_frame(
    layouts: dict[int, Layout], frame: bytes, cluster: int
) -> tuple[int, int, object] | None:
    """Return the kind, the link number and the message of a frame for this cluster. `layouts` has
    the layout of each kind."""
