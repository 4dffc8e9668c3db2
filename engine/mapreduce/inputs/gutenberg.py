"""Removes the licence that Project Gutenberg puts around a book, and the credits of its producers.

A *start marker* such as `*** START OF THE PROJECT GUTENBERG EBOOK … ***` ends the header, and an
*end marker* begins the footer. In real files, markers can be misplaced, and prefaces can follow
them. So the text outside the markers is removed only as far as it reads like a licence, which means
that one of `_LICENCE_WORDS` occurs every few lines.

Up to 256 bytes of other text after the licence, and 2 KiB in the header, are removed with it. All
this also applies to HTML editions, and to text that was extracted from other formats.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterator

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.document_counts import DOCUMENTS, STRIPPED
from engine.mapreduce.messages import InputNote

HEADER_BYTES = 64 << 10
"""Maximum size of Project Gutenberg's header or footer. Real ones have up to 30 KB in HTML
editions."""
_MARKER_BYTES = 1024
"""Maximum size of the line that marks the start or end of a book, such as `*** START OF THE PROJECT
GUTENBERG EBOOK … ***`. It includes the book's title, and so may be wrapped over several lines."""
_GAP_BYTES = 1024
"""A licence is assumed to have ended if none of `_LICENCE_WORDS` occurs within this many bytes."""
_LICENCE_BYTES = range(4 << 10, 48 << 10)
"""The plausible sizes of Project Gutenberg's licence. If a header or footer has both a passage that
reads like the licence and other text, that passage is removed only if its size is in this range."""
_TITLE_BYTES, _REMARK_BYTES = 2048, 256
"""How many bytes of text other than the licence are removed with a header (such as the title), and
with a footer."""
_CREDITS_BYTES = 1536
"""Credits such as "Produced by …" are looked for only within this many bytes after a line that
marks the start or end of a book."""
_CREDIT_LINES = 8
_LICENCE_WORDS = (
    b"gutenberg", b"etext", b"ebook", b"electronic", b"licen", b"copyright", b"donat", b"refund",
    b"warrant", b"small print", b"damages", b"ftp", b"www.",
)  # fmt: skip

_HINTS = (b"Project Gutenberg", b"PROJECT GUTENBERG")
_SMALL_PRINT = b"SMALL PRINT"
"""A phrase in the start marker of old books. Like `_HINTS`, it is searched with `bytes.find` first,
which is far faster than the full pattern."""
_NAME = rb" OF (?:THE |THIS )?(?:COPYRIGHTED )?PROJECT GUTENBERG"
# The title may go on in further lines, the last of which then has the closing stars.
_TITLE = rb"(?:[^\n*<]{0,300}(?:\n[^\n*<]{2,200}){1,2}\*\*\*)?"
_marker = re.compile(
    rb"(?:\xef\xbb\xbf)?[ \t]{0,40}+(?:"
    rb"(?P<start>\*\*\* ?START" + _NAME + _TITLE + rb"|\*?END[* ]?THE SMALL PRINT)"
    rb"|(?P<end>\*\*\* ?END" + _NAME + _TITLE + rb")"
    rb'|[*"\[ ]{0,20}(?:End|END|The [Ee]nd|This is the end|You have reached the end)'
    rb"(?i: (?:of)? *(?:the|this|a)? *Project Gutenberg)"
    rb"(?:[^\n<]{0,200}\n(?=[^\n*<]{2,80}\n\r?\n))?"
    rb")[^\n<]{0,300}(?:</\w{1,9}>){0,9}\r?\n?"
)
_markup = re.compile(rb"<(style|script)\b.*?(?:</\1>|\Z)|<[^<>]*>|(?<=[\s>])\s+", re.DOTALL)

_MADE = rb"(?:produced|prepared|transcribed|scanned|typed|proofed|proof-?read|digiti[sz]ed|created)"
_first_credit = re.compile(rb"\W*(?:produced|prepared|credits?)(?: by|:)")
_credit = re.compile(
    rb"project\s+gutenberg|pgdp\.net|distributed\s+proofread|proofreading\s+team|"
    rb"^\W*(?:this |the )?(?:e-?text|e-?book|electronic edition)\b[^\n]{0,30}?" + _MADE + rb"|"
    rb"^\W*(?:scanned|proof-?read|transcribed from the .{0,80}edition)(?: and \w+)? by\b|"
    rb"^note: images of the original",
    re.MULTILINE,
)
_CREDIT_HINTS = (b"gutenberg", b"pgdp", b"proof", b"text", b"book", b"edition", b"scan", b"images")
_goes_on = re.compile(
    rb"https?:|www\.|@|proofread|archive|librar|images|\.(?:htm|zip|txt)|\bocr\b|donated|^ +or\s*$"
)
_paragraph = re.compile(rb"(?:[ \t]*+\S.*+\n?)++")


def strip_licence(
    source: Source, path: str = "", note: Callable[[InputNote], object] = id
) -> Iterator[bytes]:
    """Yield the text of a document without Project Gutenberg's headers, footers and credits. The
    document may hold several books.

    `note` receives an `InputNote` if the document has a marker.
    """
    data, marker = _look_ahead(source)
    is_marked = False
    if marker and marker["start"]:
        has_book = data[marker.end() : marker.end() + _MARKER_BYTES].strip()
        kept = _without_licence(data[: marker.start()], _TITLE_BYTES if has_book else _REMARK_BYTES)
        source.read(marker.start())
        yield kept
    while marker := (yield from _until_marker(source, is_marked)):
        before = source.read(marker.end())[: marker.start()]
        if marker["start"]:
            yield before[: len(before) - _evident(_licence_size(before, backwards=True))]
        elif _remove_footer(source, marker):
            yield _without_last_credit(before)
        else:
            stands_for_start = marker["end"] and not is_marked and _is_header(before)
            yield b"" if stands_for_start else before
        is_marked = True
        source.unread(_without_credits(source.read(2 * _CREDITS_BYTES)))
    if is_marked:
        note(InputNote(DOCUMENTS, STRIPPED, 1))


def may_have_marker(text: bytes) -> bool:
    """Return whether a text may contain a start or end marker of Project Gutenberg. This quick test
    misses no marker, but may return True for a text without one."""
    return any(hint in text for hint in (*_HINTS, _SMALL_PRINT))


# --- markers -------------------------------------------------------------------------------------


def _look_ahead(source: Source) -> tuple[bytes, re.Match[bytes] | None]:
    """Return the next bytes of a source without consuming them, and the match of the first line
    within `HEADER_BYTES` that marks the start or end of a Project Gutenberg book, or None."""
    data = source.fill(HEADER_BYTES + 2 * _MARKER_BYTES)
    return data, _find(data, 0, HEADER_BYTES, True)


def _until_marker(source: Source, is_book: bool) -> Generator[bytes, None, re.Match[bytes] | None]:
    """Yield a text until the next line that marks the start or end of a Project Gutenberg book is
    near, and return the match of that line.

    The last `HEADER_BYTES` or more before that line stay unread in `source`, since they may be a
    header. The match's positions are relative to the first unread byte. If there is no such line,
    all text is yielded, and None is returned. With `is_book`, a credit at the very end of the text
    is then removed.
    """
    searched, size = 0, PIECE_BYTES + HEADER_BYTES
    while True:
        data = source.fill(size + _MARKER_BYTES)
        is_last = len(data) < size + _MARKER_BYTES
        marker = None if searched else _marker.match(data)  # which `_look_ahead` may have found
        if marker := marker or _find(data, searched, len(data) if is_last else size, False):
            return marker
        if is_last:
            source.read(len(data))
            yield _without_last_credit(data) if is_book else data
            return None
        yield source.read(PIECE_BYTES)
        searched = HEADER_BYTES


def _find(data: bytes, start: int, end: int, expects_licence: bool) -> re.Match[bytes] | None:
    """Return the first start or end marker whose key phrase, such as "PROJECT GUTENBERG", begins in
    bytes [start, end) of `data`, or None."""
    found = None
    for hint in (*_HINTS, _SMALL_PRINT):
        if hint == _SMALL_PRINT and not expects_licence:  # which saves a pass over most text
            break
        at = start - 1
        while (at := data.find(hint, at + 1, end + len(hint) - 1)) >= 0:
            near = max(0, at - 100)  # a marker begins a line, or follows a tag of HTML
            begin = max(data.rfind(b"\n", near, at), data.rfind(b">", near, at)) + 1
            if (begin or not near) and (match := _marker.match(data, begin)):
                found, end = match, begin
                break
            expects_licence = True
    return found


# --- the licence ---------------------------------------------------------------------------------


def _remove_footer(source: Source, marker: re.Match[bytes]) -> bool:
    """Skip the licence that follows `marker`, the line that ends a Project Gutenberg book. Return
    True if the whole footer was removed, and False if it has other text, which stays in the source.
    """
    data, following = _look_ahead(source)
    if not following and len(data) > HEADER_BYTES:
        source.read(_evident(_licence_size(data[:HEADER_BYTES])))
        return False
    if not following:
        slack = _REMARK_BYTES
    elif following["start"]:
        slack = _TITLE_BYTES
    else:  # usually the marker with stars follows that without; else a book may be between them
        slack = _REMARK_BYTES if following["end"] and not marker["end"] else 0
    kept = _without_licence(source.read(following.start() if following else len(data)), slack)
    source.unread(kept)
    return not kept


def _without_licence(text: bytes, slack: int) -> bytes:
    """Return the header or footer of a Project Gutenberg book without the passages at its beginning
    and end that read like the licence.

    If at most `slack` bytes of other text remain, such as the title, these are dropped too, and b""
    is returned. Nothing that is too long to be the licence is removed.
    """
    first, last = _licence_ends(text, slack)
    is_licence = len(text[first : len(text) - last].strip()) <= slack
    if not is_licence and b"</" in text:
        visible = _markup.sub(b"", text)
        is_licence = len(visible) - sum(_licence_ends(visible, slack)) <= slack
    if is_licence and len(text) < _LICENCE_BYTES.stop:
        return b""
    return text[_evident(first) : len(text) - _evident(last)]


def _licence_ends(text: bytes, slack: int) -> tuple[int, int]:
    first = _licence_size(text)
    return first, _licence_size(text[first:], backwards=True) if slack else 0


def _evident(size: int) -> int:
    """Return how many bytes may be removed from a passage of `size` bytes that reads like a
    licence: all of them if that is a plausible size for a licence, and otherwise 0. A shorter or
    longer passage may be part of the book."""
    return size if size in _LICENCE_BYTES else 0


def _licence_size(text: bytes, backwards: bool = False) -> int:
    """Return how many bytes at the beginning of a text, or at its end, read like a licence."""
    step = -1 if backwards else 1
    lower = (text[-HEADER_BYTES:] if backwards else text).lower()[::step]
    size = 0
    while True:
        places = (lower.rfind(word[::step], size, size + _GAP_BYTES) for word in _LICENCE_WORDS)
        if (at := next((at for at in places if at >= 0), -1)) < 0:
            break
        size = at + 1
    line_end = lower.find(b"\n", size, size + _GAP_BYTES)
    if not size or line_end < 0:
        return size
    return line_end if backwards else line_end + 1  # a newline belongs to the line before it


def _is_header(text: bytes) -> bool:
    return len(text) <= (_TITLE_BYTES if b"Project Gutenberg" in text else _REMARK_BYTES)


# --- credits -------------------------------------------------------------------------------------


def _without_credits(text: bytes) -> bytes:
    """Remove the paragraphs that credit the producers of an e-book, such as "Produced by …", from
    `text`, the beginning of the book. Return the rest."""
    lower, kept, done = text.lower(), [], 0
    hints = (lower.rfind(hint, 0, _CREDITS_BYTES) for hint in _CREDIT_HINTS)
    last_hint, is_first = max(hints), True
    marker = _find(text, 0, len(text), True)
    for paragraph in _paragraph.finditer(lower, 0, marker.start() if marker else len(text)):
        start, end = paragraph.span()
        if start > last_hint and not is_first:
            break
        visible = re.sub(rb"<[^<>]*>", b"", paragraph[0]) if b"<" in paragraph[0] else paragraph[0]
        if (is_first and _first_credit.match(visible)) or _is_credit(visible):
            kept.append(text[done:start])
            done = start + _credit_size(lower[start:end])
        is_first = is_first and not visible.strip()
    return b"".join(kept) + text[done:]


def _is_credit(paragraph: bytes) -> bool:
    """Return whether a paragraph credits the producers of the e-book, judging by its first two
    lines. The caller must have converted the paragraph to lower case."""
    lines = paragraph.split(b"\n", 2)[:2]
    text = b"\n".join(lines if _is_wrapped(lines[0]) else lines[:1])
    return len(text) < 400 and bool(_credit.search(text))


def _is_wrapped(line: bytes) -> bool:
    """Return whether a line seems to continue on the next one: it has the usual full length, and
    does not end a sentence."""
    line = line.rstrip()
    return 50 <= len(line) <= 80 and not line.endswith((b".", b")", b"]", b">"))


def _credit_size(paragraph: bytes) -> int:
    """Return how many bytes at the start of a paragraph belong to the producers' credit. The book's
    own text may follow in the same paragraph."""
    size, previous, lines = 0, b"", paragraph.splitlines(keepends=True)
    for line in lines[:_CREDIT_LINES]:
        is_open = _is_wrapped(previous) or previous.rstrip().endswith((b",", b":", b" and"))
        goes_on = not size or (is_open and len(lines) <= _CREDIT_LINES) or _goes_on.search(line)
        if len(line) > 400 or not goes_on:
            break
        size, previous = size + len(line), line
    return size


def _without_last_credit(text: bytes) -> bytes:
    """Remove the last paragraph from `text`, the end of a book, if it is short and credits Project
    Gutenberg or the e-book's producers. Return the rest."""
    found = [*_paragraph.finditer(text, max(0, len(text) - 2 * _REMARK_BYTES))][1:]
    is_credit = found and len(found[-1][0]) < _REMARK_BYTES and _is_credit(found[-1][0].lower())
    return text[: found[-1].start()] if is_credit else text
