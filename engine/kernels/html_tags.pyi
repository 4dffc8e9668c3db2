"""Rewrite tags of HTML by their names, before a parser gets it (`ext/inputs/html_tags.pyx`)."""

from collections.abc import Sequence

LINE_END: bytes
"""U+FDD0, a noncharacter that stands for a line end inside a block."""
HINTED: str
"""Name of the attribute that is added to each start tag with a hint, except to <name/>."""
KEEP: int
"""Keep the tag, unless it has the form <name/>."""
REMOVE: int
LINE: int
"""Replace the tag with `LINE_END`."""
BLOCK: int
"""Replace the tag with that of a `div`."""
PREFORMATTED: int
"""Like `KEEP`. Up to the end tag, line feeds become `LINE_END` and tabs become spaces."""

INLINE: int
"""Remove the tag, unless it belongs to an element with a hint, or to one of its name inside that.

If such an element is not closed, no inline tag is removed, since the parser needs them to end it.
"""
LINK: int
"""Like `INLINE`. Write U+FDD4 before its text if that is superscript or begins with a digit."""
SUPERSCRIPT: int
"""Like `INLINE`. Write U+FDD2 before the start tag, and U+FDD3 before the end tag."""

class TagRewriter:
    """Applies one of the actions above to the tags of at most 64 names, in any case."""

    def __init__(self, rules: dict[str, int], hints: Sequence[tuple[str, str]] = ()) -> None:
        """A tag has a hint (attribute, text) if that attribute's value contains the text.

        There are at most 32. Texts are in lower case, and white space in values is ignored.
        """

    def rewrite(self, source: bytes) -> tuple[bytes, list[str]]:
        """Return the new source, and the names in the rules whose tags it may still have.

        The names lack those of well-formed inline tags, and end with `HINTED` if a tag has a hint.
        A tag stays as it is if it contains "<", or a quote that does not follow "=". The time is
        linear in the size.
        """
