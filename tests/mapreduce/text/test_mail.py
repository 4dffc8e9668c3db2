"""Mail, mailboxes and saved web pages give their bodies, within limits."""

import gzip
from base64 import encodebytes

import pytest
from mapreduce.text.sample_documents import counts_of, extract, mail, mbox, write
from support import engine

from engine.errors import UsageError
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import kinds
from engine.mapreduce.inputs.extraction import mail as reader
from engine.mapreduce.inputs.extraction.kinds import Refusal

pytestmark = pytest.mark.processes
BASE64, PRINTABLE = (f"Content-Transfer-Encoding: {one}" for one in ("base64", "Quoted-Printable "))
ATTACHED = "Content-Disposition: attachment"
PICTURE = mail("iVBORw0K", "image/png", BASE64)
SECRET = mail([mail("Version: 1", "application/pgp-encrypted")], "multipart/encrypted")
CIPHER = "-----BEGIN PGP MESSAGE-----\nVersion: 2\n\nhQEMA+x/1\n=ab\n-----END PGP MESSAGE-----\n"
SIGNED = (
    "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA1\n\nsigned\n"
    "-----BEGIN PGP SIGNATURE-----\n\niQEc+A\n-----END PGP SIGNATURE-----\n"
)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def mixed(*parts):
    return mail(list(parts), "multipart/mixed")


def alternative(*parts):
    return mail(list(parts), "multipart/alternative")


BODIES = {
    "base64": (mail(encodebytes(b"good morning"), "text/plain", BASE64), "good morning"),
    "printable": (
        mail("caf=E9 mor=\nning", "text/plain; charset=latin1", PRINTABLE),
        "café morning",
    ),
    "russian": (mail("чай".encode("koi8-r"), 'text/plain; charset="KOI8-R"'), "чай"),
    "japanese": (mail("日本".encode("iso2022_jp"), "text/plain; charset=iso-2022-jp"), "日本"),
    "hebrew": (mail("שלום".encode("iso8859-8"), "text/plain; charset=iso-8859-8-i"), "שלום"),
    "utf-7": (mail("été".encode("utf-7"), "text/plain; charset=unicode-1-1-utf-7"), "été"),
    "mislabelled": (mail("café", "text/plain; charset=us-ascii"), "café"),
    "utf-16": (mail("café").decode().encode("utf-16"), "café"),
    "windows": (b"\xef\xbb\xbf" + mixed(mail("a\nb")).replace(b"\n", b"\r\n"), "a\nb"),
    "apple": (b"%d   \n%b<plist>no</plist>" % (len(mail("a")), mail("a")), "a"),
    "html": (mail("<style>p{}</style><p>a<p>b", "text/html"), "a\n\nb"),
    "alternative": (alternative(mail("<p>rich", "text/html"), mail("plain")), "plain"),
    "empty alternative": (alternative(mail(" "), mail("<p>rich", "text/html")), "rich"),
    "stub": (
        alternative(mail("This needs HTML."), mail("<p>" + "rich " * 90, "text/html")),
        ("rich " * 90).strip(),
    ),
    "parts": (mixed(mail("a"), PICTURE, mail("b")), "a\n\nb"),
    "attachments": (
        mixed(mail("a"), mail("no", "text/plain", ATTACHED), mail("no", "text/html; name=b")),
        "a",
    ),
    "forwarded": (mixed(mail("a"), mail(mixed(mail("b")), "message/rfc822", ATTACHED)), "a\n\nb"),
    "encoded forward": (mixed(mail(encodebytes(mail("b")), "message/rfc822", BASE64)), "b"),
    "digest": (mail([b"\n" + mail("a"), b"\n" + mail("b")], "multipart/digest"), "a\n\nb"),
    "bounce": (mixed(mail("a"), mail("Status: 5.0.0\n\nno", "message/delivery-status")), "a"),
    "flowed": (
        mail("a \nb\n> c \n> d \ne\n-- \nf", "text/plain; format=flowed"),
        "a b\n> c d \ne\n-- \nf",
    ),
    "divided": (mail("mor \nning  \ntea", "text/plain; format=Flowed; DelSp=Yes"), "morning tea"),
    "signed": (mail(SIGNED), "signed"),
    "uuencoded": (mail("a\nbegin 644 b.gif\n#86)C\n`\nend\nb"), "a\n\nb"),
    "comment": (mail(b"\xde", "text / plain (a; b); (c) charset=koi8-r (d)"), "ч"),
    "no semicolon": (mail(b"<p>\xde", "text/html charset=koi8-r"), "ч"),
    **{
        f"encoding {spelling}": (mail("a=\nb", "text/plain", PRINTABLE + spelling), "ab")
        for spelling in (";", "(comment)")
    },
    "folded": (b'Content-Type: multipart/mixed; boundary="a\n b"\n\n--a b\n\nc\n--a b--\n', "c"),
    "enriched": (mail("<color><param>red</param>a</color> <<b", "text/enriched"), "a <b"),
    "markdown": (mail("[a](b)", "text/markdown"), "a"),
    "xml": (mail("<a>b</a>", "text/xml"), "b"),
    "other text": (mixed(mail("a", "text/x-diff"), mail("BEGIN:VCARD", "text/vcard")), "a"),
    **{
        label: (mail(text.encode(codec), f"text/plain; charset={label}"), text)
        for label, codec, text in [
            ("hz-gb-2312", "hz", "中文"),
            ("iso-2022-kr", "iso2022_kr", "안녕"),
            ("windows-949", "cp949", "똠"),
            ("x-mac-roman", "mac_roman", "café"),
            ("csISO2022JP", "iso2022_jp_ext", "ﾒｰﾙ"),
            ("cp850", "cp850", "café"),
        ]
    },
    "circled": (mail(b"\x1b$B-!F|\x1b(B", "text/plain; charset=iso-2022-jp"), "①日"),
    "not ascii": (mail(b"\xde", "text/plain; charset=us-ascii"), "\ufdd1"),
    "export": (b"From a\n>From - Sat Apr 12 2025\n" + mail("YQ==", "text/plain", BASE64), "a"),
    "base64 in runs": (mail("YQ==\nYg\n-- \nA list's footer", "text/plain", BASE64), "ab"),
    "faulty header": (b"Subject: a\nb\nContent-Type : text/html\n\n<p>c", "c"),
    "no blank line": (b"Subject: a\nb c\n\nd", "b c\n\nd"),
    "no parts": (mail("a", "multipart/mixed; boundary=b"), "a"),
    "damaged alternative": (
        alternative(mail("a" * 200), mail("Y", "text/html", BASE64)),
        "a" * 200,
    ),
    "shadow root": (
        mail('<p><template shadowmode="open">a <slot>no</slot></template>b', "text/html"),
        "a b",
    ),
    "saved page": (
        mail([mail("<p>a", "text/html"), mail("p{}", "text/css"), PICTURE], "multipart/related"),
        "a",
    ),
}


@pytest.mark.parametrize("name", BODIES)
def test_message_gives_its_body(name):
    data, text = BODIES[name]
    assert reader.mail_text(data, "") == text.encode()


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (SECRET, "an encrypted mail"),
        (mail(CIPHER), "an encrypted mail"),
        (mail("MIAG", "application/pkcs7-mime", BASE64, ATTACHED), "S/MIME"),
        (mail(mail("a"), "message/partial; number=1"), "a fragment"),
        (mail(b"--c\n" + mail("a"), "multipart/mixed; boundary=b"), "damaged MIME structure"),
        (mail("YWJjZ", "text/plain", BASE64), "damaged base64"),
        (mail("a", "text/plain", "Content-Transfer-Encoding: x-gzip64"), "x-gzip64"),
    ],
    ids=range(7),
)
def test_text_that_cannot_be_read_is_refused(data, reason):
    with pytest.raises(Refusal, match=reason):
        reader.mail_text(data, "")
    partial = reader.mail_text(mixed(mail("a"), data), "")
    assert (partial.text, reason in partial.reason) == (b"a", True)


@pytest.mark.parametrize("size", [1, 10_000], ids=["in the worker", "in the helper process"])
def test_undeclared_encoding_is_refused(size):
    with pytest.raises(UsageError, match="--encoding"):
        extract({"a.eml": mail(b"caf\xe9 " * size)})


def test_second_message_after_the_last_part_is_not_lost_silently():
    assert "after its last" in reader.mail_text(mixed(mail("a")) + mail("word " * 500), "").reason


@pytest.mark.parametrize(
    ("name", "head", "kind"),
    [
        ("cur/1700000000.M1.host:2,S", b"Return-Path: <a@b>\nTo: c\n\na", "mail"),
        ("1.", b"Message-ID: <1@b>\r\nDate: today\r\n\r\na", "mail"),
        ("long", b"Received: by a.b\nTo: c\nX-Seal: a\n" + b" abc\n" * 2000, "mail"),
        ("Inbox", b"From \r\nX-Mozilla-Status: 0001\r\nTo: c\r\n\r\na", "mbox"),
        ("All mail", b"From 1@xxx Mon Jan 05 10:00:00 +0000 2026\nX-A: 1\nX-B: 2\n\na", "mbox"),
        ("Inbox.msf", b'// <!-- <mdb:mork:z v="1.4"/> -->', "binary"),
        ("a.txt.gz", mail("a"), ""),
        ("story", b"From the hill we saw the town.\nIt was: small.\n", ""),
        ("notes", b"From Mon 10:30 on\nPlace: here\nTime: now\n\na", ""),
        ("memo", b"Subject: lunch\nFrom: the board\nTo: all\nReceived: by hand\n\na", ""),
        ("manual", b"Subject: headers\nMIME-Version: 1.0\nis the first of them.\n", ""),
    ],
)
def test_mail_is_recognized_by_its_headers_and_prose_is_not(name, head, kind):
    assert kinds.kind_of(name, head) == kind


# --- mailboxes -----------------------------------------------------------------------------------


def test_each_message_of_a_mailbox_is_a_document():
    body = "a\n\nFrom here on\nNote: b\n>From c\n>>From d"
    deleted = b"X-Mozilla-Status: 0009\n" + mail("deleted")
    box = mbox(mail(body), deleted, mail("f"), mixed(mail("e")))
    summary, texts = extract({"Inbox.gz": gzip.compress(box)}, "in/Inbox.gz")
    assert texts == {"Inbox.gz/1": body.replace("\n>", "\n"), "Inbox.gz/3": "f", "Inbox.gz/4": "e"}
    assert counts_of(summary) == {"mail read": 3, "mail skipped": 1}


@pytest.mark.parametrize("line", [b"From ", b"From -", b"From a@example.org 2026-01-05"])
def test_messages_are_separated_before_any_header(line):
    box = b"%b\nARC-Seal: a\n\nFrom Alice\nPS: b\n\n" % line * 2
    assert len(list(reader.messages(Source(box)))) == 2


@pytest.mark.parametrize("end", [b"\r\n", b"\r"])
def test_mailbox_may_have_other_line_ends(end):
    box = mbox(mail("a"), mixed(mail("b"))).replace(b"\n", end)
    assert extract({"a.mbox": box})[1] == {"a.mbox/1": "a", "a.mbox/2": "b"}


@pytest.mark.parametrize("piece_bytes", [1, 7, 1000, 1025])
def test_mailbox_is_cut_wherever_its_pieces_end(piece_bytes, monkeypatch):
    monkeypatch.setattr(reader, "PIECE_BYTES", piece_bytes)
    sent = [mail("word " * count) for count in (0, 1, 300, 2, 700)]
    pages = reader.messages(Source(mbox(*sent)))
    assert [page.data.rstrip(b"\n") for page in pages] == [one.rstrip(b"\n") for one in sent]


def test_message_over_the_limit_does_not_hide_the_next(monkeypatch):
    monkeypatch.setitem(kinds.KINDS, "mail", kinds.KINDS["mail"]._replace(bytes_max=1 << 20))
    pages = reader.messages(Source(mbox(mail("a"), mail("word " * 300_000), mail("b"))))
    assert [page.refusal for page in pages] == ["", "over the limit of 1 MiB", ""]


def test_mailboxes_with_one_name_have_different_documents():
    write({"a/Inbox": mbox(mail("word")), "b/Inbox": mbox(mail("word"))})
    ran = engine("count", "in", "--by", "document", "--format", "tsv")
    assert [row.split()[0] for row in ran.out.splitlines()[1:]] == ["in/a/Inbox/1", "in/b/Inbox/1"]


# --- limits and packages -------------------------------------------------------------------------


def nested(depth, media_type, *headers):
    return mail("", media_type, *headers) * depth + mail("a")


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (nested(5000, "message/rfc822"), "40 parts inside each other"),
        (nested(50, "message/rfc822", PRINTABLE), "40 parts inside each other"),
        (
            b"".join(mail(f"--{n}x\n", f"multipart/mixed; boundary={n}x") for n in range(5000)),
            "40 parts inside each other",
        ),
        (mail("a", 'text/plain; a="' + ";" * 5000), "its header Content-Type"),
        (mail("a", "multipart/mixed; boundary=" + "a" * 10_000), "its header Content-Type"),
    ],
    ids=["forwards", "encoded forwards", "multiparts", "semicolons", "boundary"],
)
def test_message_that_would_slow_the_parser_is_refused(data, reason):
    with pytest.raises(Refusal, match=reason):
        reader.mail_text(data, "")


def test_many_headers_and_many_parts_stay_within_the_limit_of_time():
    data = b"X-A: b\n" * 50_000 + mixed(*[b"\nword"] * 10_000)
    assert extract({"a.eml": data})[1]["a.eml"].count("word") == 10_000


def test_only_mail_in_html_needs_the_extra(monkeypatch):
    monkeypatch.setattr(kinds, "missing_package", lambda kind: "resiliparse")
    page = mail("<p>a", "text/html")
    assert reader.mail_text(alternative(mail("a"), page), "") == b"a"
    with pytest.raises(Refusal, match=r"extra text .* install .*resiliparse>="):
        reader.mail_text(page, "")
