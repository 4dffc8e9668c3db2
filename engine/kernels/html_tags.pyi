"""Rewrites the tags of an HTML page by their names, before the page is parsed
(`ext/inputs/html_tags.pyx`).

The integer constants are the actions that a `TagRewriter` can apply to a tag. A tag has a *hint* if
one of its attributes may matter to the caller, such as `style="display:none"`.
"""

from collections.abc import Sequence

LINE_END: bytes
"""The marker that is written for a line break inside a paragraph. It is the Unicode noncharacter
U+FDD0."""
HINTED: str
"""Name of the attribute that is added to each start tag that matches one of the `hints`, so that
the element can be found after parsing. Self-closing tags do not get it."""
KEEP: int
"""Action for a tag: keep it, unless it is self-closing, like `<script/>`."""
REMOVE: int
LINE: int
"""Action for a tag: replace it with the marker `LINE_END`."""
BLOCK: int
"""Action for a tag: replace it with a `div` tag."""
PREFORMATTED: int
"""Action for a tag such as `pre`: keep it unless it is self-closing, and up to its end tag turn
line feeds into `LINE_END` and tabs into spaces."""

INLINE: int
"""Action for a tag such as `span`: remove it, and keep its content.

An element that matches one of the `hints` keeps its tags, and so do elements of the same name
inside it. If such an element is never closed, no inline tag of the page is removed, because the
parser needs them to find its end.
"""
LINK: int
"""Action for a link: treat it as `INLINE`. If its text is superscript or begins with a digit, as a
footnote mark does, also write the word separator U+FDD4 before it."""
SUPERSCRIPT: int
"""Action for `sup`: treat it as `INLINE`, and mark its text by writing U+FDD2 before the start tag
and U+FDD3 before the end tag."""

class TagRewriter:
    """Rewrites the tags of HTML pages. Its rules map up to 64 tag names, which match in any case,
    to actions such as `REMOVE` or `INLINE`."""

    def __init__(self, rules: dict[str, int], hints: Sequence[tuple[str, str]] = ()) -> None:
        """Create a rewriter with `rules`, the action for each tag name.

        `hints` has up to 32 pairs (attribute, text). A tag matches a hint if that attribute's value
        contains the text, ignoring case and white space. The texts must be in lower case.
        """

    def rewrite(self, source: bytes) -> tuple[bytes, list[str]]:
        """Return the rewritten page, and those tag names from the rules that may still occur in it.

        The names of well-formed inline tags are not listed. `HINTED` is appended if any tag matches
        a hint. A tag is left unchanged if it contains "<", or a quote that does not follow "=". The
        time is linear in the size of the page.
        """
