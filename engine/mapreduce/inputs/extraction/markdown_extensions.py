"""Removes from Markdown the syntax that CommonMark lacks and would render as words: front matter,
formulas, attributes, and the extensions of MDX, Hugo, Liquid and MkDocs.

All of it is left as it stands in code. The parser tells where code is.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from pyromark import Markdown, Options

from engine.mapreduce.inputs.extraction.note_marks import GAP
from engine.record import Record

PARSER = Markdown(
    options=Options.ENABLE_TABLES
    | Options.ENABLE_FOOTNOTES
    | Options.ENABLE_STRIKETHROUGH
    | Options.ENABLE_TASKLISTS
    | Options.ENABLE_GFM
    | Options.ENABLE_WIKILINKS
)
"""The parser's own front matter, formulas and attributes are off: they would also drop text between
two horizontal rules, prices, and the braces in a heading."""
HIDING_TAGS = (
    rb"script|style|title|textarea|iframe|noscript|noembed|noframes|template|plaintext|xmp"
    rb"|object|video|audio|svg|button|select|option|label"
)
"""The HTML elements whose content is left out of the extracted text."""
BLOCK_START = rb"[-*+][ \t]|\d{1,9}[.)][ \t]|[#|]|```|~~~"
"""The beginning of a line that may start a block without a blank line before it."""
_GAP = GAP.encode()

_front_matter = re.compile(
    rb"""(?: ---[ \t]*\n (?:\#.*\n)*+
             (?: (?:[ \t]*\n|\#.*\n)++ [a-z][\w-]*+ | [^\s:][^\n:]*+(?::[^\s:]++)*+ ) :\s
             (?s:.*?) (?:(?<=\n)(?P<yaml>---|\.\.\.)[ \t]*(?:\n|\Z)|\Z)
           | ---[ \t]*\n (?:[ \t]*\n|\#.*\n)*+ \Z
           | \+\+\+[ \t]*\n (?s:.*?) (?:(?<=\n)(?P<toml>\+\+\+)[ \t]*(?:\n|\Z)|\Z) )""",
    re.VERBOSE,
)
_NAMES = {
    b"next": rb"\n(?![ \t]*+\n|%b)" % BLOCK_START,  # a line end within a paragraph
    b"hiding": HIDING_TAGS,
    b"attribute": rb"""(?:\#[^\s{}]++|\.[A-Za-z_][\w-]*+|[\w-]++=(?:"[^"\n]*+"|[^\s{}]++))""",
    b"braces": rb"\{(?:[^{}\n]|NEXT|\{(?:[^{}\n]|NEXT|\{[^{}\n]*+\})*+\})*+\}",
}
_NAMES[b"braces"] = _NAMES[b"braces"].replace(b"NEXT", _NAMES[b"next"])
_ADMONITION = rb"""(?: (?:!!!|\?\?\?\+?)[ ]?[\w-]++(?:[ ][\w-]++)*+ | ===[!+]{0,2}(?=[ ]+") )
    (?:[ ]++"(?P<title>.*)")? [ \t]*+ (?=\n(?:[ \t]*+\n)*+(?:[ ]{4}|\t))"""
_admonition = re.compile(rb"\n[ \t]*+(%b)" % _ADMONITION, re.VERBOSE)
_syntax = re.compile(
    rb"""
    \n (?: (?P<indent>[ \t]*+) (?P<admonition>%(admonition)b)
         | [ \t]*+ (?P<container>:::++ [ ]*+ (?:\{.*\}|[\w.-]++)?)
         | (?<=\n\n) (?P<module>
             (?: import[ ] (?:[\w$*,{} ]|%(next)b){0,2000}?
                 (?:(?<=import[ ])|\bfrom[ ]) ["'][^\s"']++["']
               | export[ ] (?: (?:const|let|var)[ ][\w$]++[ ]*+[=:] | [{*]
                             | (?:default[ ])?(?:async[ ])?function\b[ \w$]*+\(
                             | default[ ](?:[({\[]|[\w$.]++[(;]|[A-Z]\w*+$) ) )
             (?: .++ | %(next)b | \n(?:[ \t]*+\n)++(?=[ \t)\]}]) )*+ )
         | [ \t>]*+ (?P<display>\$\$) [ \t]*+ (?=\n|\\) )
  | \$ (?<![\\$A-Za-z0-9]\$) (?P<formula>
        \$ (?![\s,.)"]*+[$|]) (?:[^$`\\\n]|\\.|%(next)b)++ \$\$ (?!\$)
      | `[^`\n]++`\$
      | (?![\s$)\],.;:/"'*?]) (?:[^$`\\\n]|\\.|%(next)b)++ (?<![\s(\[/"])
        (?: (?<=[\w}])\$(?![\d{(]) | \$(?![\w{(]) ) )
  | \{ (?<!\\\{) (?: (?P<comment>/\*)
      | %%-?\s*+(?P<paired>comment|raw|highlight)\b[^%%\n]*+%%\}
      | \{<\s*+(?P<shortcode>highlight)\b[^>{\n]*+>\}\}
      | (?P<template> %% (?:(?!%%\}|\{%%).|%(next)b)*+ %%\}
                    | \{ (?:(?!\}\}|\{\{).|%(next)b)*+ \}\} )
      | (?P<attributes>
          (?: :[ ]*+ | (?<=[)\]`]\{)[ ]*+ | [ ]*+(?=[\#.][^{}\n]*+\}[ \t\#]*+$) )
          %(attribute)b (?:[ ]++(?:%(attribute)b|-))*+ [ ]*+ \} ) )
  | < (?: (?P<component>[A-Za-z][\w.]*+) (?=(?:[^<>{\n]|%(next)b)*+(?<==)\{)
          (?: (?:[ \t]|%(next)b)++ (?:[\w:-]++(?:=(?:"[^"\n]*+"|'[^'\n]*+'|%(braces)b))?)? )++ /?>
        | (?P<placeholder>(?i:%(hiding)b)) (?:[ ][^<>\n]*+)? >
          (?!(?:(?!</?(?i:(?P=placeholder))).|%(next)b)*+</) )
    """
    % (_NAMES | {b"admonition": _ADMONITION}),
    re.VERBOSE | re.MULTILINE,
)
_ENDS = {
    b"/*": re.compile(rb"\*/\s*\}"),
    b"$$": re.compile(rb"\$\$|(?=\n[ \t>]*+\n)"),
    b"highlight": re.compile(rb"\{%-?\s*endhighlight\s*-?%\}|\{\{<\s*/\s*highlight\s*>\}\}"),
    **{name: re.compile(rb"\{%%-?\s*end%b\s*-?%%\}" % name) for name in (b"comment", b"raw")},
}
"""The ends of the constructs that may hold several blocks, by their beginnings."""
_is_literal = re.compile(rb"(?i) *<(?:!--|(?:pre|script|style)[\s>])").match
_follows_text = re.compile(rb"(?:[\w,:;(\"'`\x80-\xff]|[^\s\d]\.)[ ]?\Z").search


class Edit(Record):
    """The replacement of the bytes from `start` to `end` of a document."""

    start: int
    end: int
    text: bytes | None
    """None if a construct begins at `start` and is never closed. It then stays as it is."""


def front_matter(source: bytes) -> Edit:
    """Return the edit that removes the front matter of a document, if it has any."""
    found = _front_matter.match(source)
    return Edit(0, found.end() if found else 0, None if found and not found.lastgroup else b"")


def with_lists(source: bytes) -> bytes:
    """Return a text of the same length in which MkDocs' admonitions and tabs are list items, so
    that the parser does not take their indented content for code."""
    return _admonition.sub(
        lambda found: (
            found[0][: found.start(1) - found.start()] + b"-   ".ljust(len(found[1]), b"x")
        ),
        source,
    )


def edits(source: bytes) -> Iterator[Edit]:
    """Yield, in order, the edits that remove the extensions from a document. It must begin with a
    blank line."""
    code, span, at = _code_spans(source), (0, 0), 0
    unclosed: set[bytes] = set()
    while found := _syntax.search(source, at):
        first = found.start(found.lastgroup or 0) if found[0][0] == 10 else found.start()
        while span[1] <= first:
            span = next(code, (len(source), len(source) + 1))
        at = found.end()
        if span[0] <= first:
            at = span[1] - 1  # a block of code includes its line end
        elif name := found["comment"] or found["display"] or found["paired"] or found["shortcode"]:
            end = None if name in unclosed else _ENDS[name].search(source, at)
            if end is None:
                unclosed.add(name)
                yield Edit(first, len(source), None)
            elif end[0]:
                yield Edit(first, end.end(), _enclosed(name, source[at : end.start()]))
                at = end.end()
        elif not found["placeholder"] or _follows_text(source, max(0, first - 3), first):
            yield Edit(first, at, _replacement(found))


def _code_spans(source: bytes) -> Iterator[tuple[int, int]]:
    """Yield the ranges of all code, scripts, styles and comments."""
    for event, span in PARSER.events_with_range(with_lists(source).decode()):
        if isinstance(event, dict):
            tag = event.get("Start")
            if (
                "Code" in event
                or (isinstance(tag, dict) and "CodeBlock" in tag)
                or (tag == "HtmlBlock" and _is_literal(source, span["start"]))
            ):
                yield span["start"], span["end"]


def _enclosed(name: bytes, content: bytes) -> bytes:
    """Return what remains of a construct with a beginning and an end."""
    if name == b"highlight":  # as one line of HTML, which may stand in any block
        code = content.replace(b"&", b"&amp;")
        escaped = re.sub(rb"[^\w\x80-\xff&; ]|_", lambda found: b"&#%d;" % found[0][0], code)
        return b"%b<code>%b</code>%b" % (_GAP, escaped, _GAP)
    return content if name == b"raw" else _GAP


def _replacement(found: re.Match[bytes]) -> bytes:
    """Return what remains of a construct. A `GAP` leaves the blocks around it as they are, and may
    also stand in the address of a link."""
    if found["admonition"]:
        return b"-   %b%b\n" % (_GAP, found["title"] or b"")
    if found["component"]:
        return b"<%b%b>" % (found["component"], b"/" if found[0].endswith(b"/>") else b"")
    return b" " if found["placeholder"] else _GAP


def edited(source: bytes, changes: Iterable[tuple[int, int, bytes | None]]) -> bytes:
    """Return `source` with those of the `changes` that lie within it."""
    parts: list[bytes] = []
    at = 0
    for start, end, text in changes:
        if text is not None and end <= len(source):
            parts += (source[at:start], text)
            at = end
    return b"".join([*parts, source[at:]])
