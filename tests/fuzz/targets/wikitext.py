"""Wikitext and the XML around it: any bytes give tidy prose, and expat agrees with the kernel."""

import re
from xml.etree import ElementTree

from kernels.inputs.wikitext_cases import HIDDEN, PROSE

from engine.kernels.wikitext import DEPTH_MAX, find_tags, strip_markup, unescape_xml

KERNELS = ("wikitext",)
ROUNDS = 9000
TOKENS = (
    *b"""
    {{ }} {{{ }}} [[ ]] [ ] | : = == '' __A__ <!-- --> <ref> </ref> <ref/> <math> </math> <nowiki>
    </nowiki> <pre> <table> </table> <div> <br> http:// [// tel: File: de: .png &amp; &lt; &#x &nGt;
    -{ }- H| zh-cn: ; <sup> </sup> |thumb
    """.split(),
    *(b"\n", b"\n{|", b"\n|}", b"\n*", b"\n;", b"\n=", b"\n----", b"\xc2\xa0", b"\xe2\x80\x89"),
)
_NOT_IN_XML = re.compile("[\ufffe\uffff]|]]>")
"""What expat refuses in a text, and the kernel lets pass."""


def seeds():
    yield from map(str.encode, PROSE)
    yield b"a &lt;ref name=&quot;b&quot;&gt;c &amp;amp; d"
    yield b"{{[[a|\n{|<table>[//b " * (DEPTH_MAX // 4) + b"]]}}\n|}</table>" * (DEPTH_MAX // 4)


def check(data):
    prose = strip_markup(data, HIDDEN, True)
    assert len(prose) <= 2 * len(data)
    assert not re.search(rb"\A[ \n]|[ \n]\Z|  | \n|\n |\n\n\n|[^\n]\n[^\n]|[\t\r\xff]", prose)
    assert find_tags(data, b"<ref") == [found.start() for found in re.finditer(b"<ref", data)]
    text, unescaped = data.decode("utf-8", "ignore"), unescape_xml(data)
    if text.encode() != data:
        return
    prose.decode()
    if not re.search(r"[^\w ]|__", text):
        assert prose.decode() == " ".join(text.split())
    if unescaped is not None and not _NOT_IN_XML.search(text):
        assert unescaped.decode() == (ElementTree.fromstring(f"<a>{text}</a>").text or "")
