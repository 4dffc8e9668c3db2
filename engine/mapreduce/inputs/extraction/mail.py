"""The text of mail and of saved web pages (MHTML), by the standard library's parser.

The text is the body as a mail program shows it, with forwarded messages. Headers and attachments
are left out.
"""

from __future__ import annotations

import codecs
import html
import re
from collections.abc import Iterator
from email import errors
from email.message import Message
from email.parser import BytesFeedParser

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import without_wide_encoding
from engine.mapreduce.inputs.extraction import charsets, kinds
from engine.mapreduce.inputs.extraction.kinds import (
    KINDS,
    MAIL,
    NoText,
    Page,
    PartialText,
    Refusal,
)
from engine.mapreduce.inputs.input_files import HEAD_BYTES

DEPTH_MAX = 40
"""Maximum nesting depth of MIME parts. Deep nesting is slow, since the parser compares each line
with the boundaries of all enclosing parts."""
HEADER_CHARACTERS_MAX = 8192
"""Maximum length of a MIME header that extraction needs, such as `Content-Type`."""
_PARAMETERS_MAX = 100
"""Maximum number of semicolons in a MIME header such as `Content-Type`. The parser rescans the
header for each of them."""
_KEPT_HEADERS = ("content-type", "content-transfer-encoding", "content-disposition")
_FORWARDED = ("message/rfc822", "message/global", "message/news")
_ENCRYPTED = ("multipart/encrypted", "application/pkcs7-mime", "application/x-pkcs7-mime")
_DAMAGE = (
    errors.InvalidBase64LengthDefect,
    errors.NoBoundaryInMultipartDefect,
    errors.StartBoundaryNotFoundDefect,
)
_STUB_BYTES_MAX = 150
"""A plain-text alternative up to this size may be only a stub, such as "This message needs HTML",
so the other alternatives are read too."""
_FOOTER_CHARACTERS_MAX = 2000
"""Text after the last MIME part is left out. Up to this length it is assumed to be the footer of a
mailing list; more causes a warning."""

_apple_length = re.compile(rb"(\d{1,10}) *\n")
_pgp_message = re.compile(rb"(?m)^-----BEGIN PGP MESSAGE-----$")
_encoded_data = re.compile(
    rb"(?m)^-----BEGIN PGP SIGNED MESSAGE-----\n(?:Hash: .*\n)*+"
    rb"|^-----BEGIN PGP [A-Z ]+-----\n(?:\w+: .*\n|[\w+/=]* ?\n)*+(?:-----END PGP [A-Z ]+-----)?"
    rb"|^begin [0-7]{3,4} .+\n(?:[ -`]{1,62}\n)++(?:end$)?"
)
"""Matches the data that is removed from the text of a mail: the armor lines, signatures and
encrypted blocks of PGP, and uuencoded files."""
_tag = re.compile(r"(?i)<(?:style|script)[^<>]*+>[^<]*+|<[^<>]*+>")


class _Part(Message):
    """One MIME part of an e-mail. It limits the size of its headers and the depth of nesting, so
    that parsing takes linear time."""

    def __init__(self, depth: int) -> None:
        super().__init__()
        self.depth = depth

    def set_raw(self, name: str, value: str) -> None:
        """Store a header only if extraction needs it. Fewer headers keep the parser fast, since it
        searches all of them for each subpart."""
        if name.lower() not in _KEPT_HEADERS or name in self:
            return
        if len(value) > HEADER_CHARACTERS_MAX or value.count(";") > _PARAMETERS_MAX:
            raise Refusal(f"over the limit for the size of its header {name}")
        super().set_raw(name, value.strip())

    def get_content_maintype(self) -> str:
        """Return the main MIME type, such as "text". An attached message in base64 or
        quoted-printable is reported as "application", so that the parser does not parse it before
        it is decoded."""
        main_type = super().get_content_maintype()
        encoding = str(self.get("content-transfer-encoding")).lower()
        is_encoded = encoding in ("base64", "quoted-printable")
        return "application" if main_type == "message" and is_encoded else main_type

    def attach(self, payload: Message | str) -> None:
        """Add a subpart. Raises Refusal if that would nest the parts deeper than `DEPTH_MAX`."""
        assert isinstance(payload, _Part), payload
        payload.depth = self.depth + 1
        _check_depth(payload.depth)
        super().attach(payload)


def _check_depth(depth: int) -> None:
    if depth > DEPTH_MAX:
        raise Refusal(f"over the limit of {DEPTH_MAX} parts inside each other")


def _parse(data: bytes, depth: int) -> _Part:
    """Parse a message. `depth` is the number of MIME parts that enclose it, if it is a forwarded
    one."""
    _check_depth(depth)
    parser = BytesFeedParser(lambda: _Part(depth))
    for piece in Source(data.lstrip()):  # all at once would take several times the memory
        parser.feed(piece)
    return parser.close()


def mail_text(data: bytes, option: str) -> bytes | PartialText:
    """Return the text of the body of an e-mail. Raises NoText if all of it is encrypted."""
    data = b"".join(without_wide_encoding(Source(data))).removeprefix(codecs.BOM_UTF8)
    if length := _apple_length.match(data):  # .emlx has it before the message, and a plist after it
        data = data[length.end() : length.end() + int(length[1])]
    body = _Body(option)
    text = body.text_of(_parse(data, 0))
    if body.is_encrypted and not text:
        raise NoText("an encrypted mail")
    doubt = "a part of it is encrypted" if body.is_encrypted else body.doubt
    return PartialText(text, doubt) if doubt else text


class _Body:
    """Collects the text of one message, and the reasons why it may be incomplete."""

    def __init__(self, option: str) -> None:
        self._option = option
        self.is_encrypted = False
        self.doubt = ""

    def text_of(self, part: _Part) -> bytes:
        """Return the text of a part with its subparts."""
        media_type = part.get_content_type()
        if media_type in _ENCRYPTED:
            self.is_encrypted = True
            return b""
        if media_type in _FORWARDED and not part.is_multipart():
            return self.text_of(_parse(_data_of(part), part.depth + 1))
        if not part.is_multipart():
            return self._leaf_text(part).strip()
        if media_type.startswith("message/") and media_type not in _FORWARDED:
            return b""  # such as the status of a delivery
        if len((part.epilogue or "").strip()) > _FOOTER_CHARACTERS_MAX:
            self.doubt = "text after the end of the mail was left out"
        parts = [one for one in part.get_payload() if isinstance(one, _Part)]
        if media_type == "multipart/alternative":
            return self._best_text(parts)
        texts = (self.text_of(one) for one in parts if not _is_attachment(one))
        return b"\n\n".join(filter(None, texts))

    def _best_text(self, alternatives: list[_Part]) -> bytes:
        """Choose among the parts of a `multipart/alternative`, and return the text of the chosen
        one.

        Plain text is preferred, since it needs no HTML library. Another part wins only if the plain
        text is a short stub, and that part is much longer.
        """
        best = b""
        for part in sorted(alternatives, key=lambda one: one.get_content_type() != "text/plain"):
            text = self.text_of(part)
            if not best or len(text) > len(best) + 2 * _STUB_BYTES_MAX:
                best = text
            if len(best) > _STUB_BYTES_MAX:
                break
        return best

    def _leaf_text(self, part: Message) -> bytes:
        media_type = part.get_content_type()
        if media_type not in ("text/plain", "text/html") and "multipart/" not in media_type:
            return b""
        data = _data_of(part)
        if _is_damaged(part, data):
            self.doubt = "its MIME structure is damaged"
        label = part.get_content_charset("").removesuffix("-i")  # as in Hebrew's iso-8859-8-i
        if label.endswith("utf-7"):  # which web pages must not use
            data = data.decode("utf-7", "replace").encode("utf-8", "replace")
        if media_type == "text/html":
            return self._html_text(data, label)
        text = charsets.to_utf8(data, self._option, label).replace(b"\r\n", b"\n")
        if _pgp_message.search(text):
            self.is_encrypted = True
        text = _encoded_data.sub(b"", text)
        if str(part.get_param("format")).lower() == "flowed":
            return _join_flowed(text, deletes_space=str(part.get_param("delsp")).lower() == "yes")
        return text

    def _html_text(self, data: bytes, label: str) -> bytes:
        if not kinds.missing_package(kinds.HTML):
            from engine.mapreduce.inputs.extraction.web_pages import html_text

            return html_text(data, self._option, label)
        # Most mail needs no package, so one message in HTML does not end the job.
        command = kinds.install_command_for(kinds.HTML)
        self.doubt = f"its HTML was only stripped of tags; to read it properly, run `{command}`"
        source = charsets.to_utf8(data, self._option, label).decode()
        return html.unescape(_tag.sub(" ", source)).encode()


def _data_of(part: Message) -> bytes:
    """Return the content of a part without subparts, with its transfer encoding undone."""
    data = part.get_payload(decode=True)
    assert isinstance(data, bytes), data
    return data


def _is_attachment(part: Message) -> bool:
    """Return whether a MIME part is an attached file, which is left out. Forwarded messages and
    encrypted parts do not count as attachments."""
    if part.is_multipart() or part.get_content_type() in (*_FORWARDED, *_ENCRYPTED):
        return False
    if disposition := part.get_content_disposition():
        return disposition == "attachment"
    return part.get_param("name") is not None


def _is_damaged(part: Message, data: bytes) -> bool:
    """Return whether a MIME part is malformed in such a way that its data may still contain headers
    or undecoded base64."""
    if any(isinstance(one, errors.MissingHeaderBodySeparatorDefect) for one in part.defects):
        return b"\ncontent-t" in data.lower()  # a faulty line has ended the headers too early
    return any(isinstance(one, _DAMAGE) for one in part.defects)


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
_separator = re.compile(
    rb"\nFrom (?:.{0,300} %b.{0,100}\n|.{0,300}\n(?=(?i:%b):))" % (kinds.MBOX_DATE, _FIRST_HEADERS)
)
"""Matches the `From ` line between two messages of an mbox file. It must have a date or be followed
by a header, because some programs do not escape body lines that begin with "From "."""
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
