"""Mailboxes and their messages: the cut against a split of the whole file, and declared errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from unittest.mock import patch

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import mail
from engine.mapreduce.inputs.extraction.kinds import Refusal

KERNELS = ()
ROUNDS = 500
_SEPARATOR = b"\nFrom a Mon Jan  5 10:00:00 2026\n"
TOKENS = (
    *(
        _SEPARATOR,
        b"\nFrom \nDate: ",
        b"\n>From ",
        b"\n--b\n",
        b"\n--b--\n",
        b"\r\n",
        b" \n",
        b"\xe9",
    ),
    *(b"message/rfc822", b"multipart/alternative", b"multipart/digest", b"text/html", b"base64"),
    *(b"; charset=", b"; charset*=x''%ff", b"; boundary*=", b"; name*0*=", b"utf-7", b'"', b"=\n"),
)


def seeds() -> Iterator[bytes]:
    flowed = b"Content-Type: text/plain; format=flowed; charset=latin1\n\n" + b"> a \n" * 250
    encoded = b"Content-Type: message/rfc822\nContent-Transfer-Encoding: quoted-printable\n\n"
    parts = b"Content-Type: multipart/mixed; boundary=b\n\n--b\n%b\n--b\n%b\n--b--\n"
    yield _SEPARATOR[1:] + flowed + _SEPARATOR + b"Subject: a\n\nb\n"
    yield parts % (b"Content-Type: text/plain; charset=utf-8\n\na", encoded + b"To: a\n\nb=E9")


def check(data: bytes) -> None:
    with patch.object(mail, "PIECE_BYTES", 1 + len(data) % 50):
        messages = list(mail._cut(Source(data)))
    assert messages == mail._separator.split(b"\n" + data.removeprefix(b"\xef\xbb\xbf"))
    for message in messages:
        with suppress(Refusal):
            mail.mail_text(message, "")
