"""Cuts the next section off a large Markdown document, at a place where that changes no text."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator
from typing import Any

from engine.mapreduce.inputs.extraction import markdown
from engine.mapreduce.inputs.extraction.markdown_extensions import (
    BLOCK_START,
    PARSER,
    Edit,
    edited,
    edits,
    front_matter,
    with_lists,
)
from engine.mapreduce.inputs.extraction.markdown_sections import Section
from engine.mapreduce.inputs.extraction.web_pages import html_text, parse_page
from engine.record import Record

_DEFINITION = b"[engine-cut]: a"
_PROBE = b"\n\n%b\n\n<input type=hidden id=engine-cut>\n<td id=engine-cell>\n" % _DEFINITION
"""Shows the state at a cut. The definition vanishes unless a block of Markdown goes on. The input
goes into the innermost open element, even into a table, and the cell needs an open table."""
_last_paragraph = re.compile(rb"(?s).*\n\n(?=[\w#\x80-\xff])").match
_starts_block = re.compile(rb"(?<=\n\n)[^\s)\]}]|(?<=\n)(?:%b)" % BLOCK_START).match
_starts_html_block = re.compile(rb"(?i)<(?:tr|td|p|div|li|table|h\d)[\s>]").match
_pre_tags = re.compile(rb"(?i)<(/?)pre[\s>]").findall
_opens_code = re.compile(rb"(?i)```|~~~|<(?:!--|pre|script|style)").search
_fence = re.compile(rb"`++|~++")
_footnote = re.compile(rb'<div class="footnote-definition" id="([^"]*+)">')


class _Cut(Record):
    """A place between two lines at which a document may be cut."""

    at: int
    closing: bytes = b""
    """The Markdown that ends a block of code before the cut."""
    opening: bytes = b""
    """The Markdown that begins that block of code, or a table, again after the cut."""
    separator: str = "\n\n"
    """The white space between the texts on the two sides."""


def section_text(
    data: bytes, opened: str, is_first: bool, is_last: bool, labels: tuple[str, ...]
) -> bytes:
    """Extract as much of `data` as is independent of the lines after it. Return a `Section` as a
    line of JSON, followed by the text; or b"" if more lines are needed.

    `opened` are the start tags of the open HTML elements, and `labels` those of the links and
    footnotes that other sections define.
    """
    source = markdown.normalized(data, "")
    matter = front_matter(source) if is_first else Edit(0, 0, b"")
    if matter.text is None and not is_last:
        return b""
    source = b"\n\n" + source[0 if matter.text is None else matter.end :]
    changes = list(edits(source))
    for cut in [_Cut(len(source))] if is_last else _candidates(source, changes):
        if reply := _reply(source, changes, cut, opened, labels):
            return reply
    return b""


def _reply(
    source: bytes, changes: list[Edit], cut: _Cut, opened: str, labels: tuple[str, ...]
) -> bytes:
    """Return the result of `section_text` for a cut, or b"" if the cut is not safe."""
    is_last = cut.at == len(source)
    plain = edited(source[: cut.at], changes) + cut.closing
    page, has_unclosed = markdown.rendered(plain if is_last else plain + _PROBE, labels)
    page = opened.encode() + page
    if not is_last and (has_unclosed or _DEFINITION in page):
        return b""
    has_html = not is_last and (opened or b"<" in plain)
    if (left_open := _open_elements(page) if has_html else "") is None:
        return b""
    if has_html and ("<pre" in left_open or _pre_tags(page)[-1:] == [b""]):
        return b""  # an unclosed <pre> changes the line ends of all that follows
    if cut.closing and "<table" in left_open:
        return b""  # the parser may move the first part of the code out of the table
    footnotes = (f"^{html.unescape(label.decode())}" for label in _footnote.findall(page))
    defined = [*markdown.link_labels(plain), *footnotes]
    rest = (cut.opening + source[cut.at :]).decode()
    section = Section(rest, left_open, cut.separator, defined)
    return b"%b\n%b" % (json.dumps(section).encode(), html_text(page, "", "utf-8"))


def _candidates(source: bytes, changes: list[Edit]) -> Iterator[_Cut]:
    """Yield the places to try. The first needs no parser, and is safe in most documents."""
    at = found.end() if (found := _last_paragraph(source)) else 0
    in_doubt = any(start < at < end or _opens_code(source, start, end) for start, end, _ in changes)
    if at > max(2, len(source) // 2) and not in_doubt:
        yield _Cut(at)
    if cut := _last_cut(source, changes):
        yield cut


def _last_cut(source: bytes, changes: list[Edit]) -> _Cut | None:
    """Return the last place to cut that is not within one of the `changes`."""
    last, spans, reach = None, iter(changes), 0
    ahead = next(spans, None)
    for cut in _cuts(source):
        while ahead and ahead.start < cut.at:
            reach, ahead = max(reach, ahead.end), next(spans, None)
        if reach <= cut.at and cut.at > 2:
            last = cut
    if last and changes:  # which may join or split the blocks around them
        moved = last._replace(at=len(edited(source[: last.at], changes)))
        return last if moved in _cuts(edited(source, changes)) else None
    return last


def _cuts(source: bytes) -> Iterator[_Cut]:
    """Yield the places before blocks at the top level, before their list items and table rows, and
    near the end of their code."""
    depth, first, follows_html, header = 0, 0, False, b""
    event: Any
    for event, span in PARSER.events_with_range(with_lists(source).decode()):
        if "End" in event:
            depth -= 1
        if "Start" not in event:
            continue
        depth, tag, at = depth + 1, event["Start"], span["start"]
        if depth == 1:
            # Raw HTML may continue the running text of the raw HTML before it, and a paragraph
            # right after a link's definition may look like a list.
            is_separate = not follows_html or _starts_html_block(source, at)
            is_clear = source[at - 2] == 10 or source[at] in b"#`~" or "List" in tag
            if is_separate and is_clear and _starts_block(source, at):
                yield _Cut(at)
            first, follows_html = at, tag == "HtmlBlock"
            if isinstance(tag, dict) and "Table" in tag:
                header = b"|%b\n|%b\n" % (b" |" * len(tag["Table"]), b"-|" * len(tag["Table"]))
            elif isinstance(tag, dict) and isinstance(tag.get("CodeBlock"), dict):
                yield from _cut_in_code(source, at, span["end"])
        elif (
            depth == 2 and tag in ("Item", "TableRow") and at > first and _starts_block(source, at)
        ):
            yield _Cut(at, b"", header if tag == "TableRow" else b"")


def _cut_in_code(source: bytes, start: int, end: int) -> Iterator[_Cut]:
    """Yield the place before the last line with text of a fenced block of code. The very last line
    does not count, since it may be the fence."""
    fence = _fence.match(source, start)
    assert fence, start
    code = source[start:end].rstrip().rpartition(b"\n")[0].rstrip()
    if code.count(b"\n") > 1:
        before, _, line = code.rpartition(b"\n")
        space = code[len(before.rstrip()) : len(code) - len(line.lstrip())].replace(b"\t", b" ")
        yield _Cut(start + len(before) + 1, fence[0], fence[0] + b"\n", space.decode())


def _open_elements(page: bytes) -> str | None:
    """Return the start tags of the elements that are open at the probe. Returns None if that is in
    a comment or a script, or in stray content that the parser moves out of its table."""
    document = parse_page(page).document
    probe = document.query_selector("input#engine-cut")
    if probe is None or (document.query_selector("td#engine-cell") and not probe.closest("table")):
        return None
    tags, node = [], probe.parent
    while node.tag not in ("body", "html"):
        attributes = "".join(f' {name}="{html.escape(node.getattr(name))}"' for name in node.attrs)
        tags.append(f"<{node.tag}{attributes}>")
        node = node.parent
    return "".join(reversed(tags))
