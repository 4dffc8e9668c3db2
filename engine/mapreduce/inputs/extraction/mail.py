"""The text of mail and of saved web pages (MHTML), and the messages of a mailbox.

The text is the body as a mail program shows it, with forwarded messages. Headers and attachments
are left out.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from functools import cache

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import without_wide_encoding
from engine.mapreduce.inputs.extraction import charsets, kinds
from engine.mapreduce.inputs.extraction.kinds import KINDS, MAIL, Page, PartialText, Refusal
from engine.mapreduce.inputs.extraction.mail_parts import FOOTER_BYTES_MAX, MimePart, parse
from engine.mapreduce.inputs.input_files import HEAD_BYTES

_PLAIN = "text/plain"
_FORWARDED = ("message/rfc822", "message/global", "message/news")
_ENCRYPTED = "an encrypted mail"
_UNREADABLE = {
    "multipart/encrypted": _ENCRYPTED,
    **dict.fromkeys(("application/pkcs7-mime", "application/x-pkcs7-mime"), "a mail in S/MIME"),
    **dict.fromkeys(("text/rtf", "application/rtf"), "a mail in RTF"),
    "message/partial": "a fragment of a mail",
}
"""The MIME types whose text cannot be read, and the reason to give."""
_without_prose = re.compile(
    r"text/(?:x-)?(?:css|\w+script|v?calendar|vcard|directory|\w+-headers)|(?!text/|multipart/).*"
).fullmatch
_STUB_BYTES_MAX = 150
"""A plain-text alternative up to this size may be only a stub, such as "This message needs HTML",
so the other alternatives are read too."""

_apple_length = re.compile(rb"(\d{1,10}) *\n")
_pgp_message = re.compile(rb"(?m)^-----BEGIN PGP MESSAGE-----$")
_encoded_data = re.compile(
    rb"(?m)^-----BEGIN PGP SIGNED MESSAGE-----\n(?:Hash: .*\n)*+"
    rb"|^-----BEGIN PGP [A-Z ]+-----\n(?:\w+: .*\n|[\w+/=]* ?\n)*+(?:-----END PGP [A-Z ]+-----)?"
    rb"|^begin [0-7]{3,4} .+\n(?:[ -`]{1,62}\n)++(?:end$)?"
)
"""Matches the data that is removed from the text of a mail: the armor lines, signatures and
encrypted blocks of PGP, and uuencoded files."""
_enriched_command = re.compile(rb"(?i)<(<)|<param>[^<]*+</param>|<(/?[a-z0-9-]{1,60})>")


def mail_text(data: bytes, option: str) -> bytes | PartialText:
    """Return the text of the body of a mail. Raises Refusal if none of its text can be read."""
    if 0 in data:
        data = b"".join(without_wide_encoding(Source(data)))
    data = data.removeprefix(codecs.BOM_UTF8)
    if length := _apple_length.match(data):  # .emlx has it before the message, and a plist after it
        data = data[length.end() : length.end() + int(length[1])]
    body = _Body(option)
    text = body.text_of(parse(data))
    if body.faults and not text:
        raise Refusal(body.faults[0])
    return PartialText(text, f"in part {body.faults[0]}") if body.faults else text


class _Body:
    """Collects the text of one message, and in `faults` the reasons why parts of it are missing."""

    def __init__(self, option: str) -> None:
        self._option = option
        self.faults: list[str] = []

    def text_of(self, part: MimePart) -> bytes:
        """Return the text of a part with its subparts."""
        try:
            return self._text(part)
        except Refusal as error:
            self.faults.append(str(error))
            return b""

    def _text(self, part: MimePart) -> bytes:
        media_type = part.get_content_type()
        if media_type in _UNREADABLE:
            raise Refusal(_UNREADABLE[media_type])
        if media_type in _FORWARDED and not part.is_multipart():
            return self._text(parse(part.data(), part.depth + 1))
        if not part.is_multipart():
            return self._leaf_text(part).strip()
        if media_type.startswith("message/") and media_type not in _FORWARDED:
            return b""  # such as the status of a delivery
        if len((part.epilogue or "").strip()) > FOOTER_BYTES_MAX:
            self.faults.append("a mail with text after its last MIME part")
        parts = [one for one in part.get_payload() if isinstance(one, MimePart)]
        if media_type == "multipart/alternative":
            return self._best_text(parts)
        if media_type == "multipart/related":  # a page, followed by its frames and its resources
            parts[1:] = [one for one in parts[1:] if one.is_multipart() or _is_page(one)]
        texts = (self.text_of(one) for one in parts if not _is_attachment(one))
        return b"\n\n".join(filter(None, texts))

    def _best_text(self, alternatives: list[MimePart]) -> bytes:
        """Choose among the parts of a `multipart/alternative`, and return the text of the chosen
        one.

        Plain text is preferred, since it needs no HTML library. Another part wins only if the plain
        text is a short stub, and that part is much longer.
        """
        best, faults = b"", list[str]()
        for part in sorted(alternatives, key=lambda one: one.get_content_type() != _PLAIN):
            size_min = len(best) + 2 * _STUB_BYTES_MAX if best else 0
            if not part.is_multipart() and 3 * len(str(part.get_payload())) <= size_min:
                continue  # even if each byte becomes three in UTF-8
            body = _Body(self._option)
            if len(text := body.text_of(part)) > size_min:
                best, faults = text, []
            faults += body.faults
            if len(best) > _STUB_BYTES_MAX:
                break
        self.faults += faults
        return best

    def _leaf_text(self, part: MimePart) -> bytes:
        media_type = part.get_content_type()
        is_html = media_type.endswith(("html", "/xhtml+xml"))
        if not is_html and _without_prose(media_type):
            return b""
        label = part.get_content_charset("")
        if label in ("us-ascii", "ascii"):  # the default, which says nothing about other bytes
            label = ""
        if is_html or media_type.endswith(("/markdown", "/x-markdown", "/xml")):
            return _rendered(media_type, charsets.to_utf8(part.data(), self._option, label))
        text = charsets.to_utf8(part.data(), self._option, label or "utf-8").replace(b"\r\n", b"\n")
        if media_type in ("text/enriched", "text/richtext"):
            return _enriched_command.sub(_command_text, text)
        if b"-----BEGIN PGP " in text or b"begin " in text:
            if _pgp_message.search(text):
                self.faults.append(_ENCRYPTED)
            text = _encoded_data.sub(b"", text)
        if str(part.get_param("format")).lower() == "flowed":
            return _join_flowed(text, deletes_space=str(part.get_param("delsp")).lower() == "yes")
        return text


def _rendered(media_type: str, source: bytes) -> bytes:
    """Return the text of a part in XML, Markdown or HTML. Raises Refusal without the extra."""
    if media_type.endswith("/xml"):
        from engine.mapreduce.inputs.extraction.xml_text import xml_file_text

        return xml_file_text(source, "").encode()
    kind = kinds.MARKDOWN if media_type.endswith("markdown") else kinds.HTML
    if kinds.missing_package(kind):
        raise Refusal(_needs_extra(kind))
    if kind == kinds.MARKDOWN:
        from engine.mapreduce.inputs.extraction.markdown import markdown_text

        return markdown_text(source, "")
    from engine.mapreduce.inputs.extraction.web_pages import html_text

    return html_text(source, "", "utf-8")


@cache
def _needs_extra(kind: str) -> str:
    from engine.extras import PACKAGES, install_command

    command = install_command(*PACKAGES["text"])
    return f"a mail in {kind}, which needs the extra text (`{command}` installs it)"


def _command_text(found: re.Match[bytes]) -> bytes:
    """Return the text for a command of `text/enriched` or of its predecessor `text/richtext`."""
    return found[1] or {b"nl": b"\n", b"np": b"\n", b"lt": b"<"}.get((found[2] or b"").lower(), b"")


def _is_page(part: MimePart) -> bool:
    return part.get_content_type() in (_PLAIN, "text/html", "application/xhtml+xml")


def _is_attachment(part: MimePart) -> bool:
    """Return whether a MIME part is an attached file, which is left out. Forwarded messages and
    encrypted parts do not count as attachments."""
    media_type = part.get_content_type()
    if part.is_multipart() or media_type in _FORWARDED or media_type.endswith("pkcs7-mime"):
        return False
    if disposition := part.get_content_disposition():
        return disposition == "attachment"
    return part.get_param("name") is not None


def _join_flowed(text: bytes, *, deletes_space: bool) -> bytes:
    """Unwrap text in `format=flowed` (RFC 3676): join each line that ends with a space to the next
    line, if that has the same depth of quoting."""
    pieces: list[bytes] = []
    open_depth = -1  # of the quotation, if the line before goes on
    for line in text.split(b"\n"):
        depth = len(line) - len(line.lstrip(b">"))
        content = line[depth:].removeprefix(b" ")
        if depth != open_depth or not content:
            pieces.append(b"\n" + b">" * depth + b" " if depth else b"\n")
        goes_on = content.endswith(b" ") and content != b"-- "
        pieces.append(content[:-1] if goes_on and deletes_space else content)
        open_depth = depth if goes_on else -1
    return b"".join(pieces)


# --- mailboxes -----------------------------------------------------------------------------------

_FIRST_HEADERS = rb"from|to|date|subject|received|return-path|delivered-to|message-id|x-[\w-]{1,99}"
_SENDER = rb"(?:(?:-|MAILER-DAEMON|[^\s@]{1,99}@\S{1,99})(?: .{0,99})?)?\r?"
_separator = re.compile(
    rb"\nFrom (?:.{0,300} %b.{0,100}\n|%b\n(?=[\w-]{1,99}:)|.{0,300}\n(?=(?i:%b):))"
    % (kinds.MBOX_DATE, _SENDER, _FIRST_HEADERS)
)
"""Matches the `From ` line between two messages of an mbox file. Some programs do not escape body
lines that begin with "From ". So it must have a date, or at most a sender before any header, or be
followed by a common header."""
_SEPARATOR_BYTES_MAX = 1024
_escaped_from = re.compile(rb"\n>(?=>*From )")
_deleted = re.compile(rb"(?:.+\n){0,4}X-Mozilla-Status: \w{3}[89a-fA-F]")
"""Matches a message that Thunderbird has marked as deleted. Such messages stay in the mbox file
until it is compacted."""


def messages(source: Source) -> Iterator[Page]:
    """Yield the messages of an mbox file; those that are marked as deleted have no data."""
    source = without_wide_encoding(source)
    if b"\n" not in source.peek(HEAD_BYTES):  # lines end as on the classic Mac OS
        source = Source(b"", (piece.replace(b"\r", b"\n") for piece in source))
    for data in _cut(source):
        if data is None:
            yield Page(MAIL, "", b"", (), KINDS[MAIL].too_large)
        elif _deleted.match(data):
            yield Page(MAIL, "", None)
        elif data.strip():
            yield Page(MAIL, "", _escaped_from.sub(b"\n", data))


def _cut(source: Source) -> Iterator[bytes | None]:
    """Cut an mbox file at its `From ` lines, and yield the bytes of each message. None is yielded
    for a message that exceeds the size limit."""
    parts: list[bytes] = []
    size, limit = 0, KINDS[MAIL].bytes_max
    rest = b"\n" + source.read(len(codecs.BOM_UTF8)).removeprefix(codecs.BOM_UTF8)
    while piece := source.read(PIECE_BYTES):
        rest, start = rest + piece, 0
        for found in _separator.finditer(rest):
            parts.append(rest[start : found.start()])
            yield b"".join(parts) if size + len(parts[-1]) <= limit else None
            parts, size, start = [], 0, found.end()
        end = max(start, len(rest) - _SEPARATOR_BYTES_MAX)  # one may begin in the bytes after it
        size += end - start
        if size <= limit:
            parts.append(rest[start:end])
        rest = rest[end:]
    yield b"".join([*parts, rest]) if size + len(rest) <= limit else None
