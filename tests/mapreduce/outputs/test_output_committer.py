"""The output directory: which ones are accepted; publishing that is interrupted and repeated."""

from __future__ import annotations

import json
import os
import shutil

import pytest
from mapreduce.output_jobs import contents

from engine.errors import RefusedError
from engine.kernels.checksum import crc32c
from engine.mapreduce.messages import OutputAccepted, Publish
from engine.mapreduce.outputs.output_committer import OutputDirectory, read_manifest
from engine.storage.files import DirectoryLock


class Interrupted(Exception):
    pass


def no_crash_point(name: str) -> None:
    pass


def write_parts(output: OutputDirectory, texts: list[bytes]) -> Publish:
    accepted = []
    for number, text in enumerate(texts):
        path = f"{output.parts_path}/part-{number}"
        with open(path, "wb") as file:
            file.write(text)
        accepted.append(OutputAccepted(number, path, len(text), crc32c(text), 1, 1))
    return Publish(tuple(accepted), (("bytes", 3),))


def publish_outputs(path, texts: list[bytes]) -> None:
    output = OutputDirectory(str(path))
    assert output.acquire(force=path.exists(), resume=False) == "fresh"
    assert output.publish(write_parts(output, texts), {"app": "x"}, no_crash_point) == ()
    output.release()


def test_publish_writes_only_outputs_and_manifest(tmp_path):
    out = tmp_path / "out"
    publish_outputs(out, [b"a 1\n", b"b 2\n"])
    assert contents(out) == {"mr-out-0": b"a 1\n", "mr-out-1": b"b 2\n"}
    assert sorted(p.name for p in out.iterdir()) == ["manifest.json", "mr-out-0", "mr-out-1"]
    manifest = read_manifest(str(out))
    assert manifest is not None
    assert manifest["files"][1]["crc32c"] == f"{crc32c(b'b 2' + bytes([10])):08x}"


def test_foreign_directory_is_refused(tmp_path):
    (tmp_path / "thesis.txt").write_text("dear")
    for force in (False, True):
        with pytest.raises(RefusedError, match="not empty and is not the output of a job"):
            OutputDirectory(str(tmp_path)).acquire(force=force, resume=False)
    (tmp_path / "manifest.json").write_text('{"format": "other/1"}')
    with pytest.raises(RefusedError):
        OutputDirectory(str(tmp_path)).acquire(force=True, resume=False)
    with pytest.raises(RefusedError, match="not a directory"):
        OutputDirectory(str(tmp_path / "thesis.txt")).acquire(force=True, resume=False)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["manifest.json", "thesis.txt"]


def test_finished_output_is_only_replaced_with_force(tmp_path):
    out = tmp_path / "out"
    publish_outputs(out, [b"a 1\n", b"b 2\n", b"c 3\n"])
    with pytest.raises(RefusedError, match="--force"):
        OutputDirectory(str(out)).acquire(force=False, resume=False)
    (out / "notes.txt").write_text("beside")
    publish_outputs(out, [b"d 4\n"])
    assert contents(out) == {"mr-out-0": b"d 4\n"}
    assert (out / "notes.txt").read_text() == "beside"


def test_old_output_remains_until_the_new_one_is_published(tmp_path):
    out = tmp_path / "out"
    publish_outputs(out, [b"old 1\n"])
    output = OutputDirectory(str(out))
    output.acquire(force=True, resume=False)
    write_parts(output, [b"new 1\n"])
    assert contents(out) == {"mr-out-0": b"old 1\n"}
    output.release()
    assert contents(out) == {"mr-out-0": b"old 1\n"}
    assert read_manifest(str(out)) is not None


def test_a_running_job_is_not_replaced(tmp_path):
    first = OutputDirectory(str(tmp_path / "out"))
    first.acquire(force=False, resume=False)
    with open(first.journal_path, "w"):
        pass
    with pytest.raises(RefusedError):
        OutputDirectory(first.path).acquire(force=True, resume=False)
    first.release()
    assert not (tmp_path / "out").exists()


def test_killed_job_requires_resume_or_force(tmp_path):
    out = tmp_path / "out"
    (out / ".job").mkdir(parents=True)
    (out / ".job" / "journal").write_text("")
    with pytest.raises(RefusedError, match="--resume"):
        OutputDirectory(str(out)).acquire(force=False, resume=False)
    resumed = OutputDirectory(str(out))
    assert resumed.acquire(force=False, resume=True) == "resume"
    resumed.release(keep=True)
    assert (out / ".job" / "journal").exists()
    assert OutputDirectory(str(out)).acquire(force=True, resume=False) == "fresh"


def test_interrupted_publish_can_be_repeated(tmp_path):
    texts = [b"a 1\n", b"b 2\n", b"c 3\n"]
    cuts = 0
    while True:
        out = tmp_path / "out"
        publish_outputs(out, [b"old 1\n"] * 5)
        output = OutputDirectory(str(out))
        output.acquire(force=True, resume=False)
        work = write_parts(output, texts)
        seen = 0

        def point(name: str, cut: int = cuts) -> None:
            nonlocal seen
            seen += 1
            if seen == cut:
                raise Interrupted

        try:
            output.publish(work, {}, point)
        except Interrupted:
            manifest = read_manifest(str(out))
            whole = manifest is None or len(manifest["files"]) == len(contents(out))
            assert whole, "a manifest stands beside outputs of two jobs"
            assert output.publish(work, {}, no_crash_point) == ()
        output.release()
        assert set(contents(out).values()) == set(texts)
        assert len(json.loads((out / "manifest.json").read_text())["files"]) == 3
        shutil.rmtree(out)
        if cuts > seen:
            break
        cuts += 1
    assert cuts > 6


def test_lost_and_damaged_parts_are_named_and_nothing_is_renamed(tmp_path):
    output = OutputDirectory(str(tmp_path / "out"))
    output.acquire(force=False, resume=False)
    work = write_parts(output, [b"a 1\n", b"b 2\n", b"c 3\n"])
    with open(work.parts[1].path, "r+b") as file:
        file.write(b"B")
    shutil.move(work.parts[2].path, tmp_path / "elsewhere")
    assert output.publish(work, {}, no_crash_point) == (1, 2)
    assert contents(tmp_path / "out") == {}
    output.release()


def test_interrupted_flag_is_cleared_by_repeated_publish(tmp_path):
    output = OutputDirectory(str(tmp_path / "out"))
    output.acquire(force=False, resume=False)
    work = write_parts(output, [b"a 1\n", b"b 2\n"])

    def cut(name: str) -> None:
        if name == "publish renamed":
            raise Interrupted

    with pytest.raises(Interrupted):
        output.publish(work, {}, cut)
    assert output.interrupted
    assert output.publish(work, {}, no_crash_point) == ()
    assert not output.interrupted
    output.release()


def test_missing_part_while_publishing_writes_no_manifest(tmp_path):
    out = tmp_path / "out"
    publish_outputs(out, [b"old 1\n", b"old 2\n"])
    output = OutputDirectory(str(out))
    output.acquire(force=True, resume=False)
    work = write_parts(output, [b"new 1\n", b"new 2\n"])

    def vanish(name: str) -> None:
        if name == "publish synced":
            shutil.rmtree(output.parts_path)

    with pytest.raises(FileNotFoundError):
        output.publish(work, {}, vanish)
    assert read_manifest(str(out)) is None
    assert output.interrupted


def test_force_removes_partially_published_outputs(tmp_path):
    out = tmp_path / "out"
    (out / ".job").mkdir(parents=True)
    (out / ".job" / "journal").write_text("")
    (out / "mr-out-0").write_text("half")
    output = OutputDirectory(str(out))
    assert output.acquire(force=True, resume=False) == "fresh"
    output.release()
    assert list(out.iterdir()) == []
    assert OutputDirectory(str(out)).acquire(force=False, resume=False) == "fresh"


def test_a_lock_whose_file_was_removed_is_not_held(tmp_path):
    first = DirectoryLock(str(tmp_path))
    assert first.is_valid()
    (tmp_path / "lock").unlink()
    assert not first.is_valid()
    second = DirectoryLock(str(tmp_path))
    assert second.is_valid()
    assert not first.is_valid()
    first.close()
    second.close()


def test_socket_directory_is_found_after_a_kill_at_its_creation(tmp_path, monkeypatch):
    def mkdir(path, mode, mkdir=os.mkdir):
        mkdir(path, mode)
        raise Interrupted(path)

    output = OutputDirectory(str(tmp_path / ("long" * 30)))
    output.acquire(force=False, resume=False)
    monkeypatch.setattr(os, "mkdir", mkdir)
    with pytest.raises(Interrupted) as created:
        output.worker_address()
    output.release()
    assert not os.path.exists(str(created.value))
