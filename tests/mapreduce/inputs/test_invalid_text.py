"""Bytes that are no text end every job, unless a flag says what to do with them."""

import gzip
import json
import re

import pytest
from in_process import InProcess
from mapreduce.corpora import write, zip_of

from engine.errors import UsageError
from engine.mapreduce import Job, count, run
from engine.mapreduce.inputs import text_preparation

FILLER = b"plain words\n" * 100_000
PICTURE = b"\x89PNG\r\n\x1a\n\0\0\0\x01\xff\xd8"
JOBS = [
    ("wordcount", {}),
    ("wordcount", {"ngram": 2}),
    ("wordcount", {"words": "prose"}),
    ("wordcount", {"lower": True}),
    ("wordcount", {"lower": True, "word_pattern": "[A-Z]|x"}),
    ("index", {}),
    ("index", {"lower": True}),
    ("grep", {"pattern": "nothing"}),
    ("stream", {}),
]


class Spent(Job):
    records = "csv"

    def map(self, document, row):
        yield next(iter(row.values())), 1

    def reduce(self, key, values):
        yield key, sum(values)


@pytest.mark.parametrize(("app", "options"), JOBS)
@pytest.mark.parametrize("before", [b"", FILLER], ids=["early", "late"])
def test_every_job_refuses_invalid_bytes_or_reports_their_replacement(app, options, before):
    write("a.txt", before + b"one\ncaf\xe9 x\n")
    place = f"byte {len(before) + 7}" if before else "line 2"
    with pytest.raises(UsageError, match=rf"a\.txt: {place} is not UTF-8 .*--encoding.*--replace-"):
        run(app, "a.txt", options=options, on="inline")
    with run(app, "a.txt", options=options, on="inline", replace_invalid=True) as result:
        (warning,) = result.summary.warnings
    assert re.fullmatch(r"replaced invalid bytes in 1 document: \S+a\.txt .*", warning)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Le café était", "cp1252"),
        ("Привет мир", "cp1251"),
        ("très élevé", "mac-roman"),
        ("カメラ テレビ", "shift-jis"),
        ("カメラ テレビ", "iso-2022-jp"),
        ("우리 친구", "iso-2022-kr"),
    ],
)
def test_other_encoding_is_refused_until_it_is_named(text, encoding):
    data, options = f"{text}\n".encode(encoding), {"words": "marks"}
    write("in/unicode.txt", text)
    write("in/wide.txt", text.encode("utf-16"))
    for name, packed in (
        ("a", data),
        ("a.gz", gzip.compress(data)),
        ("a.zip", zip_of([("b", data)])),
    ):
        write("other/" + name, packed)
        example = encoding if "2022" in encoding else "cp1252"
        with pytest.raises(UsageError, match=f"{name}: line 1 .*--encoding {example}"):
            count("in", f"other/{name}", **options)
        found = count("in", f"other/{name}", encoding=encoding, **options)
        assert found == dict.fromkeys(text.split(), 3)


@pytest.mark.parametrize("encoding", ["iso-2022-jp", "shift-jis"])
def test_small_word_count_refuses_other_encodings(encoding, capsys):
    write("a.txt", "カメラ\n".encode(encoding))
    ran = InProcess(capsys, "mr", "run")("wordcount", "a.txt", "--out", "out")
    assert (ran.code, "line 1 is not UTF-8" in ran.err) == (2, True)


@pytest.mark.parametrize(
    ("data", "encoding", "message"),
    [
        (b"caf\x81\n", "cp1252", "is not CP1252 .*check --encoding"),
        (b"\xff\xfea\0b", "", "is not UTF-16"),
        ("é".encode()[:1], "", "line 1 is not UTF-8"),
    ],
)
def test_bytes_that_their_encoding_lacks_are_refused(data, encoding, message):
    with pytest.raises(UsageError, match=message):
        count(write("a.txt", data), encoding=encoding)


@pytest.mark.parametrize("text", ["name\nMüller\nMöller\n", "Größe\n1\n"])
def test_rows_and_header_of_a_table_are_never_merged_by_replacement(text):
    write("a.csv", text.encode("cp1252"))
    with pytest.raises(UsageError, match="is not UTF-8"):
        run(Spent, "a.csv", on="inline")
    assert dict(run(Spent, "a.csv", on="inline", encoding="cp1252")) == dict.fromkeys(
        text.split()[1:], 1
    )


def test_group_of_a_field_is_checked_too():
    write("a.csv", "name,text\nMüller,one\nMöller,two\n".encode("cp1252"))
    with pytest.raises(UsageError, match="line 2 is not UTF-8"):
        count("a.csv", field="text", by="name")


@pytest.mark.parametrize("workers", [1, 3])
def test_skipping_leaves_out_the_whole_file_for_any_number_of_workers(workers):
    write("in/good.txt", "good")
    write("in/small.txt", b"caf\xe9")
    write("in/large.txt", FILLER[:900_000] + b"caf\xe9" + FILLER)
    write("in/packed.gz", gzip.compress(FILLER[:900_000] + b"caf\xe9" + FILLER))
    assert count("in", skip_unreadable=True, workers=workers) == {"good": 1}


def test_file_of_which_a_part_is_counted_already_is_not_skipped():
    assert len(FILLER) > text_preparation.START_BYTES
    with pytest.raises(UsageError, match="--replace-invalid"):
        count(write("a.txt", FILLER + b"caf\xe9"), skip_unreadable=True)


# --- binary files --------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["count", "mr run grep --set pattern=. --out out"])
def test_binary_files_of_a_folder_are_counted_in_the_summary(command, capsys):
    program = zip_of([("META-INF/MANIFEST.MF", b"Version"), ("A.class", b"x")])
    for name, data in {"a.png": PICTURE, "b.bin": PICTURE, "c.jar": program, "d": b"word"}.items():
        write(f"in/{name}", data)
    ran = InProcess(capsys, *command.split())("in", "--json")
    result = json.loads(ran.out)
    assert result["notes"]["documents"]["binary"]["skipped"] == 3
    assert (result["bytes"], ran.err) == (4, "")


def test_named_binary_file_is_read_unless_it_is_a_picture():
    write("a.txt", "word")
    assert count("a.txt", write("a.png", PICTURE)) == {"word": 1}
    with pytest.raises(UsageError, match=r"a\.bin: .*it is a binary file"):
        count("a.txt", write("a.bin", PICTURE))
    assert count(write("b.bin", b"\0\1word\2\0")) == {"word": 1}


def test_picture_that_begins_with_its_metadata_is_binary():
    write("in/a.jpg", b"\xff\xd8\xff\xe0\0\x10JFIF\0\x01" + b"<rdf:li>word</rdf:li>" * 300)
    write("in/b.txt", "word")
    assert count("in") == {"word": 1}


@pytest.mark.parametrize(
    "start", [b"AT&TFORM", b"ITSF", b"\xffWPC", b"!BDN", bytes(60) + b"BOOKMOBI"]
)
def test_document_in_a_binary_format_is_not_skipped_like_a_picture(start):
    write("in/a", start + PICTURE * 9)
    write("in/b.txt", "word")
    with pytest.raises(UsageError, match=r"in/a is .*not a text file"):
        count("in")


@pytest.mark.parametrize(
    "data",
    [
        "one\r\n".encode("utf-16") + b"two words\n",
        b"one\nwords\n" + "secret.env\r\n".encode("utf-16-le"),
    ],
)
def test_utf_16_beside_lines_of_unix_is_refused(data):
    with pytest.raises(UsageError, match="UTF-16 in one part"):
        count(write("a.txt", data))


@pytest.mark.parametrize("option", ["stop_words", "lemmas"])
def test_list_of_words_in_iso_2022_is_refused(option):
    write("list", "a b\nカメラ テレビ\n".encode("iso-2022-jp"))
    with pytest.raises(UsageError, match="list: line 2 is not UTF-8"):
        count(write("a.txt", "word"), **{option: "list"})


def test_log_with_a_few_control_characters_is_text():
    write("in/a.log", b"word\0\0\x07\x08\n" + b"word\n" * 99)
    assert count("in") == {"word": 100}


@pytest.mark.parametrize("name", ["small.txt", "large.txt", "a.gz"])
def test_utf_8_with_a_stray_byte_is_not_decoded_as_the_named_encoding(name):
    data = (
        "café ".encode() * 8 + (FILLER if name == "large.txt" else b"") + b"\xa9 " + "café".encode()
    )
    write(name, gzip.compress(data) if name == "a.gz" else data)
    with pytest.raises(UsageError, match=r"is not UTF-8 .*; the text before it is, so replace"):
        count(name, encoding="cp1252")
    assert count(name, encoding="cp1252", replace_invalid=True)["café"] == 9


def test_document_in_utf_8_with_a_stray_byte_is_not_decoded_as_it_declares():
    write(
        "a.xml",
        b'<?xml version="1.0" encoding="iso-8859-1"?><a>%b\xa9</a>' % ("café ".encode() * 8),
    )
    with pytest.raises(UsageError, match="the text before it is, so replace stray bytes"):
        count("a.xml")
