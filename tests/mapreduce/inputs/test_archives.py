"""Archives are folders: their members, their damage, and the limits while they are decoded."""

from __future__ import annotations

import io
import json
import os
import shutil
import sys
import tarfile
import threading
import tracemalloc
import zipfile
from pathlib import Path
from random import Random

import pytest
import support
from mapreduce import corpora
from mapreduce.corpora import (
    COMPRESSIONS,
    TAR_FORMATS,
    ZIP_METHODS,
    Collect,
    compress,
    counts,
    documents,
    run_inline,
    tar_of,
    write,
    zip_of,
)
from mapreduce.orders import files_of
from support import ci_or_full

from engine.errors import EngineError, JobFailed, NotFoundError, UsageError
from engine.mapreduce import JoinJob, run
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.decoding import archives
from engine.mapreduce.inputs.decoding.unpacking import open_data
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile

TEXTS = [("a.txt", "one two\n"), ("b/c.txt", "two three\n"), ("b/empty.txt", "")]
MEMBERS = [(name, text.encode()) for name, text in TEXTS]
BOOKS = [(f"book{n}.txt", corpora.random_text(Random(n), 100).encode()) for n in range(3)]


def failure(name: str, error=JobFailed, job="wordcount", **arguments) -> str:
    """Return the message with which a job fails, after checking that nothing is published."""
    with pytest.raises(error) as raised:
        run_inline(job, name, out="out", **arguments)
    assert not Path("out").exists() or not os.listdir("out")
    assert os.path.abspath(name) in str(raised.value)
    return str(raised.value)


def gnu_tar(*arguments: str) -> None:
    """Run GNU tar, or skip the test."""
    if not shutil.which("tar") or "GNU" not in support.run(["tar", "--version"]).out:
        pytest.skip("GNU tar is missing")
    assert support.run(["tar", *arguments]).code == 0


# --- members -------------------------------------------------------------------------------------


@pytest.mark.parametrize("pack", [tar_of, zip_of])
def test_hidden_members_are_left_out_as_in_a_folder(pack):
    names = (".a", "b/.git/c", "_SUCCESS", "__MACOSX/b/._c.txt", "b/Thumbs.db", "desktop.ini")
    members = [*((name, b"hidden\n") for name in names), *MEMBERS]
    for name, data in members:
        write(f"folder/{name}", data)
    assert documents(write("archive", pack(members))) == TEXTS
    assert counts("archive") == counts("folder") == {"one": 1, "two": 2, "three": 1}


def test_only_hidden_members_are_refused_in_a_tar_file_and_read_in_a_zip_file():
    members = [(".cache/a", b"one"), (".cache/b", b"two")]
    assert "all its files are hidden" in failure(write("a", tar_of(members)), NotFoundError)
    assert counts(write("b", zip_of(members))) == {"one": 1, "two": 1}


def test_tar_file_of_only_links_is_refused():
    os.symlink("elsewhere", "link")
    gnu_tar("-cf", "links.tar", "link")
    assert "no files in it" in failure("links.tar", NotFoundError)


def test_damaged_header_among_many_small_members_names_the_member_before_it():
    data = tar_of([(f"book{n}.txt", b"word " * 100) for n in range(300)])
    for number in range(1, 300, 23):
        at = data.index(f"book{number}.txt".encode())
        write("books", data[:at] + b"x" + data[at + 1 :])
        assert f"at its member book{number - 1}.txt" in failure("books")


def test_worker_shows_progress_while_it_reads_the_directory_of_a_large_zip_file(monkeypatch):
    has_beaten = threading.Event()
    read = archives.ZipArchive._read_directory
    monkeypatch.setattr(archives, "_LARGE_ZIP_BYTES", 0)
    monkeypatch.setattr(archives, "_BEAT_SECONDS", 0.001)
    monkeypatch.setattr(
        archives.ZipArchive, "_read_directory", lambda self: has_beaten.wait() and read(self)
    )
    archive = archives.ZipArchive("a", io.BytesIO(zip_of(MEMBERS)), has_beaten.set)
    assert len(archive.choose(None, None)[0]) == 3


def test_archive_can_be_the_left_input_of_a_join():
    class Join(JoinJob):
        left_input = "users.tar"

        def map_left(self, record):
            yield record.split()

        map_right = map_left

    write("users.tar", tar_of([("users/a.txt", b"1 ada\n")]))
    assert dict(run_inline(Join, "users.tar", write("b.txt", "1 tea\n"))) == {"1": ("ada", "tea")}


def test_archived_output_of_a_job_is_read_without_its_manifest():
    run_inline("wordcount", write("a.txt", "one two\n"), out="first")
    with tarfile.open("first.tgz", "w:gz") as archive:
        archive.add("first")
    assert counts("first.tgz") == counts("first") == {"one": 1, "two": 1}


def test_members_have_the_name_of_their_archive_only_among_several_inputs():
    write("in/x.tar", tar_of([("./a.txt", b"one\n"), ("/b/c.txt", b"two\n")]))
    assert dict(run_inline("index", "in")) == {"one": "1 a.txt", "two": "1 b/c.txt"}
    write("in/y.zip", zip_of([("a.txt", b"one\n"), ("d.txt", b"")]))
    write("in/z.zip", zip_of([("only.txt", b"two\n"), ("__MACOSX/._only.txt", b"hidden")]))
    expected = {"one": "2 x.tar/a.txt,y.zip/a.txt", "two": "2 x.tar/b/c.txt,z.zip"}
    assert dict(run_inline("index", "in")) == expected
    names = ["x.tar/a.txt", "x.tar/b/c.txt", "y.zip/a.txt", "y.zip/d.txt", "z.zip"]
    assert [name for name, _ in documents("in")] == names


def test_name_that_is_not_utf8_is_shown_with_escapes():
    write("a.tar", tar_of([("caf\udce9.txt", b"one\n")]))
    assert documents("a.tar") == [("caf\\xe9.txt", "one\n")]
    assert dict(run_inline("index", "a.tar")) == {"one": "1 caf\\xe9.txt"}


@pytest.mark.parametrize("form", TAR_FORMATS)
def test_tar_entries_that_are_not_files_are_left_out(form):
    kinds = (tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.FIFOTYPE, tarfile.CHRTYPE)
    options = {"format": TAR_FORMATS[form], "pax_headers": {"comment": "global"}}
    with tarfile.open("a.tar", "w", **options) as archive:
        for kind in kinds:
            info = tarfile.TarInfo(f"entry{kind.decode()}")
            info.type, info.linkname = kind, "target" * (1 if form == "ustar" else 30)
            archive.addfile(info)
        info = tarfile.TarInfo("a.txt")
        info.size = 3
        archive.addfile(info, io.BytesIO(b"one"))
    assert documents("a.tar") == [("a.txt", "one")]


def test_zip_entries_that_are_not_files_are_left_out():
    with zipfile.ZipFile("a.zip", "w") as archive:
        archive.mkdir("b")
        link = zipfile.ZipInfo("link.txt")
        link.create_system, link.external_attr = 3, 0o120777 << 16
        archive.writestr(link, "a.txt")
        for name, data in MEMBERS:
            archive.writestr(name, data)
    assert documents("a.zip") == TEXTS


@pytest.mark.parametrize("form", ["gnu", "oldgnu", "pax", "ustar", "v7"])
def test_archives_of_gnu_tar(form):
    long = {"v7": "d", "ustar": "d" * 90}.get(form, "d" * 200)
    texts = [*TEXTS, (f"{long}/{'é' * 30}.txt", "four\n")]
    for name, text in texts:
        write(f"folder/{name}", text)
    os.link("folder/a.txt", "folder/hard.txt")
    os.symlink("a.txt", "folder/soft.txt")
    gnu_tar("-czf", "a.tgz", f"--format={form}", "--sort=name", "-C", "folder", ".")
    assert documents("a.tgz") == texts


def test_labels_and_listings_of_gnu_tar_are_not_documents():
    write("folder/a.txt", "one\n")
    gnu_tar("-cf", "a.tar", "--label=backup", "--listed-incremental=state", "folder")
    assert documents("a.tar") == [("folder/a.txt", "one\n")]


@pytest.mark.parametrize("flags", ["--format=gnu", "--format=pax", "-Hpax --sparse-version=0.0"])
def test_sparse_member_is_refused_by_its_name(flags):
    with open("holes.txt", "wb") as file:
        file.seek(1 << 20)
        file.write(b"end\n")
    gnu_tar("-cSf", "a.tar", *flags.split(), "holes.txt")
    if os.path.getsize("a.tar") > 1 << 20:
        pytest.skip("this file system has no holes")
    assert "has the sparse file holes.txt; unpack it" in failure("a.tar", UsageError)


def test_zip_that_was_written_to_a_pipe():
    class Pipe(io.BytesIO):
        def seek(self, *_):
            raise OSError

    with zipfile.ZipFile(pipe := Pipe(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in MEMBERS:
            archive.writestr(name, data)
    assert documents(write("a.zip", pipe.getvalue())) == TEXTS


def test_zip_names_are_utf8_also_without_their_flag():
    data = zip_of([("AA.txt", b"one"), ("BB.txt", b"two")], "deflate")
    write("a.zip", data.replace(b"AA.", "é.".encode()).replace(b"BB.", "éé.".encode("cp437")))
    assert documents("a.zip") == [("é.txt", "one"), ("éé.txt", "two")]


@pytest.mark.parametrize("name", ["a.tar", "a.tar.gz", "a.zip"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_text_with_the_name_of_an_archive_is_a_text(name, encoding):
    assert documents(write(name, "one\n".encode(encoding))) == [(name, "one\n")]


def test_concatenated_tar_files_are_read_to_the_end():
    first, second = tar_of(MEMBERS[:1]), tar_of(MEMBERS[1:], "pax")
    assert documents(write("a.tar", first + second)) == TEXTS
    assert documents(write("a.tgz", compress(first, "gz") + compress(second, "gz"))) == TEXTS


@pytest.mark.parametrize(
    "data",
    [tar_of([]), compress(tar_of([]), "gz"), zip_of([]), zip_of([("folder/", b"")])],
    ids=["tar", "tar.gz", "zip", "zip of a folder"],
)
def test_empty_archive_has_no_documents(data, request):
    name = write(f"empty.{request.node.callspec.id.split()[0]}", data)
    assert documents(name, write("a.txt", "one")) == [("a.txt", "one")]
    assert counts(name) == {}


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"%PDF-1.4\n", "is a PDF document"),
        (b"7z\xbc\xaf\x27\x1c\0", "is a 7-Zip archive"),
        (zip_of([("[Content_Types].xml", b""), ("word/document.xml", b"")]), "is a Word document"),
        (b"PAR1\x15\0", "its column with --field"),
    ],
    ids=["pdf", "7z", "docx", "parquet"],
)
def test_member_without_plain_text_is_refused_by_its_name(data, words):
    message = failure(write("a.tar", tar_of([*MEMBERS, ("b/odd", data)])), UsageError)
    assert "a.tar/b/odd is" in message
    assert words in message


@pytest.mark.parametrize(("offset", "value", "words"), [(8, 1, "password"), (10, 98, "method")])
def test_zip_with_a_password_or_an_unknown_method_is_refused(offset, value, words):
    data = bytearray(zip_of(MEMBERS))
    data[data.index(b"PK\x01\x02") + offset] = value
    assert words in failure(write("a.zip", bytes(data)), UsageError)


def test_warnings_and_errors_of_records_name_the_member():
    write("a.tar", tar_of([*MEMBERS, ("b/old.txt", b"caf\xe9s\n")]))
    (warning,) = run_inline("wordcount", "a.tar", replace_invalid=True).summary.warnings
    assert "a.tar/b/old.txt (read as U+FFFD)" in warning

    class Fails(Collect):
        def map(self, document, record):
            yield "", 1 // ("three" not in record)

    assert "a.tar/b/c.txt (line 1: 'two three')" in failure("a.tar", job=Fails)


# --- damage --------------------------------------------------------------------------------------

SIGNATURE_BYTES = 14
"""A shorter beginning of an archive may be a text."""
PACKED = {
    "tar": lambda: tar_of(BOOKS, "pax"),
    **{f"tar.{name}": lambda name=name: compress(tar_of(BOOKS), name) for name in COMPRESSIONS},
    **{f"{name}.zip": lambda name=name: zip_of(BOOKS, name) for name in ZIP_METHODS},
    "64.zip": lambda: zip_of(BOOKS, zip64=True),
    "tar.zip": lambda: zip_of([("books.tar", tar_of(BOOKS))]),
    "zip.gz": lambda: compress(zip_of(BOOKS), "gz"),
}


def members_or_error(name: str, data: bytes) -> list[tuple[str, bytes]] | None:
    """Return the documents of a file, or None after an error with its name. This needs no job, so
    that every byte can be tried."""
    entry, reader = InputFile(name, (len(data), 0, 0)), DocumentReader(Reading("files"))
    try:
        blocks = list(reader.read(entry, "", lambda: open_data(name, data), 1 << 20))
    except EngineError as error:
        message = str(error)
    else:
        return [(block.document.name, block.data) for block in blocks]
    assert message.startswith(name)
    return None


@pytest.fixture(params=PACKED)
def packed(request) -> tuple[str, bytes]:
    """Return the name and the data of an archive of `BOOKS`."""
    return f"books.{request.param}", PACKED[request.param]()


def places(size: int) -> list[int]:
    """Return the offsets at both ends, where most headers are, and a sample of the others."""
    step = ci_or_full(7, 1)
    return [at for at in range(size) if min(at, size - at) < 200 or at % step == 0]


def test_archive_that_is_cut_anywhere_fails_or_has_lost_nothing(packed):
    name, data = packed
    sizes = [size for size in places(len(data)) if size > SIGNATURE_BYTES]
    assert [
        size for size in sizes if members_or_error(name, data[:size]) not in (None, BOOKS)
    ] == []


def test_archive_with_any_changed_byte_fails_or_has_lost_nothing(packed):
    (name, data), rng, wrong = packed, Random(1), []
    unchecked = set()
    if name == "books.tar":  # which has no checksum of its data
        for _, text in BOOKS:
            unchecked.update(range(data.index(text), data.index(text) + len(text)))
    for at in sorted(set(places(len(data))) - unchecked):
        changed = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        if members_or_error(name, changed) not in (None, BOOKS):
            wrong.append(at)
    assert wrong == []


@pytest.mark.parametrize("suffix", ["", "gz"])
@pytest.mark.parametrize("place", ["data", "padding", "boundary", "next header"])
def test_cut_tar_fails_with_the_member(place, suffix):
    data = tar_of(BOOKS)
    boundary = data.index(b"book2.txt")
    at = {"data": data.index(BOOKS[1][1]) + 5, "padding": boundary - 1, "boundary": boundary}
    data = data[: at.get(place, boundary + 100)]
    write("books", compress(data, suffix) if suffix else data)
    assert "damaged or incomplete at its member book1.txt" in failure("books")


def test_tar_without_the_end_of_its_last_member_fails():
    data = tar_of(BOOKS)
    end = data.index(BOOKS[2][1]) + len(BOOKS[2][1])
    assert "book2.txt" in failure(write("books.tar", data[: end + -end % 512]))


@pytest.mark.parametrize("method", ZIP_METHODS)
def test_damaged_zip_member_fails_with_its_name(method):
    data = bytearray(zip_of(BOOKS, method))
    data[data.index(b"book1.txt") + 100] ^= 1
    assert "at its member book1.txt" in failure(write("books.zip", bytes(data)))


def test_damaged_member_of_an_inner_archive_is_named():
    inner = tar_of([*MEMBERS, ("cut.txt.gz", compress(BOOKS[0][1], "gz")[:-9])])
    write("a.zip", zip_of([*MEMBERS, ("inner.tar", inner)]))
    assert "at its member inner.tar/cut.txt.gz" in failure("a.zip")


@pytest.mark.parametrize("job", ["wordcount", "sort", Collect])
def test_late_damage_on_workers_keeps_the_earlier_output(job, monkeypatch):
    corpora.cut_small(monkeypatch, Random(2))
    books = [(f"{n}.txt", corpora.random_text(Random(n), 300).encode()) for n in range(30)]
    data = tar_of(books)
    write("books.tar.zip", zip_of([("books.tar", data[: data.index(b"29.txt") + 600])]))
    run_inline("wordcount", write("a.txt", "one\n"), out="out")
    before = files_of("out")
    with pytest.raises(JobFailed, match=r"books\.tar\.zip: .* at its member 29\.txt"):
        run(job, "books.tar.zip", out="out", workers=2, force=True, skip_bad=5)
    assert files_of("out") == before


# --- limits --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("job", "options", "suffix", "words"),
    [
        ("wordcount", {}, "gz", "the word around byte"),
        ("wordcount", {"ngram": 2}, "bz2", "the word around byte"),
        ("wordcount", {"strip_gutenberg": True}, "zst", "the word around byte"),
        ("wordcount", {"field": "text"}, "xz", "the line around byte"),
        ("index", {}, "zst", "the line around byte"),
        ("sort", {}, "gz", "the line around byte"),
        (Collect, {"records": "csv"}, "gz", "the line around byte"),
    ],
)
def test_endless_line_is_refused_while_it_is_decoded(job, options, suffix, words, monkeypatch):
    """The member has 1,000 times the limit, and is cut off: reading all of it is another error."""
    limit, info = 1 << 20, tarfile.TarInfo("endless.txt")
    corpora.set_sizes(monkeypatch, RECORD_BYTES_MAX=limit)
    info.size = 2000 * limit
    write("small", compress(info.tobuf(), suffix) + compress(b"a" * limit, suffix) * 1000)
    tracemalloc.start()
    try:
        message = failure("small", job=job, options=options)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert f"small/endless.txt: {words}" in message
    assert peak < 20 * limit


def test_endless_word_is_refused_by_the_command_in_bounded_memory():
    write("small.gz", compress(b"a" * (4 << 20), "gz") * 1000)
    script = (
        "import sys; from engine_cmd.main import main; "
        "from engine.runtime.system import own_peak_memory; "
        "print(main(sys.argv[1:]), own_peak_memory())"
    )
    line = "mr run wordcount small.gz --top 1 --on inline"
    done = support.run([sys.executable, "-c", script, *line.split()])
    code, peak = map(int, done.out.split())
    assert code == 1
    assert "small.gz: the word around byte" in done.err
    assert peak < 300 << 20


def test_too_many_layers_are_refused():
    compressed = nested = b"one\n"
    for _ in range(5):
        compressed, nested = compress(compressed, "gz"), tar_of([("inner", nested)])
    assert "compressed more than 4 times" in failure(write("a.gz", compressed), UsageError)
    assert "inside 4 archives" in failure(write("a.tar", nested), UsageError)


# --- the command ---------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", [(), ("--workers", "2")])
def test_top_without_out_leaves_nothing_behind(flags, tmp_path):
    members = [(f"cache/epub/{n}/pg{n}.txt", b"the cat and the dog\n") for n in range(50)]
    write("txt-files.tar.zip", zip_of([("txt-files.tar", tar_of(members))]))
    os.mkdir("temporary")
    environment = os.environ | {"TMPDIR": str(tmp_path / "temporary")}
    line = "mr run wordcount txt-files.tar.zip --top 20"
    done = support.engine(*line.split(), *flags, env=environment)
    assert (done.code, done.err) == (0, "")
    assert done.out.splitlines()[1:] == ["100  the", " 50  and", " 50  cat", " 50  dog"]
    assert "output in" not in done.out
    assert sorted(map(str, Path().rglob("*"))) == ["temporary", "txt-files.tar.zip"]


def test_failed_command_without_out_leaves_nothing_behind(capsys):
    os.mkdir("scratch")
    write("cut.tar", tar_of(BOOKS)[:600])
    done = corpora.command(capsys, "wordcount cut.tar --top 3 --scratch scratch --json")
    assert done.code == 1
    assert "at its member book0.txt" in str(json.loads(done.out)["error"])
    assert sorted(map(str, Path().rglob("*"))) == ["cut.tar", "scratch"]


@pytest.mark.parametrize("flags", ["", "--top 3 --resume"])
def test_out_is_required_without_top_and_for_resume(flags, capsys):
    done = corpora.command(capsys, f"wordcount {write('a.txt', 'one')} {flags}")
    assert done.code == 2
    assert "--out is required" in done.err
