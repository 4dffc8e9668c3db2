"""No data outside the folder is lost, whatever the program or the check does to its file."""

import os
from pathlib import Path

import pytest
from testing.crash.crash_runs import (
    RENAME,
    SAFE_RENAME,
    WITHOUT_NAMESPACES,
    causes,
    crash,
    reason,
)

from engine.testing.crash.saved_copies import MARK, put_back

pytestmark = pytest.mark.processes

PRECIOUS = "first\nsecond\n"
PLACES = {
    ": > inbox": "inbox",
    "truncate -s 0 inbox": "inbox",
    "ln -sf inbox link; : > link; rm link": "inbox",
    "mv inbox data/": "inbox",
    "echo other > inbox": "inbox.saved",
    "sed -i 1d inbox": "inbox.saved",
    "printf X 1<> inbox": "inbox.saved",
    "rm inbox; echo other > inbox": "inbox.saved",
    "ln inbox data/link; echo other > data/link": "inbox.saved",
    "rmdir inbox || echo other > inbox": "inbox.saved",
}


@pytest.fixture(autouse=True)
def inbox(data):
    Path("inbox").write_text(PRECIOUS)


def assert_kept(report, place):
    assert Path(place).read_text() == PRECIOUS
    assert sorted(os.listdir()) == sorted({"data", "inbox", place})
    assert ("put back" if place == "inbox" else "overwritten") in report["notes"][0]
    assert report["notes"][0].endswith(os.path.abspath(place))


@pytest.mark.parametrize("damage", PLACES)
def test_file_that_the_program_destroys_is_kept(damage):
    report = crash(f"cat inbox >> data/f; {damage}", "cat data/f")
    assert causes(report) == []
    assert_kept(report, PLACES[damage])


@pytest.mark.parametrize("damage", PLACES)
def test_file_that_the_check_destroys_only_after_a_crash_is_kept(damage):
    report = crash(RENAME, f"test -s data/f || {{ {damage}; }}; true", "--workers", 2)
    assert causes(report) == []
    assert_kept(report, PLACES[damage])


def test_file_is_kept_without_namespaces():
    assert_kept(crash(RENAME, "cat data/f; : > inbox", code=WITHOUT_NAMESPACES), "inbox")


def test_file_is_kept_and_named_if_the_verdict_is_undecided():
    report = crash("head -1 inbox > data/f; sed -i 1d inbox")
    assert "two runs from the same start differ" in reason(report)
    assert "inbox" in report["notes"][0]
    assert PRECIOUS in [path.read_text() for path in Path().glob("inbox*")]


def test_parallel_checks_keep_only_the_users_data():
    check = "cat data/f; echo $$ > inbox; echo $$ > own; mkdir -p out; echo $$ > out/log"
    report = crash(SAFE_RENAME, f"{check}; echo > /dev/null; echo > /dev/stderr", "--workers", 3)
    assert causes(report) == []
    assert sorted(map(str, Path().rglob("*.saved*"))) == ["inbox.saved"]
    assert Path("inbox.saved").read_text() == PRECIOUS


@pytest.mark.parametrize(
    "harmless", ["echo more >> inbox", ": <> inbox", "printf 'first\\nsecond\\nthird' > inbox"]
)
def test_file_that_still_has_its_data_gets_no_copy(harmless):
    report = crash(f"{SAFE_RENAME}; {harmless}", "cat data/f")
    assert not any("put back" in note or "overwritten" in note for note in report["notes"])
    assert sorted(os.listdir()) == ["data", "inbox"]


def test_log_of_the_program_is_no_obstacle_and_no_saved_file_is_overwritten():
    Path("inbox.saved").write_text("older")
    assert causes(crash(f"{SAFE_RENAME}; echo $$ > inbox")) == []
    assert [Path(f"inbox.saved{end}").read_text() for end in ("", "-2")] == ["older", PRECIOUS]


def test_huge_sparse_file_is_kept_with_its_holes():
    os.truncate("inbox", 1 << 40)
    crash(f"{SAFE_RENAME}; : > inbox", "cat data/f")
    with open("inbox") as file:
        start, stats = file.read(len(PRECIOUS)), os.stat("inbox")
    os.remove("inbox")
    assert (start, stats.st_size, stats.st_blocks < 100) == (PRECIOUS, 1 << 40, True)


def test_file_whose_place_cannot_be_written_goes_to_a_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    Path("store").mkdir()
    os.rename("inbox", "store/copy")
    os.symlink(tmp_path / "data/f/inbox", f"store/copy{MARK}")
    put_back("store")
    assert [path.read_text() for path in Path().glob("saved-by-engine-*/inbox")] == [PRECIOUS]


@pytest.mark.parametrize("damage", [": > inbox", "rm inbox"])
def test_each_run_with_a_failure_finds_the_input(damage):
    program = f"cat inbox >> seen; {damage}; echo $$ > own; {SAFE_RENAME}"
    report = crash(program, "cat data/f", "--failures", "eio")
    assert Path("seen").read_text() == PRECIOUS * (report["runs"] + 2)
    assert sorted(os.listdir()) == ["data", "inbox", "own", "seen"]
    assert Path("inbox").read_text() == PRECIOUS


def test_removed_folders_come_back_with_their_modes_and_links():
    for name in ("out", "out/empty", "out/secret"):
        os.mkdir(name, 0o700)
    os.rename("inbox", "out/secret/a")
    os.symlink("secret", "out/link")
    for program in ("rm -r out", "rm -r out; mkdir -m 755 out"):
        assert causes(crash(f"echo x >> data/f; {program}", "cat data/f")) == []
        assert {os.stat(f"out/{name}").st_mode & 0o777 for name in ("", "empty", "link")} == {0o700}
        assert Path("out/link/a").read_text() == PRECIOUS


def test_each_run_finds_the_empty_folder_that_the_first_removed():
    os.mkdir("empty")
    assert causes(crash("rmdir empty; echo x >> data/f", "cat data/f", "--failures", "eio")) == []
    assert os.listdir("empty") == []


def test_removal_of_an_empty_folder_needs_no_check():
    os.mkdir("empty")
    assert causes(crash(f"rm -rf empty; {SAFE_RENAME}")) == []


@pytest.mark.parametrize(
    "program",
    [
        "cat in/a >> data/f; mv in done",
        "mv in done; cat done/a >> data/f",
        "mv in work; mv work/a b; cat b >> data/f; mv b work/a; mv work done",
    ],
)
def test_each_run_starts_without_what_an_earlier_one_moved(program):
    os.renames("inbox", "in/a")
    report = crash(f"test ! -e done; {program}", "cat data/f", "--failures")
    assert (causes(report), report["places_hit"]) == ([], report["places"])
    assert Path("in/a").read_text() == PRECIOUS
    assert not Path("done/in").exists()


def test_moved_file_with_new_data_is_not_removed():
    program = "test -e done || { mv inbox done; echo $$ | tee pid >> done; }; echo x >> data/f"
    assert causes(crash(program, "cat data/f", "--failures", "eio")) == []
    assert Path("done").read_text() == PRECIOUS + Path("pid").read_text()
    assert Path("inbox").read_text() == PRECIOUS


@pytest.mark.parametrize("damage", [": > inbox", "rm inbox"])
def test_file_is_named_although_the_last_run_did_not_reach_it(damage):
    assert_kept(crash(f"echo x >> data/f; {damage}", "cat data/f", "--failures", "eio"), "inbox")


def test_overwritten_file_has_one_note():
    path = os.path.abspath("inbox")
    assert crash("echo x >> data/f; echo new > inbox", "cat data/f")["notes"] == [
        f"outside files were overwritten: the old data of {path} is in {path}.saved"
    ]


def test_folder_that_a_file_has_replaced_is_put_beside_it():
    os.renames("inbox", "sub/deep/c")
    report = crash("rm -r sub; echo file > sub; echo x >> data/f", "cat data/f")
    assert Path("sub.saved/deep/c").read_text() == PRECIOUS
    [note] = report["notes"]
    assert note.endswith(f"sub/deep/c is in {os.path.abspath('sub.saved/deep/c')}")
