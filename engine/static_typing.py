"""Names of `typing` and `collections.abc` for the modules that a small job imports.

Importing `typing`, and with it `re` and `enum`, takes about as long as counting the words of eight
books. Type checkers see the real names; at run time those of `typing` are placeholders for
annotations. Those of `collections.abc` come from the module behind it, which Python has loaded.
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
