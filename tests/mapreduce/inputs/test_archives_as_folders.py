"""An archive gives the result of the folder that it unpacks to."""

from __future__ import annotations

import io
import json
import os
import posixpath
import shutil
import sys
import tarfile
import tracemalloc
import zipfile
from pathlib import Path
from random import Random

import pytest
import support
from mapreduce import corpora, input_jobs
from mapreduce.corpora import compress, counts, documents, run_inline, tar_of, write, zip_of
from support import ci_or_full, import_or_skip

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.mapreduce import Job, Pipeline, client, run, runners
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.inputs.decoding.member_names import MemberNames

FILE, HARD, SOFT, FOLDER = tarfile.REGTYPE, tarfile.LNKTYPE, tarfile.SYMTYPE, tarfile.DIRTYPE
UPDATED = [("a.txt", b"draft\n"), ("b.txt", b"other\n"), ("./a.txt", b"final\n")]
FINAL = {"final": 1, "other": 1}

pytestmark = pytest.mark.filterwarnings("ignore:Duplicate name")


def tar_of_entries(entries, form: str = "gnu") -> bytes:
    """Return a tar archive of (type, name, text or target)."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=corpora.TAR_FORMATS[form]) as archive:
        for kind, name, text in entries:
            info, data = tarfile.TarInfo(name), text.encode() * (kind == FILE)
            info.type, info.size, info.linkname = kind, len(data), text * (kind != FILE)
            archive.addfile(info, io.BytesIO(data))
    return file.getvalue()


def zip_of_entries(entries, separator: str = "/") -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for kind, name, text in entries:
            info = zipfile.ZipInfo((name + "/" * (kind == FOLDER)).replace("/", separator))
            info.external_attr = 0o120777 << 16 if kind == SOFT else 0
            archive.writestr(info, text)
    return file.getvalue()


def unpack(entries, folder: str) -> None:
    """Create the entries in their order, each in place of what has its name, as GNU tar does."""
    for kind, name, text in entries:
        path, new = Path(folder, name), Path("new")
        path.parent.mkdir(parents=True, exist_ok=True)
        if kind == FILE:
            new.write_text(text)
        elif kind == SOFT:
            new.symlink_to(text)
        elif kind == FOLDER:
            new.mkdir()
        elif os.path.lexists(f"{folder}/{text}"):
            os.link(f"{folder}/{text}", new, follow_symlinks=False)
        else:
            continue
        if path.is_dir() and not path.is_symlink():
            path.rmdir()
        path.unlink(missing_ok=True)
        new.rename(path)


@pytest.fixture
def starts(monkeypatch) -> list[bool]:
    """Return a list that records whether each start of a job reads tar archives twice."""
    found, make_plan = [], runners.make_plan

    def record(*arguments, **named):
        plan = make_plan(*arguments, **named)
        found.append("input-two-passes" in dict(plan.options))
        return plan

    monkeypatch.setattr(runners, "make_plan", record)
    return found


# --- random archives -----------------------------------------------------------------------------

FOLDERS = ("", "", "d/", "d/e/", "old/", ".store/", ".store/_x/", f"{'long' * 30}/")
NAMES = ("a.txt", "b.txt", "c.md", "é.txt", ".h", "link", "n~")
SELECTIONS = ({}, {}, {"include": "*.txt"}, {"exclude": ["old", "a.*"]}, {"include": "link/"})


def random_entries(rng: Random, kinds: list[bytes]) -> list[tuple[bytes, str, str]]:
    entries, is_regular = [], rng.random() < 0.3
    for number in range(rng.randint(2, 40)):
        kind, folder = FILE if number < 2 else rng.choice(kinds), rng.choice(FOLDERS)
        name = folder + (f"{number}" if is_regular or number < 2 else "") + rng.choice(NAMES)
        text = f"word{chr(0x4E00 + number)} " * rng.choice([1, 1, 1, 300])
        if kind == HARD:
            text = rng.choice([one[1] for one in entries if one[0] == FILE])
            if [one[0] for one in entries if one[1] == text][-1] != FILE:
                continue
        elif kind == SOFT:
            target = rng.choice([rng.choice(entries)[1], rng.choice(FOLDERS[2:])])
            text = posixpath.relpath(target, folder or ".")
        entries.append((kind, name, text * (kind != FOLDER)))
    written = [(kind, rng.choice(["", "", "./"]) + name, text) for kind, name, text in entries]
    return [(FILE, "first.txt", "first"), (FILE, "second.txt", "second"), *written]


def counts_or_none(name: str, **arguments) -> dict[str, int] | None:
    try:
        return dict(run("wordcount", name, reducers=1, **arguments))
    except (NotFoundError, JobFailed) as error:
        if "selected by" not in str(error) and "No input is left" not in str(error):
            raise
        return None


@pytest.mark.parametrize("seed", range(ci_or_full(40, 600)))
def test_random_archive_has_the_words_of_its_folder(seed, monkeypatch):
    rng, is_zip = Random(seed), seed % 4 == 3
    entries = random_entries(rng, [FILE] * 6 + [SOFT, SOFT, FOLDER] + [HARD] * 2 * (not is_zip))
    unpack(entries, "folder")
    selection = rng.choice(SELECTIONS)
    # A link to nothing is an error in a folder, and left out of an archive.
    expected = counts_or_none("folder", on="inline", skip_unreadable=True, **selection)
    if is_zip:
        name, data = "x.zip", zip_of_entries(entries, rng.choice("/\\"))
    else:
        name, data = "x.tar", tar_of_entries(entries, rng.choice(["gnu", "pax"]))
    layer = rng.choice(["", "gz", "zip", "tar"])
    if layer:
        packers = {"gz": lambda _: compress(data, "gz"), "zip": zip_of, "tar": tar_of}
        name, data = f"{name}.{layer}", packers[layer]([(name, data)])
    if seed % 2:
        corpora.cut_small(monkeypatch, rng)
    where = {"workers": 2} if seed % 10 == 1 else {"on": "inline"}
    assert counts_or_none(write(name, data), **where, **selection) == expected


# --- replaced members and links ------------------------------------------------------------------


def test_archive_that_gnu_tar_has_updated_has_the_last_version():
    write("notes/a.txt", "draft draft\n")
    os.link(write("notes/.b", "other\n"), "notes/b.txt")
    assert support.run(["tar", "cf", "up.tar", "notes/.b", "notes/b.txt", "notes/a.txt"]).code == 0
    assert support.run(["tar", "rf", "up.tar", write("notes/a.txt", "final\n")]).code == 0
    assert documents("up.tar") == [("notes/b.txt", "other\n"), ("notes/a.txt", "final\n")]


def test_usual_archive_is_read_once_also_with_links_and_repeated_folders(starts):
    entries = [(FOLDER, "d", ""), (FILE, "d/a.txt", "one"), (FOLDER, "d", "")]
    entries += [(HARD, "b.txt", "d/a.txt"), (SOFT, "c.txt", "d/a.txt"), (SOFT, "e", "d")]
    entries += [(SOFT, "out", "../x"), (SOFT, "root", "/x"), (FILE, ".h", "no"), (HARD, ".i", ".h")]
    assert counts(write("a.tar", tar_of_entries(entries))) == {"one": 1}
    assert counts(write("a.zip", zip_of(UPDATED))) == FINAL
    assert starts == [False, False]


def test_link_is_not_followed_out_of_the_archive(tmp_path):
    write("outside.txt", "outside\n")
    links = [(SOFT, "a", "../outside.txt"), (SOFT, "b", str(tmp_path / "outside.txt"))]
    links += [(HARD, "c", "outside.txt"), (SOFT, "d", "outside.txt"), (SOFT, "loop", "loop")]
    write("a.tar", tar_of_entries([(FILE, ".x", "inside"), (SOFT, "x", ".x"), *links]))
    assert documents("a.tar") == [("x", "inside")]


def test_replaced_member_inside_a_bundle_is_noticed(starts):
    members = [(f"{n}.txt", b"word " * 100) for n in range(400)]
    members[200] = ("100.txt", b"final")
    assert counts(write("a.tar", tar_of(members))) == {"word": 39_800, "final": 1}
    assert starts == [False, True]


def test_replaced_member_may_be_unreadable():
    members = [("a.txt", b"%PDF-1.4\n"), *UPDATED[1:]]
    assert counts(write("a.tar", tar_of(members))) == FINAL


def test_standard_input_is_kept_when_the_job_starts_over():
    command = support.engine_command(
        *["mr", "run", "wordcount", "-", "--top", "5", "--workers", "2"]
    )
    write("a.tgz", compress(tar_of(UPDATED), "gz"))
    done = support.run(["sh", "-c", 'cat a.tgz | "$@"', "sh", *command])
    assert (done.code, done.err) == (0, "")
    assert done.out.splitlines()[1:] == ["1  final", "1  other"]


def test_job_that_has_started_over_resumes_with_two_passes(starts, monkeypatch):
    request, schedule = input_jobs.request(write("a.tar", tar_of(UPDATED))), runners._run_scheduler
    request = request._replace(app="wordcount", job=None)

    def die_in_second_start(*arguments, **named):
        if starts[-1]:
            raise input_jobs.Killed
        return schedule(*arguments, **named)

    with monkeypatch.context() as patch:
        patch.setattr(runners, "_run_scheduler", die_in_second_start)
        input_jobs.run_until_killed(request)
    client.run(request._replace(force=False, resume=True))
    assert starts == [False, True, True]
    assert Path("out/mr-out-0").read_text() == "final 1\nother 1\n"
    assert "two-passes" not in Path("out/manifest.json").read_text()
    assert client.run(request._replace(force=False, resume=True)).notes["complete"]


def test_first_step_of_a_pipeline_starts_over():
    class Swap(Job):
        def map(self, word, count):
            yield word.upper(), count

    class Both(Pipeline):
        steps = (WordCount, Swap)

    assert dict(run_inline(Both, write("a.tar", tar_of(UPDATED)))) == {"FINAL": 1, "OTHER": 1}


def test_coordinator_with_joining_workers_names_the_option_for_two_passes():
    line = f"mr coordinator wordcount {write('a.tar', tar_of(UPDATED))} --out out --workers 1"
    arguments = [*line.split(), "--listen", "tcp://127.0.0.1:*"]
    done = support.engine(*arguments)
    assert done.code == 1
    assert "a.tar has members that replace earlier ones" in done.err
    done = support.engine(*arguments, "--json", *done.err.rstrip(".\n").split()[-2:])
    assert json.loads(done.out)["words"] == 2


def test_names_of_many_members_take_little_memory():
    names = MemberNames("a.tar", None)
    tracemalloc.start()
    try:
        for first in range(0, 50_000, 500):
            names.add([f"cache/epub/{n}/pg{n}.txt" for n in range(first, first + 500)])
        assert not names.has_repeats(type(None))
        assert tracemalloc.get_traced_memory()[1] < 16 * 50_000
    finally:
        tracemalloc.stop()


# --- other irregularities ------------------------------------------------------------------------


def test_backslashes_separate_the_folders_of_a_zip_file():
    names = ("p\\a.txt", "p\\.git\\config", "p\\Thumbs.db", "p\\d\\", "p\\b.txt")
    write("a.zip", zip_of([(name, b"one") for name in names]))
    assert documents("a.zip") == [("p/a.txt", "one"), ("p/b.txt", "one")]


def test_data_after_the_end_of_a_tar_file_is_ignored_and_a_lot_of_it_is_refused():
    data = tar_of(UPDATED[1:])
    result = run_inline("wordcount", write("a.tar", data[:8000] + b"left over" + data[8009:]))
    assert (dict(result), result.summary.warnings) == (FINAL, ())
    write("b.tgz", compress(data + b"x" * 20_000, "gz"))
    with pytest.raises(UsageError, match=r"has 20,000 bytes after the end.*--skip-unreadable"):
        counts("b.tgz")
    assert dict(run("wordcount", "b.tgz", skip_unreadable=True)) == FINAL
    with pytest.raises(JobFailed, match="damaged"):
        counts(write("c.tgz", Path("b.tgz").read_bytes()[:-3]))


def deflate64_zip(text: bytes) -> bytearray:
    deflater = import_or_skip("inflate64", "deflate64").Deflater()
    packed = deflater.deflate(text) + deflater.flush()
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a.txt", packed)
        (info,) = archive.infolist()
        info.compress_type, info.CRC, info.file_size = 9, zipfile.crc32(text), len(text)
    return bytearray(file.getvalue())


def test_deflate64_is_read_and_checked():
    text = corpora.random_text(Random(1), 9000) * 3 + "a " * 350_000
    data = deflate64_zip(text.encode())
    assert documents(write("a.zip", bytes(data))) == [("a.zip", text)]
    for at in range(40, len(data) - 100, len(data) // 8):
        with pytest.raises(JobFailed, match=r"at its member a\.txt"):
            counts(write("b.zip", bytes(data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :])))


def test_deflate64_without_its_package_is_one_sentence(monkeypatch):
    write("a.zip", bytes(deflate64_zip(b"one")))
    monkeypatch.setitem(sys.modules, "inflate64", None)
    with pytest.raises(
        UsageError, match=r"a\.zip is compressed with Deflate64.*install.*inflate64"
    ):
        run_inline("wordcount", "a.zip", skip_unreadable=True)


def test_chain_of_extended_headers_has_a_limit():
    info = tarfile.TarInfo("a.txt")
    info.pax_headers = {"comment": "x"}
    extended, rest = info.tobuf(tarfile.PAX_FORMAT)[:1024], tar_of(UPDATED[1:])
    assert counts(write("a.tar", extended * 16 + rest)) == FINAL
    with pytest.raises(UsageError, match=r"more than 16 extended \(pax\) headers"):
        counts(write("b.tar", extended * 17 + rest))


@pytest.mark.parametrize("form", ["gnu", "pax"])
def test_long_name_is_over_the_limit_and_no_damage(form):
    assert counts(write("a.tar", tar_of([("a/" * 500_000 + "b", b"one")], form))) == {"one": 1}
    with pytest.raises(UsageError, match="over the limit of 1 MiB"):
        counts(write("b.tar", tar_of([("a" * (2 << 20), b"one")], form)))


# --- split archives ------------------------------------------------------------------------------

LARGE = corpora.random_text(Random(2), 40_000).encode()


def test_parts_of_a_split_zip_file_are_refused_with_a_command_that_joins_them():
    if not shutil.which("zip") or not shutil.which("7z"):
        (pytest.fail if support.IN_CI else pytest.skip)("needs the packages zip and p7zip-full")
    os.mkdir("parts")
    line = ["zip", "-q0", "-s", "64k", "parts/a.zip", write("a.txt", LARGE)]
    assert support.run(line).code == 0
    for name in ("parts", "parts/a.z01", "parts/a.z02", "parts/a.zip"):
        with pytest.raises(UsageError, match="is part of a split archive") as raised:
            counts(name)
    assert support.run(["sh", "-c", f"cd parts; {str(raised.value).split('`')[1]}"]).code == 0
    assert counts("parts/joined") == counts("a.txt")


@pytest.mark.parametrize(
    "names", ["a.zip.001 a.zip.002", "a.tar.gz.aa a.tar.gz.ab", "a.tar.part00 a.tar.part01"]
)
def test_pieces_of_an_archive_are_refused_with_a_command_that_joins_them(names):
    members = [("a.txt", LARGE), ("b.txt", b"one")]
    data = zip_of(members, "stored") if "zip" in names else tar_of(members)
    data = compress(data, "gz") if "gz" in names else data
    first, second = names.split()
    write(f"parts/{first}", data[:5000])
    write(f"parts/{second}", data[5000:])
    for name in ("parts", f"parts/{first}", f"parts/{second}"):
        with pytest.raises((UsageError, JobFailed), match="is part of a split archive") as raised:
            counts(name)
    assert support.run(["sh", "-c", f"cd parts; {str(raised.value).split('`')[1]}"]).code == 0
    assert documents("parts/joined.*") == [(name, text.decode()) for name, text in members]


@pytest.mark.parametrize(
    ("name", "data"),
    [("xaa", compress(LARGE, "gz")[:5000]), ("a.7z.001", b"7z\xbc\xaf\x27\x1c\0")],
    ids=["split", "7-Zip"],
)
def test_first_part_alone_is_refused(name, data):
    with pytest.raises((UsageError, JobFailed), match=f"{name} is part of a split archive"):
        counts(write(name, data))


def test_whole_files_with_the_names_of_parts_are_read():
    for name in ("a.tgz.001", "a.tgz.002", "log.gz.01"):
        write(f"in/{name}", compress(tar_of(UPDATED[1:2]), "gz"))
    for name in ("xaa", "xab", "a.txt.001", "a.tar.gz.asc", "a.tar.gz.md5"):
        write(f"in/{name}", "other\n")
    assert counts("in") == {"other": 8}
