"""The rewriter of tags agrees with a reference in plain Python."""

import re
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from engine.kernels.html_tags import (
    BLOCK,
    HINTED,
    INLINE,
    KEEP,
    LINE,
    LINE_END,
    LINK,
    PREFORMATTED,
    REMOVE,
    SUPERSCRIPT,
    TagRewriter,
)

RULES = {"img": REMOVE, "br": LINE, "x": BLOCK, "pre": PREFORMATTED, "annotation-xml": KEEP}
RULES |= {"i": INLINE, "a": LINK, "s": SUPERSCRIPT}
HINTS = [("h", ""), ("e:b", "n:o")]
RAISED, RAISED_END, GAP = (character.encode() for character in "\ufdd2\ufdd3\ufdd4")
TOKEN = re.compile(
    rb"""<(/?)([a-z][a-z0-9:-]*+)((?:[ /\t\n\r\f](?:="[^"<]*"|='[^'<]*'|[^<>"'])*+)?>)?|.""",
    re.DOTALL | re.IGNORECASE,
)
ATTRIBUTE = re.compile(rb"""([a-z0-9:-]++)(\s*=\s*(?:"[^"]*"?|'[^']*'?|\S*))?""")
PIECES = [*"<>/=\"' \n\t&é1", *RULES, *map("<{}>".format, RULES), "<PRE ", "</pre>", "<A b=", "<p"]
PIECES += ["</i>", "</a>", "</s>", "<i h>", "<s H=1>", " h", " e:b=", "N : o", '<x e:b="an: o">']


def has_hint(rest):
    pairs = ATTRIBUTE.findall(rest[:-1].lower())
    values = [(name.decode(), b"".join(value.split())) for name, value in pairs]
    return any(name == a and text.encode() in value for a, text in HINTS for name, value in values)


class Reference:
    def __init__(self, source, *, keeps_inline):
        self.keeps_inline, self.kept, self.depths = keeps_inline, set(), Counter()
        self.is_preformatted = self.is_raised = self.begins_link = False
        self.text = b"".join(map(self.replacement, TOKEN.finditer(source)))

    def replacement(self, found):
        name = (found[2] or b"").decode().lower()
        if found[3]:
            return self.tag(found, name)
        text, gap = found[0], b""
        if name:
            self.kept.add(name)
            self.depths[name] += bool(self.depths[name] and not found[1])
        if self.begins_link and text != b"<":  # the kernel copies a "<" before it looks for text
            self.begins_link = False
            first = text.removeprefix(b"<")[:1]
            gap = GAP if self.is_raised or first.isdigit() else b""
        if name:
            return b"<" + gap + text[1:]
        return gap + (
            {b"\n": LINE_END, b"\t": b" "}.get(text, text) if self.is_preformatted else text
        )

    def tag(self, found, name):
        action, is_end, is_empty = RULES.get(name), bool(found[1]), found[3].endswith(b"/>")
        is_hinted = not is_end and not is_empty and has_hint(found[3])
        self.kept |= {HINTED} if is_hinted else set()
        shown = b"div" if action == BLOCK else found[2]
        tag = b"<" + found[1] + shown + (b" hinted" if is_hinted else b"") + found[3]
        nothing = b"<!---->" if found.string[: found.start()].endswith((b"<", b"&")) else b""
        if action in (None, BLOCK, LINE):
            return LINE_END if action == LINE else tag
        if action == REMOVE or is_empty:
            return nothing
        if action in (KEEP, PREFORMATTED):
            self.kept.add(name)
            self.is_preformatted = not is_end if action == PREFORMATTED else self.is_preformatted
            return tag
        mark = b""
        if action == SUPERSCRIPT:
            self.is_raised, mark = not is_end, RAISED_END if is_end else RAISED
        self.begins_link = not is_end if action == LINK else self.begins_link
        if is_hinted or self.depths[name]:
            self.depths[name] += -1 if is_end else 1
            return mark + tag
        return mark + (tag if self.keeps_inline else nothing)


def reference(source):
    result = Reference(source, keeps_inline=False)
    if result.depths.total():
        result = Reference(source, keeps_inline=True)
    return result.text, [name for name in (*RULES, HINTED) if name in result.kept]


@settings(max_examples=1000)
@given(st.lists(st.sampled_from(PIECES), max_size=30))
def test_result_is_that_of_the_reference(pieces):
    source = "".join(pieces).encode()
    assert TagRewriter(RULES, HINTS).rewrite(source) == reference(source)


@pytest.mark.parametrize(
    "piece", [b"\n", b"<x>", b"&<a>", b'<a b="', b"<a ", b"<s>", b"<a>1", b"<x h>"]
)
def test_long_repetition_fits_the_buffer(piece):
    source = b"<pre>" + piece * 5000
    assert TagRewriter(RULES, HINTS).rewrite(source) == reference(source)
