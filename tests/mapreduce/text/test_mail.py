"""Mail, mailboxes and saved web pages give their bodies, within limits."""

import gzip
import json
from base64 import encodebytes
from pathlib import Path

import pytest
from mapreduce.text.sample_documents import counts_of, extract, mail, mbox, write
from support import engine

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
WITHOUT_PACKAGES = """
import sys
sys.modules.update(dict.fromkeys(["resiliparse", "pyromark"]))
from engine.mapreduce.inputs.extraction import extractor, kinds
kinds.KINDS["mail"] = kinds.KINDS["mail"]._replace(in_worker_bytes_max=1000)
from engine_cmd.main import main
sys.exit(main(sys.argv[1:]))
"""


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
    "saved page": (
        mail([mail("<p>a", "text/html"), mail("p{}", "text/css"), PICTURE], "multipart/related"),
        "a",
    ),
}


@pytest.mark.parametrize("name", BODIES)
def test_message_gives_its_body(name):
    data, text = BODIES[name]
    assert reader.mail_text(data, "") == text.encode()


def test_encrypted_and_damaged_messages_are_named_also_as_inputs():
    files = {
        "mime.eml": SECRET,
        "smime.eml": mail("MIAG", "application/pkcs7-mime", BASE64, ATTACHED),
        "inline.eml": mail(CIPHER),
        "partly.eml": mixed(mail("a"), SECRET),
        "boundary.eml": mail("a", "multipart/mixed; boundary=b"),
        "header.eml": b"Subject: a\nb\nContent-Type: text/html\n\n<p>",
        "two.eml": mixed(mail("a")) + mail("word " * 500),
    }
    summary, texts = extract(files, *(f"in/{name}" for name in files))
    assert {Path(one["name"]).stem: one["reason"] for one in summary.notes["named_documents"]} == {
        **dict.fromkeys(("mime", "smime", "inline"), "an encrypted mail"),
        **dict.fromkeys(("boundary", "header"), "its MIME structure is damaged"),
        "partly": "a part of it is encrypted",
        "two": "text after the end of the mail was left out",
    }
    assert texts["partly.eml"] == "a"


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
    box = mbox(mail(body), deleted, SECRET, mixed(mail("e")))
    summary, texts = extract({"Inbox.gz": gzip.compress(box)}, "in/Inbox.gz")
    assert texts == {"Inbox.gz/1": body.replace("\n>", "\n"), "Inbox.gz/4": "e"}
    assert counts_of(summary) == {"mail read": 2, "mail skipped": 2}
    assert "Inbox.gz/3 in " in summary.warnings[0]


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


def test_message_over_the_limit_is_left_out_of_a_named_mailbox(monkeypatch):
    monkeypatch.setitem(kinds.KINDS, "mail", kinds.KINDS["mail"]._replace(bytes_max=1 << 20))
    box = mbox(mail("a"), mail("word " * 300_000), mail("b"))
    summary, texts = extract({"a.mbox": box}, "in/a.mbox")
    assert texts == {"a.mbox/1": "a", "a.mbox/3": "b"}
    assert "(over the limit of 1 MiB)" in summary.warnings[0]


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


def test_mail_and_markdown_are_counted_without_packages():
    page = mail("<style>p{}</style><p>caf&eacute;", "text/html")
    write({"a.eml": mail("tea"), "b.eml": page, "README.md": "[milk](sugar)"})
    ran = engine("count", "in", "--on", "inline", "--json", code=WITHOUT_PACKAGES)
    assert (ran.code, json.loads(ran.out)["words"]) == (0, 4)
    markdown, html = json.loads(ran.out)["warnings"]
    assert "README.md seems to be Markdown" in markdown
    assert "pyromark>=" in markdown
    assert "b.eml (its HTML was only stripped of tags" in html
    assert "resiliparse>=" in html
