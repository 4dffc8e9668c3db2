"""Strip the markup of MediaWiki, and scan the XML of its dumps (`ext/inputs/wikitext.pyx`)."""

DEPTH_MAX: int
"""Maximum nesting depth of templates, links and tables. Beyond it, the outermost ones are not
removed, but kept as text."""

CONVERTED_LANGUAGES: tuple[str, ...]
"""The codes of the languages whose wikis use MediaWiki's language converter."""

def strip_markup(source: bytes, hidden: tuple[str, ...] = (), converts: bool = False) -> bytes:
    """Return the prose of a MediaWiki article, as paragraphs with a blank line between them. The
    source and the result are UTF-8.

    It leaves out templates, tables, references, comments, formulas, code, URLs, and links to files,
    categories and other languages. `hidden` has this wiki's names for the namespaces of files and
    categories, in lower case. Markup that is never closed stays as text, except for a comment.

    With `converts`, a rule of the language converter, such as `-{zh-cn:a; zh-tw:b}-`, gives its
    first variant. Superscript is put between U+FDD2 and U+FDD3, for `note_marks.separate_marks`.

    The time is linear in the size of any source, and no recursion is used.
    """

def unescape_xml(data: bytes) -> bytes | None:
    """Replace `&lt;`, `&gt;`, `&quot;` and `&amp;` in the content of an XML element, and return the
    result.

    Returns None if the content needs a real parser: it has any other reference, a "<", or a control
    character other than a tab or a line feed. The encoding is not checked.
    """

def find_tags(data: bytes, tag: bytes) -> list[int]:
    """Return the offsets of all occurrences of `tag` in `data`. The search is fast if the tag's
    first byte is rare in `data`."""
