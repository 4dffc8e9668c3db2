"""The table of the kinds of documents, and their detection by name and first bytes."""

from __future__ import annotations

import re
from functools import cache

from engine.errors import UsageError
from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.document_counts import BINARY_FILE
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, is_url
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX, format_suffix
from engine.record import Record
from engine.static_typing import Iterable, Iterator


class Kind(Record):
    """A kind of document. Functions are named `module:function` in this package."""

    extract: str
    """(data, value of --encoding, *context) -> str, UTF-8 or `DoubtfulText`; "" if the data is
    the text."""
    packages: tuple[str, ...] = ()
    """Modules of the extra `text` that it needs."""
    seconds_per_mb: int = 2
    """Limit of CPU time, which is 10 to 40 times what ordinary documents need."""
    bytes_max: int = RECORD_BYTES_MAX
    cut: str = ""
    """For a dump of many documents: (source) -> its `Page`s."""
    bundle: str = ""
    """Function that cuts a dump of small documents into `Bundle`s; `cut` then gets each bundle."""
    sections: str = ""
    """Function that cuts a large document into parts, which `extract` gets with their index."""
    in_worker_bytes_max: int = -1
    """The worker itself extracts a document up to this size, since that needs no limits."""
    weight: int = 1
    """Its bytes count this many times in a chunk, so that slow tasks stay short."""

    @property
    def too_large(self) -> str:
        """The reason to refuse a document above `bytes_max`."""
        return f"over the limit of {self.bytes_max >> 20} MiB"


_WITH_PICTURES = 512 << 20
HTML, XML, PDF, SUBTITLES = "HTML", "XML", "PDF", "subtitles"
MEDIAWIKI, WARC, WET = "MediaWiki", "WARC", "WET"
MARKDOWN, MAIL, MBOX, MHTML = "Markdown", "mail", "mbox", "MHTML"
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
        sections="markdown_sections:sections",
    ),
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
VERSION = "3"
"""Changes with the text that any kind gives, so that no resumed job mixes two versions of it."""
ASSET = "web asset"
"""Kind of the scripts, styles and drawings beside web pages."""
WITHOUT_TEXT = (BINARY_FILE, ASSET)


class Page(Record):
    """A document of a dump."""

    kind: str
    name: str
    data: bytes | None
    """None if it has no text, such as a redirect or an image."""
    context: tuple[object, ...] = ()
    """Further arguments of its `Kind.extract`."""
    refusal: str = ""
    """The reason why it cannot be read, if that is already known."""


class Bundle(Record):
    """Consecutive documents of a dump, which are not told apart yet."""

    data: bytes
    pages: int
    context: tuple[object, ...]
    """Further arguments of `Kind.cut`, after the data."""


class DoubtfulText(Record):
    """The text of a document that may be wrong or incomplete. It is counted, with a warning."""

    text: str | bytes
    reason: str
    """The fault and its cure, which the warning shows in brackets after the document's name."""


class Refusal(Exception):
    """A document cannot be read. The message follows "is", such as "encrypted"."""


class NoText(Exception):
    """A record of a dump turns out to have no text. With a message, a warning names it."""


# --- detection -----------------------------------------------------------------------------------

_BY_SUFFIX = {
    **dict.fromkeys((".html", ".htm", ".xhtml", ".shtml"), HTML),
    **dict.fromkeys((".xml", ".tei", ".nxml", ".fb2"), XML),
    **dict.fromkeys((".srt", ".vtt", ".ass", ".ssa"), SUBTITLES),
    **dict.fromkeys((".css", ".js", ".mjs", ".svg"), ASSET),
    **dict.fromkeys(file_types.MARKDOWN_SUFFIXES, MARKDOWN),
    **dict.fromkeys((".eml", ".emlx"), MAIL),
    **dict.fromkeys((".mht", ".mhtml"), MHTML),
    **dict.fromkeys((".mbox", ".mbx"), MBOX),
    ".pdf": PDF,
    ".epub": "EPUB",
    ".docx": "docx",
    ".odt": "odt",
    ".pptx": "pptx",
    ".warc": WARC,
    ".wet": WET,
}
_BINARY_KINDS = (PDF, "EPUB", "docx", "odt", "pptx", WARC, WET)
_TRUSTED_NAMES = (HTML, SUBTITLES, ASSET, MARKDOWN, MAIL, MBOX, MHTML)
"""Kinds that may begin like any text."""
_FIRST_BYTES = frozenset(b"<%W[/01\xef \t\r\n")
"""The bytes with which the patterns of `_BY_CONTENT` can begin."""
_CODE = rb"\bfunction\b ?\w* ?\(|\{\s*[\w-]++ ?:"
"""A function of JavaScript, or the beginning of a rule of CSS."""
_PROLOG = rb"(?:\s|<\?.*?\?>|<!--.*?-->)*+"
_BY_CONTENT = (
    (PDF, rb"%PDF-"),
    (WARC, rb"WARC/\d\.\d+\r?\n"),
    (MEDIAWIKI, _PROLOG + rb"<mediawiki[\s>]"),
    (HTML, _PROLOG + rb"(?i:<!doctype\s+html|<(?:html|head|body)[\s>])"),
    (ASSET, _PROLOG + rb"<(?:!DOCTYPE\s+)?svg[\s>]"),
    (BINARY_FILE, rb"// <!-- <mdb:mork:"),  # the index beside each mailbox of Thunderbird
    (XML, rb"\s*<\?xml\s"),
    (SUBTITLES, rb"WEBVTT\s|\s*\[Script Info\]|\s*\d+\s+\d+:\d\d:\d\d[,.]\d+ *-->"),
)


@cache
def _content_pattern() -> re.Pattern[bytes]:
    choices = b"|".join(b"(%b)" % pattern for _, pattern in _BY_CONTENT)
    return re.compile(rb"(?:\xef\xbb\xbf)?(?:%b)" % choices, re.DOTALL)


MBOX_DATE = rb"(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? \w{1,3}  ?\w{1,3} (?:\d{4} )?\d\d?:\d\d"
"""The date in the line that begins a message in a mailbox."""
_HEADERS = rb"(From .*\n)?(?:[!-9;-~]++:.*\n(?:[ \t].*\n)*+){2,}+(?=\r?\n|.*\Z)"
_MACHINE_HEADERS = (
    rb"From .{0,200} " + MBOX_DATE,
    rb"(?:message-id|return-path):\s*<",
    rb"mime-version: *1\.0",
    rb"delivered-to: *[^\s@]++@",
    rb"received: *(?:from|by) [\w-]++\.",
    rb"x-mozilla-status:",
)
"""Lines that a mail program writes, and that a letter or a memo lacks."""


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


def _kind_by_name(name: str) -> str:
    kind = _BY_SUFFIX.get(format_suffix(name), "")
    # Release 0.4 counted Markdown as plain text, so a missing package must not end a job.
    return "" if kind == MARKDOWN and missing_package(kind) else kind


def kind_of(name: str, head: bytes) -> str:
    """Return the kind of an unpacked file that begins with `head`, or "" for any other file.

    The result is a key of `KINDS`, or one of `WITHOUT_TEXT`.
    """
    if not head:
        return ""
    if head.startswith(file_types.OLD_OFFICE):  # also if it is named .docx
        return BINARY_FILE
    is_txt = name.endswith(".txt")
    named = "" if is_txt else _kind_by_name(name)
    if head.find(0, 0, HEAD_BYTES) >= 0 and not head.startswith((b"%PDF-", b"WARC/")):
        from engine.mapreduce.inputs.decoding.text_encodings import detect_encoding

        head = head[:HEAD_BYTES]
        if (encoding := detect_encoding(head, "")) != "utf-8":
            head = head.decode(encoding, "ignore").encode()
        elif file_types.is_binary(head) and named not in _BINARY_KINDS:
            return BINARY_FILE
    if (
        head
        and head[0] in _FIRST_BYTES
        and (found := _content_pattern().match(head, 0, HEAD_BYTES))
    ):
        kind = _BY_CONTENT[(found.lastindex or 0) - 1][0]
        has_raw_html = named == MARKDOWN and kind in (HTML, XML, ASSET)
        return named if has_raw_html or (kind, named) in ((XML, HTML), (WARC, WET)) else kind
    if is_txt:
        return ""
    if not named and _is_saved_asset(name, head):
        return ASSET
    if not named:
        return kind if (kind := mail_kind(head)) and format_suffix(name) != ".txt" else ""
    if named in _TRUSTED_NAMES or not file_types.is_plain_text(head):
        return named
    if named == XML:
        return XML if head.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<") else ""
    return PDF if named == PDF and b"%PDF-" in head[:1024] else ""


def _is_saved_asset(name: str, head: bytes) -> bool:
    """Return whether a file is a script or style that a browser has saved under an unusual name.

    Examples are `lib.js.download`, and `load.php` in the folder `Page_files`.
    """
    if (suffix := format_suffix(name)) == ".txt":
        return False
    folder, _, base = name.rpartition("/")
    if base.rpartition(".")[0].endswith((".js", ".css")):
        return True
    is_in_saved_page = folder.endswith(("_files", "_fichiers", "-Dateien"))
    is_in_saved_page &= "." not in base or suffix in (".php", ".aspx", ".axd")
    return is_in_saved_page and re.search(_CODE, head[:HEAD_BYTES]) is not None


def listed_kinds(inputs: Iterable[InputFile]) -> Iterator[tuple[str, str]]:
    """Yield the path and the kind of each input that may be a document; "" for a packed one.

    Files whose names end in .txt are not opened, and neither are remote ones.
    """
    for entry in inputs:
        if entry.path.endswith(".txt"):
            continue
        named, head = _kind_by_name(entry.path), None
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
    """Return whether a job with these options may take long for inputs that are small."""
    if dict(options).get("extract", "no") == "no":
        return False
    return any(kind != MARKDOWN for _, kind in listed_kinds(inputs))


def depends_on_extraction(counted: Iterable[str], inputs: Iterable[InputFile]) -> bool:
    """Return whether another version may have got other text from the inputs of a job.

    `counted` has the kinds that the job has read. These are not enough, since an earlier version
    took some documents for plain text.
    """
    if any(kind in KINDS for kind in counted):
        return True
    return any(kind or format_suffix(path) != ".txt" for path, kind in listed_kinds(inputs))


def extraction_version() -> str:
    """Return a text that is equal for installations that get the same text from documents."""
    return f"{VERSION} without {package}" if (package := missing_package(MARKDOWN)) else VERSION


# --- packages ------------------------------------------------------------------------------------


@cache
def missing_package(kind: str) -> str:
    """Return a package that a kind needs and that is not installed, or ""."""
    from importlib.util import find_spec

    return next((name for name in KINDS[kind].packages if find_spec(name) is None), "")


def install_command_for(kind: str) -> str:
    """Return the command that installs the packages of a kind."""
    from engine.extras import PACKAGES, install_command

    packages = KINDS[kind].packages
    return install_command(*(one for one in PACKAGES["text"] if one.startswith(packages)))


def check_installed(path: str, kind: str) -> None:
    """Raise UsageError if a package for a document is missing."""
    if package := missing_package(kind):
        from engine.extras import install_advice

        advice = install_advice("text")
        raise UsageError(f"{path} cannot be read as {kind} without {package}; {advice}")
