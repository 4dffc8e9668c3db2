"""The MIME parts of a mail, by the standard library's parser: their headers and their data."""

from __future__ import annotations

import binascii
import re
from email import errors
from email.message import Message
from email.parser import BytesFeedParser
from functools import lru_cache

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction.kinds import Refusal

DEPTH_MAX = 40
"""Maximum nesting depth of MIME parts. Deep nesting is slow, since the parser compares each line
with the boundaries of all enclosing parts."""
HEADER_CHARACTERS_MAX = 8192
"""Maximum length of a MIME header that extraction needs, such as `Content-Type`."""
_PARAMETERS_MAX = 100
"""Maximum number of semicolons in a MIME header such as `Content-Type`. The parser rescans the
header for each of them."""
FOOTER_BYTES_MAX = 2000
"""Text after the last MIME part, or after base64, is no part of the mail. Up to this length it is
the footer of a mailing list; more shows that the mail is damaged."""
_ENCODING = "content-transfer-encoding"
_KEPT_HEADERS = ("content-type", _ENCODING, "content-disposition")

_envelope = re.compile(rb"\s*+(?:>*From .*\n)*+")
_header_line = re.compile(rb"([!-9;-~]++)[ \t]*:")
_blank_line = re.compile(rb"\n\r?\n|\Z")
_known_header = re.compile(
    rb"(?im)^(?:content-[\w-]+|x-[\w-]+|mime-version|message-id|received|from|to|date|subject) *:"
)
_plain_header = re.compile(r"[\w/+.-]++(?:;[^(]*)?")
_missing_semicolon = re.compile(r"^([\w/+.-]++)\s++(?=[\w-]++=)")
_after_base64 = re.compile(rb"(?m)^(?:--|__|[^\s]++ ++[^\s]++ ++[^\s])")
_raw_mime = re.compile(rb"(?im)^content-(?:type|transfer-encoding) *:|^[a-z0-9+/]{60,}+\r?$")


class MimePart(Message):
    """One MIME part of a mail. It normalizes its headers, and limits their size and the depth of
    nesting, so that parsing takes linear time."""

    def __init__(self, depth: int) -> None:
        super().__init__()
        self.depth = depth
        self._type = self._encoding = ""

    def set_raw(self, name: str, value: str) -> None:
        """Store a header only if extraction needs it. Fewer headers keep the parser fast, since it
        searches all of them for each subpart."""
        if (key := name.lower()) not in _KEPT_HEADERS or name in self:
            return
        if len(value) > HEADER_CHARACTERS_MAX or value.count(";") > _PARAMETERS_MAX:
            raise Refusal(f"over the limit for the size of its header {name}")
        value = value.replace("\r", "").replace("\n", "").strip()
        if key == _ENCODING:
            value = self._encoding = _parsed(key, value.strip('"').lower())
        elif value and not _plain_header.fullmatch(value):  # the full parser takes much longer
            value = _parsed(key, _missing_semicolon.sub(r"\1; ", value))
        super().set_raw(name, value)

    def get_content_type(self) -> str:
        """Return the MIME type, such as "text/plain". The parser needs it several times."""
        self._type = self._type or super().get_content_type()
        return self._type

    def get_content_maintype(self) -> str:
        """Return the main MIME type, such as "text". An attached message in base64 or
        quoted-printable is reported as "application", so that the parser does not parse it before
        it is decoded."""
        main_type = super().get_content_maintype()
        is_encoded = self._encoding in ("base64", "quoted-printable")
        return "application" if main_type == "message" and is_encoded else main_type

    def attach(self, payload: Message | str) -> None:
        """Add a subpart. Raises Refusal if that would nest the parts deeper than `DEPTH_MAX`."""
        assert isinstance(payload, MimePart), payload
        payload.depth = self.depth + 1
        _check_depth(payload.depth)
        super().attach(payload)

    def data(self) -> bytes:
        """Return the content of a part without subparts, with its transfer encoding undone. Raises
        Refusal if that fails, or if the content has parts that the parser could not separate."""
        if self._encoding.startswith("x-") and not self._encoding.startswith("x-uue"):
            raise Refusal(f"a mail in the unsupported transfer encoding {self._encoding:.40}")
        if self._encoding == "base64":
            return _from_base64(str(self.get_payload()).encode("ascii", "ignore"))
        data = self.get_payload(decode=True)
        assert isinstance(data, bytes), data
        is_unparsed = self.has_faulty_header() or self.get_content_maintype() == "multipart"
        if is_unparsed and _raw_mime.search(data):
            raise Refusal("a mail with a damaged MIME structure")
        return data

    def has_faulty_header(self) -> bool:
        """Return whether a line that is neither a header nor blank has ended the headers."""
        return any(isinstance(one, errors.MissingHeaderBodySeparatorDefect) for one in self.defects)


@lru_cache
def _parsed(name: str, value: str) -> str:
    """Return a MIME header in its plain spelling, without comments and optional spaces."""
    from email.policy import default

    try:
        header = default.header_factory(name, value)
    except (IndexError, ValueError, RecursionError) as error:
        raise Refusal(f"a mail with a damaged header {name}") from error
    if name == _ENCODING:
        return "quoted-printable" if header.cte == "quoted" else str(header.cte)
    main = header.content_type if name == "content-type" else header.content_disposition or ""
    return "; ".join([main, *(f'{key}="{text}"' for key, text in header.params.items())])


def _from_base64(data: bytes) -> bytes:
    """Decode base64, which may lack its padding, consist of several padded runs, or be followed by
    a footer."""
    footer = _after_base64.search(data) if b" " in data or b"-" in data or b"_" in data else None
    end = footer.start() if footer else len(data)
    try:
        if len(data) - end <= FOOTER_BYTES_MAX and (end or not footer):
            return b"".join(binascii.a2b_base64(run + b"==") for run in data[:end].split(b"="))
    except binascii.Error as error:
        raise Refusal("a mail with damaged base64") from error
    raise Refusal("a mail with damaged base64")


def _check_depth(depth: int) -> None:
    if depth > DEPTH_MAX:
        raise Refusal(f"over the limit of {DEPTH_MAX} parts inside each other")


def parse(data: bytes, depth: int = 0) -> MimePart:
    """Parse a message. `depth` is the number of MIME parts that enclose it, if it is a forwarded
    one."""
    _check_depth(depth)
    data = _envelope.sub(b"", data, count=1)
    message = _feed(data, depth)
    if message.has_faulty_header() and _header_line.match(data):
        return _feed(_with_mended_headers(data), depth)
    return message


def _feed(data: bytes, depth: int) -> MimePart:
    parser = BytesFeedParser(lambda: MimePart(depth))
    for piece in Source(data):  # all at once would take several times the memory
        parser.feed(piece)
    return parser.close()


def _with_mended_headers(data: bytes) -> bytes:
    """Mend the lines at which the parser would end the headers too early: indent those that
    continue a header, and remove spaces before colons."""
    head = _blank_line.split(data, maxsplit=1)[0]
    end = max((found.end() for found in _known_header.finditer(head)), default=0)
    lines = [
        found[1] + b":" + line[found.end() :]
        if (found := _header_line.match(line))
        else b" " + line
        for line in data[:end].splitlines(keepends=True)
    ]
    return b"".join(lines) + data[end:]
