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
KINDS = {
    HTML: Kind("web_pages:html_text", ("resiliparse",)),
    XML: Kind("xml_text:xml_text", (), 5),
    "EPUB": Kind("epub:epub_text", ("resiliparse",), 10, _WITH_PICTURES),
    "docx": Kind("docx:docx_text", (), 30, _WITH_PICTURES),
    "odt": Kind("odt:odt_text", (), 30, _WITH_PICTURES),
    PDF: Kind("pdf:pdf_text", ("pypdfium2",), 30, _WITH_PICTURES, weight=3),
    SUBTITLES: Kind("subtitles:subtitle_text", ("pysubs2",), 10),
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
    ".pdf": PDF,
    ".epub": "EPUB",
    ".docx": "docx",
    ".odt": "odt",
    ".warc": WARC,
    ".wet": WET,
}
_FIRST_BYTES = frozenset(b"<%W[01\xef \t\r\n")
"""A text that begins with another byte is only recognized by its name."""
_PROLOG = rb"(?:\s|<\?.*?\?>|<!--.*?-->)*+"
_BY_CONTENT = (
    (PDF, rb"%PDF-"),
    (WARC, rb"WARC/\d\.\d+\r?\n"),
    (MEDIAWIKI, _PROLOG + rb"<mediawiki[\s>]"),
    (HTML, _PROLOG + rb"(?i:<!doctype\s+html|<(?:html|head|body)[\s>])"),
    (ASSET, _PROLOG + rb"<(?:!DOCTYPE\s+)?svg[\s>]"),
    (XML, rb"\s*<\?xml\s"),
    (SUBTITLES, rb"WEBVTT\s|\s*\[Script Info\]|\s*\d+\s+\d+:\d\d:\d\d[,.]\d+ *-->"),
)


@cache
def _content_pattern() -> re.Pattern[bytes]:
    choices = b"|".join(b"(%b)" % pattern for _, pattern in _BY_CONTENT)
    return re.compile(rb"(?:\xef\xbb\xbf)?(?:%b)" % choices, re.DOTALL)


def _kind_by_name(name: str) -> str:
    return _BY_SUFFIX.get(format_suffix(name), "")


def kind_of(name: str, head: bytes) -> str:
    """Return the kind of an unpacked file that begins with `head`, or "" for any other file.

    The result is a key of `KINDS`, or one of `WITHOUT_TEXT`.
    """
    if not head:
        return ""
    if head.startswith(file_types.OLD_OFFICE):  # whatever its name is
        return BINARY_FILE
    suffix = name[name.rfind(".") :]
    named = "" if suffix == ".txt" else _BY_SUFFIX.get(suffix) or _kind_by_name(name)
    if head.find(0, 0, HEAD_BYTES) >= 0 and not head.startswith((b"%PDF-", b"WARC/")):
        from engine.mapreduce.inputs.decoding.text_encodings import detect_encoding

        head = head[:HEAD_BYTES]
        if (encoding := detect_encoding(head, "")) != "utf-8":
            head = head.decode(encoding, "ignore").encode()
        elif file_types.is_binary(head) and named not in (PDF, "EPUB", "docx", "odt", WARC, WET):
            return BINARY_FILE
    if (
        head
        and head[0] in _FIRST_BYTES
        and (found := _content_pattern().match(head, 0, HEAD_BYTES))
    ):
        kind = _BY_CONTENT[(found.lastindex or 0) - 1][0]
        return named if (kind, named) in ((XML, HTML), (WARC, WET)) else kind
    if named in ("", HTML, SUBTITLES, ASSET) or not file_types.is_plain_text(head):
        return named
    if named == XML:
        return XML if head.lstrip(b"\xef\xbb\xbf \t\r\n").startswith(b"<") else ""
    return PDF if named == PDF and b"%PDF-" in head[:1024] else ""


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
    return dict(options).get("extract", "no") != "no" and any(listed_kinds(inputs))


def depends_on_extraction(counted: Iterable[str], inputs: Iterable[InputFile]) -> bool:
    """Return whether another version may have got other text from the inputs of a job.

    `counted` has the kinds that the job has read. These are not enough, since an earlier version
    took some documents for plain text.
    """
    return any(kind in KINDS for kind in counted) or any(listed_kinds(inputs))


def extraction_version() -> str:
    """Return a text that is equal for installations that get the same text from documents."""
    return VERSION


# --- packages ------------------------------------------------------------------------------------


@cache
def missing_package(kind: str) -> str:
    """Return a package that a kind needs and that is not installed, or ""."""
    from importlib.util import find_spec

    return next((name for name in KINDS[kind].packages if find_spec(name) is None), "")


def check_installed(path: str, kind: str) -> None:
    """Raise UsageError if a package for a document is missing."""
    if package := missing_package(kind):
        from engine.extras import install_advice

        advice = install_advice("text")
        raise UsageError(f"{path} cannot be read as {kind} without {package}; {advice}")
