"""Warnings about texts whose words mean little, and their absence for prose."""

import json
import re

import pytest
from mapreduce import corpora
from mapreduce.corpora import command, compress, run_inline, write

CHINESE, JAPANESE = "我们的朋友在北京的大学学习。\n", "私たちの友達は東京の大学で勉強しています。\n"
PROSE = "It was a dark night, and the rain fell on the roofs of the town.\n"
EXTRACT = "add --extract, or use `engine count`"
SEGMENT = "add --words unicode, or use `engine count`"
WARC = "WARC/1.0\r\nWARC-Type: warcinfo\r\n\r\n"
MAIL = "From: a@example.org\nMessage-ID: <1@example.org>\n\nHello\n"
KINDS = {
    "page": ("<!DOCTYPE html>\n<title>A</title>", f"HTML, .*{EXTRACT}"),
    "a.html": ('<p class="a">one</p>\n<p>caf&eacute;</p>\n', f"HTML, .*{EXTRACT}"),
    "fragment": ("<p>one</p>\n<p>two</p>\n", r"HTML, .*end in \.html, and add --extract"),
    "tei": ('\ufeff<?xml version="1.0"?>\n<TEI/>', f"XML, .*{EXTRACT}"),
    "dump": ('<mediawiki xml:lang="en">\n<page>', f"a MediaWiki dump, .*{EXTRACT}"),
    "crawl": (WARC, f"WARC, .*{EXTRACT}"),
    "a.wet": (WARC, f"WET, .*{EXTRACT}"),
    "film": ("1\r\n00:00:01,000 --> 00:00:02,000\r\nHi\r\n", f"subtitles, .*{EXTRACT}"),
    "clip": ("WEBVTT\n\n00:01.000 --> 00:02.000\nHi\n", "subtitles"),
    "treebank": ("# text = Hi\n1\tHi\thi\tINTJ\t_\t_\t0\troot\t_\t_\n", "CoNLL-U"),
    "paper": ("% draft\n\\documentclass{article}\n", "LaTeX"),
    "plain": ("% a licence\n\n\\input macros\n", "LaTeX"),
    "chapter.tex": (PROSE, "LaTeX, .*pandoc"),
    "links.md": ("See [this](https://example.org).\n", f"Markdown, .*{EXTRACT}"),
    "message": (MAIL, f"mail, .*{EXTRACT}"),
    "list.txt": (f"From a Mon Jan  5 10:00:00 2026\n{MAIL}", r"a mailbox, .*end in \.mbox"),
    "array": (json.dumps([{"id": "1", "m": [{"say": PROSE}]}]), r"JSON, .*text in 'm\.say', 'id'"),
    "indented": (json.dumps({"body": PROSE * 2000}, indent=1), "JSON, .*--field.*text in 'body'"),
    "strings": ('["one", "two"]', r"JSON, .*text in '\.'"),
    "jp": (JAPANESE.encode("iso2022_jp"), "in ISO-2022-JP, .*--encoding iso-2022-jp"),
    "kr": ("우리 친구\n".encode("iso2022_kr"), "in ISO-2022-KR, .*--encoding iso-2022-kr"),
    "hz": (CHINESE.encode("hz"), "in HZ, .*--encoding hz"),
    "fr": ("Un été à la forêt\n".encode("utf-7"), "in UTF-7, .*--encoding utf-7"),
    "zh7": (CHINESE.encode("utf-7"), "in UTF-7"),
    "zh": (CHINESE, f"Chinese, .*{SEGMENT}"),
    "book": (PROSE * 300 + CHINESE * 300 + PROSE * 300, "Chinese"),
    "ja": (JAPANESE, "Japanese"),
    "th": ("เพื่อนของเราเรียนที่มหาวิทยาลัย\n", "Thai"),
    "lo": ("ໝູ່ຂອງພວກເຮົາຮຽນຢູ່ມະຫາວິທະຍາໄລ\n", "Lao"),
    "km": ("មិត្តរបស់យើងរៀននៅសាកលវិទ្យាល័យ\n", "Khmer"),
    "my": ("ကျွန်ုပ်တို့၏သူငယ်ချင်းသည်တက္ကသိုလ်\n", "Burmese"),
}
HARMLESS = [
    "<b> is the tag for bold text, and </b> ends it.\n" + PROSE,
    '<p align="center"><a href="x">logo</a></p>\n\n' + PROSE * 20,
    PROSE + "<html><body><p>quoted</p></body></html>\n",
    "[1] A footnote.\n",
    '["Well," he said.]\n',
    "{a poem}\n",
    "# Title\n\n1\tone\n",
    "1\n\nThe first chapter\n",
    "100% true\n",
    "From: the board\nTo: all\nSubject: lunch\n\n" + PROSE,
    "Use C++ and a+b, Ctrl+Alt+Del, salt+pepper, x+ABC or +Infinity.\n",
    "key: QUJD+REVGR0hJSktM+TU5PUFFSU1RVVldY+WVo0MTIzNDU2Nzg5\n",
    "\x1b[31mred\x1b(B\x1b[m and ~{~a~}\n",
    PROSE * 3 + "Its name is 中华人民共和国.\n",
    "我们 的 朋友 在 北京 的 大学 学习\n",
    "우리 친구는 대학교에서 공부합니다\n",
    "हमारा दोस्त विश्वविद्यालय में पढ़ता है\n",
    "της İçin\n",
]


@pytest.mark.parametrize("name", KINDS)
def test_one_warning_names_the_kind_and_what_helps(name, capsys):
    text, expected = KINDS[name]
    write(f"in/{name}", text)
    write(f"more/{name}", text)
    write(f"more/zz/{name}.gz", compress(text if isinstance(text, bytes) else text.encode(), "gz"))
    (small,) = command(capsys, "wordcount in --out out").err.splitlines()
    (warning,) = run_inline("index", "more").summary.warnings
    assert re.search(f"{name} seems to be {expected}", small)
    assert re.search(f"{name} and 1 more seem to be {expected}", warning)


def test_prose_gets_no_warning(capsys):
    for number, text in enumerate(HARMLESS):
        write(f"in/{number}", text)
    assert command(capsys, "wordcount in --out out").err == ""
    assert run_inline("index", "in").summary.warnings == ()


def test_named_encoding_and_grep_get_no_warning():
    write("a", "우리 친구\n".encode("iso2022_kr"))
    assert run_inline("wordcount", "a", encoding="iso-2022-kr").summary.warnings == ()
    write("a.jsonl", corpora.json_lines([{"text": CHINESE}]))
    options = {"pattern": "a", "field": "text"}
    assert run_inline("grep", "a.jsonl", options=options).summary.warnings == ()


@pytest.mark.parametrize(
    ("cell", "options", "advice"),
    [
        ("<p>one <b>two</b></p>", {"field": "a"}, "records with HTML"),
        (PROSE.replace(",", "").strip() * 9 + "<p><b>a</b></p>", {"field": "a"}, ""),
        ("one", {"words": "unicode"}, "CSV, whose header"),
    ],
)
def test_table_whose_markup_or_header_is_counted_is_noticed(cell, options, advice):
    with run_inline("wordcount", write("t.csv", f"a,b\n{cell},1\n"), options=options) as result:
        assert [advice in one for one in result.summary.warnings] == [True] * bool(advice)


def test_script_of_a_field_is_noticed():
    write("a.jsonl", corpora.json_lines([{"text": CHINESE}]))
    (warning,) = run_inline("wordcount", "a.jsonl", options={"field": "text"}).summary.warnings
    assert "seems to be Chinese" in warning


@pytest.mark.parametrize(("text", "count"), [("της", 1), ("İçin", 1), ("będą το", 0)])
def test_folding_of_final_sigma_and_dotted_i_advises_lower(text, count, capsys):
    write("a", text)
    assert command(capsys, "wordcount a --fold-case --out out").err.count("use --lower") == count
