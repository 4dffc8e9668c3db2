"""Markdown gives the text that its rendered page shows, at any size."""

import gzip
from random import Random

import pytest
from mapreduce.text.sample_documents import counts_of, extract, zipped
from support import import_or_skip

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import extractor, kinds, markdown_sections
from engine.mapreduce.inputs.extraction.process import function_of

import_or_skip("pyromark", "text")
pytestmark = pytest.mark.processes
CASES = {
    "links": ('[a](https://b.org/c "d") [e][f] <https://g.org> <h@i.org>\n\n[f]: /j', "a e"),
    "pictures": ("a ![b](data:image/png;base64,iVBO+Rw0K/GgoA) ![[c.png]]", "a"),
    "emphasis": ("# a {#b}\n_c_ un**d**o ~~e~~ f_g &eacute;", "a\n\nc undo e f_g é"),
    "yaml": ("---\ntitle: a\ntags:\n- b\n---\nc", "c"),
    "toml": ("+++\r\ntitle = 'a'\r\n+++\r\nc", "c"),
    "returns": ("---\ra: b\r---\r# c\r\r[d](e)", "c\n\nd"),
    "rules": ("---\na\n\n---\nb: c\n\n---\nd", "a\n\nb: c\n\nd"),
    "table": ("|a|b|\n|-|:-:|\n|c|d|", "a\n\nb\n\nc\n\nd"),
    "lists": ("1. a\n2. b\n\n- [x] c\n\n> [!NOTE]\n> d", "a\n\nb\n\nc\n\nd"),
    "footnotes": ("a[^note] b\n\n[^note]: c", "a b\n\nc"),
    "code": ("`<a>`\n```python\nb = [c](d)\n```", "<a>\n\nb = [c](d)"),
    "html": ('<p align="center">a</p>\n<!-- b -->\n<style>c{}</style>\n\nd<br>e', "a\n\nd\ne"),
    "placeholders": ("use <option> or <title> here\n\nnext", "use or here\n\nnext"),
    "logo": ('<svg width="1"></svg>\n\n[a](b)', "a"),
    "wiki": ("[[a]] [[b|c]]", "a c"),
    "braces": (
        "# GET /a/{id}\n## Set {b, c}\n## d { #e .f g=h }",
        "GET /a/{id}\n\nSet {b, c}\n\nd",
    ),
    "attributes": ("[a](b){target=c} d\n{: .e}\n\n::: {.f}\ng\n:::", "a d\n\ng"),
    "any key": ("---\nlast updated: a\n---\nb", "b"),
    "late key": ("---\n\n# a\nb: c\n---\nd", "d"),
    "modules": (
        'import A, {\n  b\n} from "c";\nimport "d"\n\nexport const e = {\n  f: 1,\n\n}\n\ng',
        "g",
    ),
    "trade": ("import duties\n\nexport default rates", "import duties\n\nexport default rates"),
    "mdx": ("a{/* b\n\n# c */}d <E f={{g: [1]}}\n  h='i'>j</E>", "a d j"),
    "formulas": ("a$b $\\frac{c}{d}$,$$e$$f $n$th\n\n$$\n- g\n$$\nh", "a$b ,f th\n\nh"),
    **{
        f"prices {number}": (text, text)
        for number, text in enumerate(
            ("$5 and $10", "$5-$10", "US$5 or 10$", "a ($) b ($)", "$A/$B", '"$$" or "$$$"')
        )
    },
    "liquid": ("{% if a %}[b]({{ c }}/d){% comment %}\n\ne{% endcomment %}f{% endif %}", "b f"),
    "raw": ("{% raw %}{{ a }}{% endraw %}", "{{ a }}"),
    "hugo": ('{{< a b="c" >}}[d]({{< ref "e" >}}){{% /f %}}', "d"),
    "highlighted": ("{% highlight c %}\n[a](b)\n\n<c>_d_\n{% endhighlight %}", "[a](b) <c>_d_"),
    "unclosed": ("a {/* b {% comment %} {{ c", "a {/* b {% comment %} {{ c"),
    "tabs": (
        '=== "a"\n\n    [b](c) $d$\n\n    !!! note\n        [e](f)\n\n            [g](h)',
        "a\n\nb\n\ne\n\n[g](h)",
    ),
    "syntax in code": (
        "`$a$ {{` b `}}`\n\n```\n\nimport 'c'\n!!! d\n    {/* e */}\n```",
        "$a$ {{ b }}\n\n\nimport 'c'\n!!! d\n    {/* e */}",
    ),
    "empty code": ("```\n```\na\nb", "a b"),
    "script and placeholder": ("a <script> b\n\n<script>\nc\n</script>", "a b"),
    "long addresses": ("[a][b] " * 20 + f"\n\n[b]: {'c' * 10_000}", " ".join("a" * 20)),
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_markup_is_left_out():
    summary, texts = extract({f"{name}.md": source for name, (source, _) in CASES.items()})
    assert texts == {f"{name}.md": text for name, (_, text) in CASES.items()}
    assert (counts_of(summary), summary.warnings) == ({"Markdown read": len(CASES)}, ())


def test_encodings_are_those_of_plain_text():
    files = {"a.MD": "[é](b)".encode("utf-16"), "b.markdown": "[é](b)".encode("cp1252")}
    assert extract(files, encoding="cp1252")[1] == dict.fromkeys(files, "é")


def test_packed_file_is_recognized_by_its_own_name():
    one, two = zipped({"b.md": "[c](d)"}), zipped({"e.md": "[c](d)", "f.md": "[c](d)"})
    files = {"a.zip": one, "b.zip": two, "c.md.gz": gzip.compress(b"[c](d)")}
    assert extract(files)[1] == dict.fromkeys(("a.zip", "b.zip/e.md", "b.zip/f.md", "c.md.gz"), "c")


@pytest.mark.parametrize("size", [20, 33, 64, 200])
def test_large_document_has_the_same_words_in_sections(size, monkeypatch):
    monkeypatch.setattr(extractor, "SECTION_BYTES", size)
    code = "````\n" + "[a](b)\n\n```\n" * 8 + "````\n\n"
    body = f"[c](d) [e][f]\n\n{code}![](data:{'g' * 150})\n\n" * 3
    source = f"---\nh: i\n---\n{body}[f]: /j\n"
    summary, texts = extract({"a.md": source.encode("utf-16")})
    assert texts["a.md"].split() == ["c", "e", *["[a](b)", "```"] * 8] * 3
    assert counts_of(summary) == {"Markdown read": 1}


BLOCKS = (
    *(source for source, _ in CASES.values()),
    "<table>\n" + "<tr><td>one</td><td>two</td></tr>\n\n" * 5 + "</table>",
    "<!--\n" + "a draft\n\n" * 5 + "-->",
    "<script>\n" + "var a;\n\n" * 5 + "</script>",
    "<div hidden>\n\n" + "a\n\n" * 9 + "</div>",
    "<video>\n\n" + "a\n\n" * 9 + "</video>",
    "<div>a\n\n<b>\nb\n\n<b>\nc</b></b></div>",
    "<table>\n<b>\n\na\n\nb\n<tr><td>c<td>d</table></b>",
    "$$\n- a\n$$\n2. b\nc",
    "[z]: /a\n2. b\nc",
    "<pre>\n" + "[a](b)\n\nc\n\n" * 3 + "</pre>",
    "- top\n\n" + "    - [a](https://b.org)\n\n" * 5,
    "|a|b|\n|-|-|\n" + "|c|`d|e`|f|\n" * 5,
    "~~~\n" + "[a](b)\n  c\n" * 5 + "\nd\n~~~",
    "a[i][j] [b][Far  Away] ![c] d[^far] e[^none]\n\n> [f][far\n> away]",
    "[far away]: /g\n[c]: /h 'i\nj'\n\n[^far]: k\n\n    l",
)


def in_sections(data, size, option=""):
    """Return the text of a document that is cut, and the size of its largest section."""
    sizes = []

    def call(function, section, arguments):
        sizes.append(len(section))
        return function_of(function)(section, *arguments)

    texts = markdown_sections.section_texts(Source(data), option, size, call, ".", "a.md")
    return b"".join(texts), max(sizes)


def paragraphs(text):
    return [one.split() for one in text.split(b"\n\n") if one.strip()]


@pytest.mark.parametrize("seed", range(20))
def test_text_does_not_depend_on_the_cuts(seed):
    from engine.mapreduce.inputs.extraction.markdown import markdown_text

    random = Random(seed)
    data = "\n\n".join(random.sample(BLOCKS, 25)).encode()
    assert paragraphs(in_sections(data, 1 + 3 * seed)[0]) == paragraphs(markdown_text(data, ""))


@pytest.mark.parametrize(
    "data",
    [
        b"a\n\n<div>b\n\n<table>\nc",
        b"<table>\na\n\n<tr>\nb",
        b"<table>\n<td>a</td>\n\n```\nb\nc\nd\ne\nf",
        b"<div>\n<pre>\n</div>\n\n<li>a\n<b>\nb",
        b"<tr>\n<pre>\n\n    a\n- b\nc",
    ],
)
def test_paragraphs_of_broken_html_do_not_depend_on_the_cuts(data):
    from engine.mapreduce.inputs.extraction.markdown import markdown_text

    whole = sorted(paragraphs(markdown_text(data, "")))
    for size in range(1, len(data)):
        assert sorted(paragraphs(in_sections(data, size)[0])) == whole


@pytest.mark.parametrize(
    ("start", "line"),
    [
        ("", "- a\n"),
        ("```\n", "a\n"),
        ("|a|\n|-|\n", "|a|\n"),
        ("<table>\n", "<tr><td>a</td></tr>\n\n"),
        ("<div>\n\nuse <option> here\n\n", "a\r\n\r\n"),
    ],
)
def test_long_block_is_cut_too(start, line):
    text, largest = in_sections((start + line * 500).encode(), 100)
    assert (text.split().count(b"a") >= 500, largest < 300) == (True, True)


def test_all_sections_have_one_encoding():
    data = ("Ã©\n\n" + "plain\n\n" * 100_000 + "é").encode("cp1252")
    assert set(in_sections(data, 1 << 18, "cp1252")[0].decode().split()) == {"Ã©", "plain", "é"}


@pytest.mark.parametrize("data", [b"a " * 1000, b"a\n" * 1000, b"<!--\n\n" + b"a\n\n" * 1000])
def test_block_over_the_limit_is_refused(data, monkeypatch):
    monkeypatch.setitem(kinds.KINDS, "Markdown", kinds.KINDS["Markdown"]._replace(bytes_max=100))
    with pytest.raises(kinds.Refusal, match="for one block"):
        in_sections(data, 10)


def test_labels_over_the_limit_are_refused(monkeypatch):
    monkeypatch.setattr(markdown_sections, "LABEL_BYTES_MAX", 1000)
    with pytest.raises(kinds.Refusal, match="for the labels"):
        in_sections(b"".join(b"a\n\n[%d]: b\n\n" % number for number in range(10)), 10)
