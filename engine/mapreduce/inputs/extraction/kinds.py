"""The table of the kinds of documents, and their detection by name and first bytes."""

from __future__ import annotations

import os
import re
from functools import cache

from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.document_counts import BINARY_FILE
from engine.mapreduce.inputs.input_files import HEAD_BYTES, STDIN, InputFile, is_url
from engine.mapreduce.inputs.records.record_formats import (
    CSV_TEXT,
    JSON_TEXT,
    RECORD_BYTES_MAX,
    format_suffix,
)
from engine.record import Record
from engine.static_typing import Iterable, Iterator


class Kind(Record):
    """How one kind of document, such as PDF, is extracted, and within which limits. The fields that
    refer to functions hold names of the form `module:function` in this package."""

    extract: str
    """Name of the function that extracts the text, or "" if the data already is the text.

    It is called as `function(data, encoding_option, *context)`, and returns a `str`, UTF-8 bytes or
    a `PartialText`.
    """
    packages: tuple[str, ...] = ()
    """The third-party modules that this kind of document needs. The optional extra `text` installs
    them."""
    seconds_per_mb: int = 2
    """Limit of the CPU time for extracting one document, per MB of its size. It is 10 to 40 times
    what ordinary documents need."""
    bytes_max: int = RECORD_BYTES_MAX
    cut: str = ""
    """For a dump, a file with many documents: the name of the function that takes the file's data
    and yields its `Page`s."""
    bundle: str = ""
    """For a file with many small documents, such as a dump of Wikipedia: the name of the function
    that cuts it into `Bundle`s of several documents each. The function that the field `cut` names
    then separates the documents of each bundle."""
    sections: str = ""
    """Name of the function that yields the text of a large document section by section."""
    in_worker_bytes_max: int = -1
    """Documents up to this size are parsed in the worker itself. Larger ones are parsed in a helper
    process, whose time and memory are limited."""
    weight: int = 1
    """Factor by which the size of such a document is multiplied when the input is divided among map
    tasks. It keeps tasks short for kinds that are slow to extract."""

    @property
    def too_large(self) -> str:
        """Return the reason that an error message gives for a document larger than `bytes_max`."""
        return f"over the limit of {self.bytes_max >> 20} MiB"


_WITH_PICTURES = 512 << 20
HTML, XML, PDF, SUBTITLES = "HTML", "XML", "PDF", "subtitles"
MEDIAWIKI, WARC, WET = "MediaWiki", "WARC", "WET"
MARKDOWN, MAIL, MBOX, MHTML = "Markdown", "mail", "mbox", "MHTML"
NOTEBOOK, LATEX = "notebook", "LaTeX"
KINDS = {
    HTML: Kind("web_pages:page_text", ("resiliparse",)),
    XML: Kind("xml_text:xml_file_text", (), 5),
    "EPUB": Kind("epub:epub_text", ("resiliparse",), 10, _WITH_PICTURES),
    "docx": Kind("docx:docx_text", (), 30, _WITH_PICTURES),
    "odt": Kind("odt:odt_text", (), 30, _WITH_PICTURES),
    "pptx": Kind("pptx:pptx_text", (), 30, _WITH_PICTURES),
    PDF: Kind("pdf:pdf_text", ("pypdfium2",), 30, _WITH_PICTURES, weight=3),
    SUBTITLES: Kind("subtitles:subtitle_text", ("pysubs2",), 10),
    MARKDOWN: Kind(
        "markdown:markdown_text",
        ("pyromark", "resiliparse"),
        5,
        sections="markdown_sections:section_texts",
    ),
    NOTEBOOK: Kind("notebook:notebook_text", ("pyromark", "resiliparse"), 10, _WITH_PICTURES),
    LATEX: Kind(""),  # see `check_installed`
    MAIL: Kind("mail:mail_text", (), 10),
    MHTML: Kind("mail:mail_text", (), 10),
    MBOX: Kind("", cut="mail:messages"),
    MEDIAWIKI: Kind(
        "mediawiki:page_text",
        cut="mediawiki:pages",
        bundle="mediawiki:bundles",
        in_worker_bytes_max=4 << 20,
    ),
    WARC: Kind("warc:record_text", ("fastwarc", "resiliparse", "pypdfium2"), 20, cut="warc:pages"),
    WET: Kind("", ("fastwarc",), cut="warc:pages"),
}
ASSET = "web asset"
"""The name of the kind for SVG drawings, and for the scripts and style sheets that a browser has
saved with a page. Such files are skipped."""
WITHOUT_TEXT = (BINARY_FILE, ASSET)


class Page(Record):
    """One document in a dump: an article of a wiki, a record of a web archive, or a message in a
    mailbox."""

    kind: str
    name: str
    data: bytes | None
    """The raw content, or None if the page has no text, like a redirect or an image."""
    context: tuple[object, ...] = ()
    """Extra arguments for the function that extracts the page's text (`Kind.extract`)."""
    refusal: str = ""
    """The reason why the page cannot be read, if that is known before extraction; otherwise ""."""


class Bundle(Record):
    """The raw data of several consecutive documents of a dump, which are not yet separated."""

    data: bytes
    pages: int
    context: tuple[object, ...]
    """Extra arguments for the function that separates the documents (`Kind.cut`). They follow the
    data."""


class PartialText(Record):
    """Extracted text of which a part is missing. The job uses it only with `--skip-unreadable`."""

    text: str | bytes
    reason: str
    """What is missing. It completes the sentence "FILE is …"."""


class Refusal(Exception):
    """Raised if a document cannot be read. The message completes the sentence "FILE is …", for
    example "encrypted"."""


class NoText(Exception):
    """Raised if a page of a crawl turns out to have no text, like a picture. It is skipped."""


# --- detection -----------------------------------------------------------------------------------

_BY_SUFFIX = {
    **dict.fromkeys((".html", ".htm", ".xhtml", ".shtml"), HTML),
    **dict.fromkeys((".xml", ".tei", ".nxml", ".fb2"), XML),
    **dict.fromkeys((".srt", ".vtt", ".ass", ".ssa"), SUBTITLES),
    **dict.fromkeys(file_types.LATEX_SUFFIXES, LATEX),
    **dict.fromkeys(file_types.MARKDOWN_SUFFIXES, MARKDOWN),
    **dict.fromkeys((".eml", ".emlx"), MAIL),
    **dict.fromkeys((".mht", ".mhtml"), MHTML),
    **dict.fromkeys((".mbox", ".mbx"), MBOX),
    ".svg": ASSET,
    ".ipynb": NOTEBOOK,
    ".pdf": PDF,
    ".epub": "EPUB",
    ".docx": "docx",
    ".odt": "odt",
    ".pptx": "pptx",
    ".warc": WARC,
    ".wet": WET,
}
_BINARY_KINDS = (PDF, "EPUB", "docx", "odt", "pptx", WARC, WET)
_TRUSTED_NAMES = (HTML, SUBTITLES, ASSET, MARKDOWN, MAIL, MBOX, MHTML, NOTEBOOK, LATEX)
"""The kinds of documents for which the file's suffix alone decides, because their content can begin
like any plain text."""
_FIRST_BYTES = frozenset(b"<%W[{\\/01\xef \t\r\n")
"""The bytes with which a file must begin if its kind can be recognized by its content. For any
other first byte, the patterns in `_BY_CONTENT` are not tried."""
_CODE = rb"\bfunction\b ?\w* ?\(|\{\s*[\w-]++ ?:"
"""Pattern that recognizes a script or a style sheet: it matches a JavaScript function, or the
beginning of a CSS rule."""
_STRING = rb'"(?:[^"\\\n]|\\.)*+"'
_JSON = rb'(?:\xef\xbb\xbf)?(?:[\[\s]*+\{\s*%b\s*:|\s*\[[\[\s]*+%b\s*(?:,\s*"|\]\s*$))' % (
    _STRING,
    _STRING,
)
"""Pattern for the beginning of a JSON object, or of an array of objects or strings."""
_JSON_STARTS = b"{[\xef \t\r\n"
_PROLOG = rb"(?:\s|<\?.*?\?>|<!--.*?-->)*+"
_BY_CONTENT = (
    (PDF, rb"%PDF-"),
    (WARC, rb"WARC/\d\.\d+\r?\n"),
    (MEDIAWIKI, _PROLOG + rb"<mediawiki[\s>]"),
    (HTML, _PROLOG + rb"(?i:<!doctype\s+html|<(?:html|head|body)[\s>])"),
    (ASSET, _PROLOG + rb"<(?:!DOCTYPE\s+)?svg[\s>]"),
    (BINARY_FILE, file_types.MAIL_INDEX),
    (NOTEBOOK, rb'\{\s*"cells":\s*\[\s*\{[^\[]*"cell_type":'),
    (LATEX, rb"(?:\s|%[^\n]*+)*+\\documentclass[\[{]"),
    (XML, rb"\s*<\?xml\s"),
    (SUBTITLES, rb"WEBVTT\s|\s*\[Script Info\]|\s*\d+\s+\d+:\d\d:\d\d[,.]\d+ *-->"),
)


@cache
def _content_pattern() -> re.Pattern[bytes]:
    choices = b"|".join(b"(%b)" % pattern for _, pattern in _BY_CONTENT)
    return re.compile(rb"(?:\xef\xbb\xbf)?(?:%b)" % choices, re.DOTALL)


MBOX_DATE = rb"(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? \w{1,3}  ?\w{1,3} (?:\d{4} )?\d\d?:\d\d"
"""Pattern for the date in the `From ` line that begins each message of an mbox file."""
_HEADERS = rb"(From .*\n(?:>From .*\n)?)?(?:[!-9;-~]++:.*\n(?:[ \t].*\n)*+){2,}+(?=\r?\n|.*\Z)"
_MACHINE_HEADERS = (
    rb"From .{0,200} " + MBOX_DATE,
    rb"(?:message-id|return-path):\s*<",
    rb"mime-version: *1\.0",
    rb"delivered-to: *[^\s@]++@",
    rb"received: *(?:from|by) [\w-]++\.",
    rb"x-mozilla-status:",
)
"""Patterns for headers that only mail software writes. They tell a real e-mail from a letter or
memo that merely begins with "From:" and "To:"."""


@cache
def _mail_patterns() -> tuple[re.Pattern[bytes], re.Pattern[bytes]]:
    return re.compile(_HEADERS), re.compile(b"(?im)^(?:%b)" % b"|".join(_MACHINE_HEADERS))


def mail_kind(head: bytes) -> str:
    """Return `MAIL` or `MBOX` if a text begins with the headers of a real message, or else ""."""
    headers, machine_header = _mail_patterns()
    found = headers.match(head[:HEAD_BYTES].removeprefix(b"\xef\xbb\xbf"))
    if found and machine_header.search(found[0]):
        return MBOX if found[1] else MAIL
    return ""


def kind_by_name(name: str) -> str:
    """Return the kind of document that the suffix of a file suggests, or ""."""
    return _BY_SUFFIX.get(format_suffix(name), "")


def kind_of(name: str, head: bytes, has_page: bool = False) -> str:
    """Return the kind of document, such as "PDF", of a decompressed file that begins with `head`.

    The result is a key of `KINDS` if the file's text can be extracted, and one of `WITHOUT_TEXT` if
    it has no text, like a binary file. It is "" for any other file, such as plain text.
    `has_page` is that of `OpenInput`.
    """
    if not head:
        return ""
    if head.startswith(file_types.OLD_OFFICE):  # also if it is named .docx
        return BINARY_FILE
    if "cur/" in name or "new/" in name:
        from engine.mapreduce.inputs.maildir import is_message

        if is_message(name, head):
            return MAIL
    is_txt = name.endswith(".txt")
    named = "" if is_txt else kind_by_name(name)
    if head.find(0, 0, HEAD_BYTES) >= 0 and not head.startswith((b"%PDF-", b"WARC/")):
        from engine.text_decoding import unicode_encoding

        head = head[:HEAD_BYTES]
        if (encoding := unicode_encoding(head)) != "utf-8":
            head = head.decode(encoding, "ignore").encode()
        elif file_types.is_binary(head) and named not in _BINARY_KINDS:
            return BINARY_FILE
    if (
        head
        and head[0] in _FIRST_BYTES
        and (found := _content_pattern().match(head, 0, HEAD_BYTES))
    ):
        kind = _BY_CONTENT[(found.lastindex or 0) - 1][0]
        if kind in (HTML, XML) and not named and b"<?php" in head[:HEAD_BYTES]:
            return ""
        if kind == HTML and is_txt and re.match(rb"(?i)\s*<(?:html|head|body)> +\w", head):
            return ""  # a sentence about the tag
        has_raw_html = named == MARKDOWN and kind in (HTML, XML, ASSET, LATEX)
        return named if has_raw_html or (kind, named) in ((XML, HTML), (WARC, WET)) else kind
    if is_txt:
        return ""
    if not named and _is_saved_asset(name, head, has_page):
        return ASSET
    if not named:
        return kind if (kind := mail_kind(head)) and format_suffix(name) != ".txt" else ""
    if named in _TRUSTED_NAMES or not file_types.is_plain_text(head):
        return named
    if named == XML:
        return XML if head.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<") else ""
    return PDF if named == PDF and b"%PDF-" in head[:1024] else ""


def _is_saved_asset(name: str, head: bytes, has_page: bool) -> bool:
    """Return whether a file is a script or style in the folder, such as `Page_files`, that a
    browser has saved beside a page. Examples are `lib.js.download` and `load.php`."""
    folder, _, base = name.rpartition("/")
    if not folder.endswith(file_types.PAGE_FOLDERS):
        return False
    if not has_page and not any(map(os.path.exists, file_types.pages_of(folder))):
        return False
    if not {"js", "mjs", "css"}.isdisjoint(base.split(".")[1:]):
        return True
    may_be_code = "." not in base or format_suffix(name) in (".php", ".aspx", ".axd")
    return may_be_code and re.search(_CODE, head[:HEAD_BYTES]) is not None


def data_kind(name: str, head: bytes) -> str:
    """Return `JSON_TEXT` or `CSV_TEXT` for such a file, whose text begins with `head`, or ""."""
    is_txt = name.endswith(".txt")
    if is_txt and head[:1] not in _JSON_STARTS and ord("{") not in head:
        return ""
    suffix = "" if is_txt else format_suffix(name)
    if suffix in (".csv", ".tsv"):
        return CSV_TEXT
    if suffix in (".json", ".jsonl", ".ndjson"):
        return JSON_TEXT
    start = head[:HEAD_BYTES]
    is_json = start[:1] in _JSON_STARTS and re.match(_JSON, start)
    if is_json or (b'\n{"' in start and _has_json_lines(suffix, start)):
        from engine.kernels.data_text import json_strings

        whole_lines = start.rpartition(b"\n")[0]
        is_code = suffix not in ("", ".txt", ".log") and json_strings(whole_lines)[1] >= 0
        return "" if is_code else JSON_TEXT
    if name == STDIN:  # it has no suffix that could tell
        from engine.mapreduce.inputs.records.csv_detection import is_regular_table

        if is_regular_table(start.decode("utf-8-sig", "replace").rpartition("\n")[0]):
            return CSV_TEXT
    return ""


def _has_json_lines(suffix: str, start: bytes) -> bool:
    """Return whether a text that has a line of JSON is a log of such lines, among plain ones."""
    return suffix == ".log" or 2 * start.count(b'\n{"') > start.count(b"\n")


def listed_kinds(inputs: Iterable[InputFile]) -> Iterator[tuple[str, str]]:
    """Yield (path, kind of document, such as "PDF") for each input whose text may have to be
    extracted.

    Archives, compressed files and remote files are judged by their names alone. They are yielded
    with the kind "" if the name shows none, since they may still contain documents. Files named
    `*.txt` are left out without being opened.
    """
    for entry in inputs:
        if entry.path.endswith(".txt"):
            continue
        named, head = kind_by_name(entry.path), None
        if not is_url(entry.source) and not (entry.is_stream and not entry.source):
            try:
                with open(entry.source or entry.path, "rb", buffering=0) as file:
                    head = file.read(HEAD_BYTES)
            except OSError:  # its task reports that
                continue
        if head is None or file_types.is_packed(entry.path, head):
            yield entry.path, named if named in KINDS else ""
        elif (kind := kind_of(entry.path, head)) in KINDS:
            yield entry.path, kind


def has_slow_documents(options: Iterable[tuple[str, str]], inputs: Iterable[InputFile]) -> bool:
    """Return whether a job extracts text, and has inputs whose extraction may take long even if
    they are small."""
    if dict(options).get("extract", "no") == "no":
        return False
    return any(kind != MARKDOWN for _, kind in listed_kinds(inputs))


def extraction_variant() -> str:
    """Return a text that differs between two installations of one release if they extract different
    text from the same document, as they do with and without the extra `text`."""
    from importlib.util import find_spec

    packages = {"icu4py", *(name for kind in KINDS.values() for name in kind.packages)}
    return " ".join(sorted(filter(find_spec, packages)))


# --- packages ------------------------------------------------------------------------------------


@cache
def missing_package(kind: str) -> str:
    """Return the name of a package that is needed to extract this kind of document but is not
    installed, or "" if none is missing."""
    from importlib.util import find_spec

    return next((name for name in KINDS[kind].packages if find_spec(name) is None), "")


def is_unavailable(kind: str) -> bool:
    """Return whether this installation cannot extract a kind of document."""
    return kind == LATEX or bool(missing_package(kind))


def check_installed(path: str, kind: str) -> None:
    """Raise UnreadableFile if this installation cannot extract the document at `path`, whose kind
    is `kind`."""
    if not is_unavailable(kind):
        return
    leave_out = f"leave it out with {file_types.FLAGS_THAT_LEAVE_OUT}"
    if kind == LATEX:
        advice = "convert it with `pandoc -t plain`, count it as it stands with --no-extract"
        message = f"{path} is LaTeX, whose commands are no words; {advice}, or {leave_out}."
        raise file_types.UnreadableFile(message, kind, kind, path)
    from engine.extras import install_advice

    reason = f"needs the package {missing_package(kind)}"
    message = f"{path} is {kind}, which {reason}; {leave_out}, or {install_advice('text')}"
    raise file_types.UnreadableFile(message, reason, kind, path)
