"""A valid instance of each registered message, made from the annotations of its fields."""

from __future__ import annotations

import types
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import engine
from engine.wire import codec
from engine.wire.handshake import Welcome

SCALARS = {int: 300, float: 1.5, str: "é", bytes: b"\xff", bool: True, type(None): None}
SCALARS |= {Any: (1, {"a": None}), codec.AnyMessage: Welcome(3, 4)}


@cache
def sample_messages() -> list[Any]:
    root = Path(engine.__file__).parent
    for path in sorted(root.rglob("*.py")):
        parts = path.relative_to(root.parent).with_suffix("").parts
        if "testing" not in parts and b"\n@register_message(" in path.read_bytes():
            import_module(".".join(parts))
    classes = sorted(codec.registered_messages().items())
    return [sample(cls) for _, cls in classes if cls.__module__.startswith("engine.")]


def sample(annotation: Any, depth: int = 0) -> Any:
    if annotation in SCALARS:
        return SCALARS[annotation]
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is None:
        hints = get_type_hints(annotation)
        return annotation(*[sample(hints[name], depth + 1) for name in annotation._fields])
    if depth > 3 and (origin is types.UnionType or ... in arguments):  # records may be recursive
        return None if origin is types.UnionType else ()
    parts = [sample(argument, depth) for argument in arguments if argument is not ...]
    return tuple(parts) if origin is tuple else dict([parts]) if origin is dict else parts[0]
