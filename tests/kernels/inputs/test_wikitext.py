"""The rules of `wikitext`, and its limits. `test_wikipedia.py` compares it with its reference."""

import threading
from concurrent.futures import ThreadPoolExecutor
from xml.sax.saxutils import escape

import pytest
from kernels.inputs.wikitext_cases import HIDDEN, PROSE

from engine.kernels.wikitext import DEPTH_MAX, find_tags, strip_markup, unescape_xml

HOSTILE_BYTES = 8_000_000
UNCLOSED = [
    *("{", "{{a|", "{{a}", "[", "[[a", "[[a|", "[//a ", "[//{{", "\n{|", "\n=", "=", "\n:", "'"),
    *("<", "<a ", "<!--", "<ref ", "<ref>", "<math>", "<nowiki>", "<table>", "<ref></ref "),
    *("&a", "_", "__A", "a:", "tel:.", "}}", "]]", "\n|}", "</table>"),
    *("-{", "}-", "__é", "[[a:b.c|"),
]
NESTED = [
    ("{{a|", "}}"),
    ("{", "}"),
    ("[[", "]]"),
    ("[[a|b", "]]"),
    ("[[a:[//b c", "]]]"),
    ("\n{|", "\n|}"),
    ("<table>", "</table>"),
    ("{{", "]]"),
    ("[[a|", "}}"),
    ("=", "\n"),
    ("-{zh:a", "}-"),
]


@pytest.mark.parametrize("source", PROSE)
def test_wikitext_gives_prose(source):
    assert strip_markup(source.encode(), HIDDEN).decode() == PROSE[source]


@pytest.mark.parametrize(
    ("source", "prose"),
    [
        ("是-{zh-cn:计算机; zh-tw:電腦;}-。-{H|zh-cn:博客; zh-tw:部落格}-", "是计算机。"),
        ("-{T|a}--{-|zh:a}--{A|zh-hans:b;c; zh-hant:d}- -{e=>zh-cn:f;}-", "b;c f"),
        ("干-{}-扰 -{Windows}-а -{R|zh:a}- -{zh;zh-tw|b}- -{c: d}-", "干扰 Windowsа zh:a b c: d"),
        ("[[a-{b}-]] [[a|-{zh:-{c}-;zh-tw:d}-]] {{a|-{b}-}} e-{{f}}-g -{h", "ab c e- -g -{h"),
        (
            "a[[分类:b]][[文件:c.djvu]][[Bild:d.xyz|e|200px]] [[f: 2.01|g]] [[h: i|thumb]]",
            "a g thumb",
        ),
        ("a__無目次__b__目次__＿＿目次＿＿__БЕЗ_ОГЛАВЛЕНИЯ____अनुक्रम____notoc__", "ab"),
        ("__init__ __да__ __一、二__", "__init__ __да__ __一、二__"),
    ],
)
def test_markup_of_other_languages_is_removed(source, prose):
    assert strip_markup(source.encode(), (), True).decode() == prose


def test_local_namespaces_are_hidden_only_if_they_are_given():
    assert strip_markup(b"[[Datei:A]]") == b"Datei:A"


@pytest.fixture
def strip_on_small_stack():
    """Return `strip_markup` in a thread with a stack that deep recursion would overflow."""
    before = threading.stack_size(256 << 10)
    with ThreadPoolExecutor(1) as pool:
        yield lambda source: pool.submit(strip_markup, source.encode(), (), True).result()
    threading.stack_size(before)


@pytest.mark.parametrize("markup", UNCLOSED)
def test_unclosed_markup_takes_linear_time(markup, strip_on_small_stack):
    """A search for the end of each one would take many minutes."""
    source = "first " + markup * (HOSTILE_BYTES // len(markup))
    assert strip_on_small_stack(source).startswith(b"first")


@pytest.mark.parametrize(("opening", "closing"), NESTED)
def test_nested_markup_takes_linear_time_and_little_stack(opening, closing, strip_on_small_stack):
    depth = HOSTILE_BYTES // len(opening + closing)
    source = f"first {opening * depth}a{closing * depth} last"
    prose = strip_on_small_stack(source)
    assert prose.startswith(b"first")
    assert prose.endswith(b"last") or closing == "\n|}"  # whose line is taken for a row


def test_markup_is_nested_up_to_the_limit():
    assert strip_markup(b"a" + b"{{b|" * DEPTH_MAX + b"}}" * DEPTH_MAX + b"c") == b"a c"


def test_unclosed_markup_beyond_the_limit_does_not_hide_later_markup():
    unclosed = b"{{a|" * 10 * DEPTH_MAX
    assert strip_markup(unclosed + b"{{b|{{c}}}}[[d|e]]") == unclosed + b" e"


def test_usual_xml_is_unescaped():
    text = 'a <b c="d">\n\t&amp; é'
    assert unescape_xml(escape(text, {'"': "&quot;"}).encode()) == text.encode()


@pytest.mark.parametrize("data", [b"&#39;", b"&apos;", b"&", b"&lt", b"<![CDATA[", b"\r", b"\0"])
def test_unusual_xml_is_left_to_a_parser(data):
    assert unescape_xml(b"a" * 100 + data) is None


def test_tags_are_found_at_both_ends():
    assert find_tags(b"<a><<a><b><a>", b"<a>") == [0, 4, 10]
    assert find_tags(b"<a", b"<a>") == []
    with pytest.raises(ValueError, match="two bytes"):
        find_tags(b"<", b"<")
