"""Checksums of the global variables and class attributes of the user's code, which no snapshot and
no model of a class contains."""

from __future__ import annotations

import sys
from types import FunctionType, ModuleType
from typing import Any

from engine.kernels.checksum import crc32c
from engine.replicated.definition import ReplicatedClass
from engine.replicated.json_values import short_repr
from engine.replicated.values import UnsupportedValue, ValueCodec, is_own_module


def encoded(codec: ValueCodec, value: Any) -> bytes:
    """Return the encoding of a value, or its `repr` without an address if it is unsupported."""
    try:
        return codec.pack(value)
    except UnsupportedValue:
        return ascii(short_repr(value).partition(" at 0x")[0]).encode()


class OutsideState:
    """The variables of the user's imported modules. `size` is the size of their encodings."""

    def __init__(self, definition: ReplicatedClass) -> None:
        self._codec, home = definition.codec, definition.cls.__module__
        modules = [one for name, one in [*sys.modules.items()] if is_own_module(name, home)]
        self._owners: list[tuple[str, Any]] = [("the global variable ", one) for one in modules]
        self._owners += [
            (f"the class attribute {name}.", value)
            for module in modules
            for name, value in vars(module).items()
            if isinstance(value, type) and value.__module__ == module.__name__
        ]
        self._checksums: dict[str, int] = {}
        self.size = 0
        self.changes()

    def changes(self) -> list[str]:
        """Return descriptions of the variables that have changed since the last call."""
        data = {
            prefix + name: encoded(self._codec, value)
            for prefix, owner in self._owners
            for name, value in [*vars(owner).items()]
            if not name.endswith("_") and not isinstance(value, type | ModuleType | FunctionType)
        }
        before, self._checksums = self._checksums, {name: crc32c(data[name]) for name in data}
        self.size = sum(map(len, data.values()))
        return [name for name in data if before.get(name) != self._checksums[name]]
