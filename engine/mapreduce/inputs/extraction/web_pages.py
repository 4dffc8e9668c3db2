"""Extracts the text of the body of HTML and XHTML pages, with the library Resiliparse.

A compiled kernel prepares each page. It rewrites the tags that Resiliparse would handle wrongly,
and removes common inline tags to save time. It also flags the few elements whose attributes may
hide text or mark a footnote, so that Python code has to examine only these.
"""

from __future__ import annotations

import re
from typing import Any

from resiliparse.extract.html2text import extract_plain_text
from resiliparse.parse.html import HTMLTree

from engine.kernels import html_tags
from engine.kernels.html_tags import HINTED, LINE_END
from engine.mapreduce.inputs.extraction import charsets, shadow_roots
from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN, join_divided_words
from engine.mapreduce.inputs.extraction.kinds import PartialText
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END, separate_marks

_EMPTY = ("img", "input", "area", "embed")
_SKIPPED = (
    *("object", "video", "audio", "svg", "noscript", "title", "datalist", "noembed"),
    *("textarea", "button", "select", "option", "label"),
    *("rt", "rp", "annotation", "annotation-xml"),  # readings of ideographs, sources of formulas
)
"""The HTML elements whose content is left out. Only those that occur in a page are passed to
Resiliparse, because it searches the page once for each."""
_STYLES = ("display:none", "visibility:", "vertical-align:super")
_NOTE_NAMES = ("noteref", "footnote", "fnanchor")
_DROP_CAP_NAMES = ("dropcap", "drop-cap")
_rewriter = html_tags.TagRewriter(
    dict.fromkeys(("span", "i", "b", "em", "strong", "code", "font"), html_tags.INLINE)
    | {"a": html_tags.LINK, "sup": html_tags.SUPERSCRIPT}
    | dict.fromkeys(_EMPTY, html_tags.REMOVE)
    # The library writes a newline both for these line ends and for the end of a block.
    | {"br": html_tags.LINE, "pre": html_tags.PREFORMATTED}
    # It would join these blocks to the next word.
    | dict.fromkeys(("figure", "figcaption", "summary", "legend", "caption"), html_tags.BLOCK)
    # XHTML may have <script/>, and for a parser of HTML all that follows is inside.
    | dict.fromkeys(("script", "style", "iframe", "text", "template", *_SKIPPED), html_tags.KEEP),
    [
        ("hidden", ""),
        *(("style", style) for style in _STYLES),
        *(("class", name) for name in (*_NOTE_NAMES, *_DROP_CAP_NAMES)),
        ("epub:type", "noteref"),
        ("role", "noteref"),
    ],
)
_FRAME_BYTES_MAX = 2000
"""If fewer bytes of text than this are extracted from a web page, they may be only its menus. The
page is then checked for text that is hidden until a script reveals it."""
_may_hide = re.compile(rb"hidden|none").search
_has_script = re.compile(rb"(?i)<script").search
_streamed = re.compile(r"(?:.*[\W_])?S:[0-9a-f]+").fullmatch
"""Matches the id of a part of a page that React sends hidden, and shows as soon as it arrives."""
_empty_pre = re.compile(rb"<pre\b[^<>]*+></pre>")
_declaration = re.compile(r"(?:^|;)\s*(display|visibility|vertical-align)\s*:\s*([\w-]+)")
_line_hyphen = re.compile(rf"(?<=[^\W\d])[-\xad\u2010] *{LINE_END.decode()}+(?=\w)")
_initial = re.compile(r"\W?[^\W\d]\W?")
"""Matches the text of a drop cap: one letter, perhaps with a quotation mark or an apostrophe."""


def page_text(data: bytes, option: str) -> bytes | PartialText:
    """Return the text of an HTML file. It is partial if nearly all text is hidden and the page has
    a script, since only a browser can tell whether that reveals the text."""
    text = html_text(data, option)
    if len(text) < _FRAME_BYTES_MAX < len(data) and _may_hide(data) and _has_script(data):
        whole = html_text(data, option, applies_attributes=False)
        if len(whole) > _FRAME_BYTES_MAX + 4 * len(text):
            reason = "a page that hides most of its text until a script runs"
            return PartialText(text, f"{reason}; save it from a browser")
    return text


def html_text(
    data: bytes, option: str, label: str = "", *, applies_attributes: bool = True
) -> bytes:
    """Return the text of an HTML page. `label` is the charset that the page's server has sent."""
    data = charsets.to_utf8(data, option, label)
    source, names = _rewriter.rewrite(data)
    if "template" in names and shadow_roots.has_root(data):
        source, names = _rewriter.rewrite(shadow_roots.flattened(data, parse_page))
    if "pre" in names:  # after an empty one, the library takes all text for preformatted
        source = _empty_pre.sub(b"<div></div>", source)
    tree = parse_page(source)
    if HINTED in names and applies_attributes:
        for node in _select(tree.document, f"body [{HINTED}]"):
            _apply_attributes(tree, node)
    if "text" in names:
        for drawing in _select(tree.document, "svg:not(svg svg)"):
            _replace_drawing(tree, drawing)
    skipped = [name for name in names if name in _SKIPPED or name in _EMPTY]
    text = extract_plain_text(
        tree, list_bullets=False, form_fields=True, noscript=True, skip_elements=skipped
    )
    blocks = map(bytes.strip, separate_marks(text).encode().replace(b"\t", b"\n").split(b"\n"))
    joined = b"\n\n".join(filter(None, blocks))
    return joined.replace(LINE_END, b"\n").strip() if LINE_END[0] in joined else joined


def parse_page(source: bytes) -> Any:
    """Return the tree of an HTML page in UTF-8."""
    try:
        return HTMLTree.parse_from_bytes(source, "utf-8")
    except ValueError as error:  # any text is HTML, so this is the only cause
        raise MemoryError from error


def svg_text(data: bytes, option: str) -> bytes:
    """Return the text in an SVG file, which some e-books use for whole pages."""
    source = charsets.to_utf8(data, option)
    return html_text(source[max(0, source.find(b"<svg")) :], option)


def _select(node: Any, selector: str) -> Any:
    """Return the descendants of a node that match a CSS selector, as a list. Iterating over the
    library's own result would take quadratic time."""
    return node.query_selector_all(selector).values()


def _apply_attributes(tree: Any, node: Any) -> None:
    """Act on the attributes of an HTML element: remove it if it is hidden, join it to its word if
    it is a drop cap, or set it apart if it is a footnote mark or superscript."""
    style = dict(_declaration.findall(node.getattr("style", "").lower()))
    is_hidden = node.hasattr("hidden") and node.getattr("hidden", "").lower() != "until-found"
    is_hidden = is_hidden and not _streamed(node.getattr("id", ""))
    if style.get("display", "none" if is_hidden else "") == "none":
        node.remove()
        return
    is_invisible = style.get("visibility") in ("hidden", "collapse")
    if is_invisible and not node.query_selector('[style*="visible"]'):
        node.replace_with(tree.create_text_node(" "))  # it still takes up its room
        return
    roles = " ".join(node.getattr(name, "") for name in ("class", "epub:type", "role")).lower()
    if any(name in roles for name in _DROP_CAP_NAMES):
        _join_drop_cap(tree, node)
    elif any(name in roles for name in _NOTE_NAMES):
        node.before(tree.create_text_node(GAP))
        node.after(tree.create_text_node(GAP))
    elif style.get("vertical-align") == "super":
        node.before(tree.create_text_node(RAISED))
        node.after(tree.create_text_node(RAISED_END))


def _join_drop_cap(tree: Any, node: Any) -> None:
    """Join a drop cap, a large first letter in an element of its own, to the rest of its word."""
    letter = node.text.strip()
    if not _initial.fullmatch(letter):
        return
    rest, block = node.next, node.next_element_sibling
    if rest is not None and rest != block and rest.text.strip():
        node.replace_with(tree.create_text_node(letter))
    elif block is not None and block.tag in ("p", "div"):
        block.prepend(tree.create_text_node(letter))
        node.remove()


def _replace_drawing(tree: Any, drawing: Any) -> None:
    """Replace an `<svg>` element by a `<div>` that holds the drawing's text, line by line."""
    parts: list[str] = []
    for text in _select(drawing, "text"):
        if not text.closest("defs, symbol, [display=none], [visibility=hidden]"):
            parts.append(LINE_END.decode())
            _add_lines(text, parts, text.getattr("y", ""))
    lines = _line_hyphen.sub(LINE_HYPHEN, " ".join("".join(parts).split()))
    block = tree.create_element("div")
    block.append(tree.create_text_node(join_divided_words(lines).strip(LINE_END.decode())))
    if parts:
        drawing.replace_with(block)


def _add_lines(element: Any, parts: list[str], y: str) -> str:
    """Append the text of an SVG element to `parts`, with a line break wherever the `y` coordinate
    changes. Return the last `y`."""
    for child in element.child_nodes.values():
        if child.tag == "#text":
            parts.append(child.text)
        elif child.tag.lower() in ("tspan", "textpath", "a"):
            moves_down = child.hasattr("x") and child.getattr("dy", "0").strip("0.emxp")
            if moves_down or child.getattr("y", y) != y:
                parts.append(LINE_END.decode())
            y = _add_lines(child, parts, child.getattr("y", y))
    return y
