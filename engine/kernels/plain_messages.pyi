"""Fast path that encodes and decodes simple messages, with their envelope, in one pass
(`ext/io/plain_messages.pyx`).

A message is *plain* if it consists only of non-negative integers, booleans, byte strings, and
arrays and records of those, as Raft's frequent messages do. For anything else, including invalid
input, the functions return None. The caller then falls back to `engine.wire.codec`, which gives the
result or the error.
"""

class Layout:
    """Describes the type of a message or of one of its fields, for the fast codec.

    `python_type` is `int`, `bool`, `bytes`, `tuple` or a record class; other types raise TypeError.
    For a tuple, `parts` has one layout, that of all its items. For a record class, `parts` has the
    layouts of its fields.
    """

    def __init__(self, python_type: type, parts: tuple[Layout, ...] = ()) -> None: ...

def pack_frame(
    layouts: dict[type, tuple[int, Layout]], value: object, cluster: int, link: int
) -> bytes | None:
    """Encode the message `value` behind a header with the numbers `cluster` and `link` (see
    `engine.wire.envelope`). Returns None if this fast path cannot encode it.

    `layouts` maps each message class to its kind (the number that identifies it in the header) and
    its `Layout`.
    """

def unpack_frame(
    layouts: dict[int, Layout], frame: bytes, cluster: int
) -> tuple[int, int, object] | None:
    """Decode a message with its header (see `engine.wire.envelope`). Return (number of the
    message's kind, the sender's link number, message).

    Returns None if this fast path cannot decode it, or if the header is not addressed to `cluster`.
    `layouts` maps the number of each kind to its `Layout`.
    """
