"""Data directory of a member: creation, lock, and errors for other folders."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest

from engine.errors import NotFoundError, RefusedError, UsageError
from engine.storage.files import DirectoryLock
from engine.storage.member_dir import (
    MEMBER_BITS,
    MemberDirectory,
    create_member_dir,
    read_member_id,
    relative_to_cwd,
)


def test_member_file_matches_documented_example(tmp_path: Path) -> None:
    (tmp_path / "member").write_text('{"version": 1, "member": 2871983405}\n')
    assert read_member_id(str(tmp_path)) == 2871983405


def test_create_is_idempotent(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    number = create_member_dir(str(path))
    assert 0 < number < 1 << MEMBER_BITS
    assert json.loads((path / "member").read_text()) == {"version": 1, "member": number}
    assert create_member_dir(str(path)) == number
    assert sorted(os.listdir(path)) == ["log", "member"]
    for name in ("", "log"):
        assert stat.S_IMODE((path / name).stat().st_mode) == 0o700
    assert stat.S_IMODE((path / "member").stat().st_mode) == 0o600


def test_member_ids_are_random(tmp_path: Path) -> None:
    assert len({create_member_dir(str(tmp_path / str(number))) for number in range(50)}) == 50


def test_interrupted_create_is_completed(tmp_path: Path) -> None:
    """A crash may leave `log` without a member ID, or a temporary file."""
    path = tmp_path / "m"
    (path / "log").mkdir(parents=True)
    (path / "lock").touch()
    (path / ".member.17.0a0b").write_text("half")
    number = create_member_dir(str(path))
    assert read_member_id(str(path)) == number
    assert sorted(os.listdir(path)) == ["lock", "log", "member"]


def test_folder_with_other_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    with pytest.raises(RefusedError, match="is not empty: name a new folder"):
        create_member_dir(str(tmp_path))
    assert os.listdir(tmp_path) == ["thesis.tex"]


def test_create_at_impossible_path_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="cannot be created"):
        create_member_dir(str(tmp_path / "file"))
    with pytest.raises(UsageError, match="cannot be created"):
        create_member_dir(str(tmp_path / "file" / "below"))


def test_lost_member_file_does_not_lead_to_init(tmp_path: Path) -> None:
    create_member_dir(str(tmp_path))
    (tmp_path / "member").unlink()
    with pytest.raises(NotFoundError, match="is missing: put it back, or replace the member"):
        MemberDirectory(str(tmp_path))


def test_folder_without_member_file_is_not_found(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "missing"):
        with pytest.raises(
            NotFoundError, match="is not a member's data directory: create one with `init`"
        ):
            MemberDirectory(str(path))


@pytest.mark.parametrize(
    "text",
    ["", "{", "[]", "7", '{"version": 1}', '{"member": 3}', '{"version": 1, "member"', "null"],
)
def test_damaged_member_file_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "member").write_text(text)
    with pytest.raises(RefusedError, match="is damaged, so the member's ID is unknown"):
        read_member_id(str(tmp_path))


@pytest.mark.parametrize(
    "found",
    [
        {"version": 99, "member": 3},
        {"version": "1", "member": 3},
        {"version": 1, "member": 0},
        {"version": 1, "member": -3},
        {"version": 1, "member": "3"},
        {"version": 1, "member": 1.5},
        {"version": 1, "member": True},
    ],
    ids=str,
)
def test_member_file_of_other_version_is_rejected(tmp_path: Path, found: dict[str, object]) -> None:
    (tmp_path / "member").write_text(json.dumps(found))
    with pytest.raises(RefusedError, match="has version"):
        read_member_id(str(tmp_path))


def test_directory_instead_of_member_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    with pytest.raises(UsageError, match="cannot be read"):
        read_member_id(str(tmp_path))


def test_directory_is_held_by_one_process(tmp_path: Path) -> None:
    number = create_member_dir(str(tmp_path))
    home = MemberDirectory(str(tmp_path))
    try:
        assert home.member == number
        assert home.log.names() == []
        with pytest.raises(RefusedError, match=f"is in use by process {os.getpid()}"):
            MemberDirectory(str(tmp_path))
    finally:
        home.close()
    MemberDirectory(str(tmp_path)).close()


def test_relative_path_survives_move_of_parent_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process that works in the parent folder still finds it."""
    around, place = tmp_path / "here", tmp_path / "there"
    create_member_dir(str(around / "1"))
    monkeypatch.chdir(around)
    home = MemberDirectory(str(around / "1"))
    try:
        around.rename(place)
        home.log.create("file").close()
        assert (place / "1" / "log" / "file").exists()
        assert relative_to_cwd(str(around / "1")) == str(around / "1")
    finally:
        home.close()


def test_lock_works_on_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pid of the last owner is overwritten in place."""
    lock = tmp_path / "lock"
    lock.write_text("123456789\n")

    def in_place(fd: int, data: bytes, offset: int) -> int:
        assert os.fstat(fd).st_size >= offset + len(data), "it would need room"
        return pwrite(fd, data, offset)

    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", in_place)
    DirectoryLock(str(tmp_path)).close()
    assert lock.read_text() == f"{os.getpid()}\n"
