"""Names of `typing` for the modules that a small job imports.

Importing `typing`, and with it `re` and `enum`, takes about as long as counting the words of eight
books. Type checkers see the real names; at run time they are placeholders for annotations.
"""

__all__ = [
    "TYPE_CHECKING",
    "Any",
    "BinaryIO",
    "ClassVar",
    "NoReturn",
    "Protocol",
    "Self",
]

TYPE_CHECKING = False

if TYPE_CHECKING:
    from typing import Any, BinaryIO, ClassVar, NoReturn, Protocol, Self
else:

    class Any:
        """Placeholder for `typing.Any`."""

    class ClassVar:
        """Placeholder for `typing.ClassVar`."""

        def __class_getitem__(cls, item):
            return item

    BinaryIO = NoReturn = Self = Any
    Protocol = object
