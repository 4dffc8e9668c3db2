"""The layout of Project Gutenberg's mirrors, and the checks of a book that has no known digest.

Project Gutenberg revises its books and regenerates their files, so a digest that is right today
would refuse the right book tomorrow. The checks here detect an error page, another book and a book
that is cut off. They do not detect changed words.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

from engine.corpora.catalogue import Text

FILE = "pg{ebook}.txt"
LAYOUTS = ("cache/epub/{ebook}/" + FILE, "{ebook}/" + FILE)
"""The possible paths of a book: in a mirror of all of Project Gutenberg, and in a mirror of only
its folder `cache/epub`."""
START = re.compile(rb"\*\*\* ?START OF TH(E|IS) PROJECT GUTENBERG", re.IGNORECASE)
END = re.compile(rb"\*\*\* ?END OF TH(E|IS) PROJECT GUTENBERG", re.IGNORECASE)


class BadEbook(Exception):
    """A book is missing from a source, or its text fails a check."""


def plausibility_error(text: Text, data: bytes) -> str:
    """Check whether `data` could be an edition of the book `text` whose checksum is unknown. Return
    the reason why it cannot be, or "" if it is plausible."""
    expected_size = max(digest.bytes for digest in text.digests.values())
    if not expected_size // 2 <= len(data) <= expected_size * 2:
        return f"has {len(data):,} bytes, about {expected_size:,} are expected"
    try:
        page = data.decode("utf-8")[:4096].casefold()
    except UnicodeDecodeError:
        return "is not UTF-8"
    for phrase in text.opening:
        if phrase.casefold() not in page:
            return f"does not mention {phrase!r} on its first page"
    # A file on disk, or a response without a length, has no other sign of being cut off.
    if START.search(data) and not END.search(data):
        return "is cut off before its line '*** END OF THE PROJECT GUTENBERG EBOOK'"
    return ""


def ebook_error(text: Text, data: bytes) -> str:
    """Check whether `data` could be Project Gutenberg's file of the book `text`. Return the reason
    why it cannot be, or "" if it is plausible."""
    if error := plausibility_error(text, data):
        return error
    if b"[ebook #%d]" % text.ebook not in data[:8192].lower():
        return f"does not say that it is ebook {text.ebook}"
    return ""


def read_books(
    texts: Iterable[Text], read: Callable[[str], bytes | None], paths: Sequence[str]
) -> dict[str, bytes]:
    """Read and check each book of `texts`, and return their contents by file name.

    `paths` are the places to try for a book, with `{ebook}` standing for its number. `read` returns
    the content at a path, or None if there is no such file. The result is empty if the first book
    is missing. Raises BadEbook as soon as a later book is missing or any book fails its check,
    which saves requests.
    """
    books: dict[str, bytes] = {}
    for text in texts:
        tries = (read(path.format(ebook=text.ebook)) for path in paths)
        data = next((data for data in tries if data is not None), None)
        if data is None and not books:
            break
        if data is None:
            raise BadEbook(f"ebook {text.ebook}, {text.title}, is missing")
        if error := ebook_error(text, data):
            raise BadEbook(f"ebook {text.ebook}, {text.title}, {error}")
        books[text.name] = data
    return books
