"""Cheap substitutes for names of `typing` and `collections.abc`, for the modules that a small job
imports.

Importing `typing`, and with it `re` and `enum`, takes about as long as counting the words of eight
books. Type checkers see the real names. At run time the names of `typing` are placeholders that
work only in annotations. Those of `collections.abc` come from `_collections_abc`, which Python has
already loaded at start-up.
"""

__all__ = [
    "TYPE_CHECKING",
    "Any",
    "BinaryIO",
    "Callable",
    "ClassVar",
    "Container",
    "Iterable",
    "Iterator",
    "Mapping",
    "NoReturn",
    "Protocol",
    "Self",
    "Sequence",
]

TYPE_CHECKING = False

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
    from typing import Any, BinaryIO, ClassVar, NoReturn, Protocol, Self
else:
    from _collections_abc import Callable, Container, Iterable, Iterator, Mapping, Sequence

    class Any:
        """Placeholder for `typing.Any`."""

    class ClassVar:
        """Placeholder for `typing.ClassVar`."""

        def __class_getitem__(cls, item):
            return item

    BinaryIO = NoReturn = Self = Any
    Protocol = object
