"""`Closeable`: a base class for objects that a `with` block closes at its end."""

from __future__ import annotations

from engine.static_typing import Self

__all__ = ["Closeable"]


class Closeable:
    """A context manager that returns itself and calls `close` at the end of the block."""

    __slots__ = ()

    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
