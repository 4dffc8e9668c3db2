"""Without a check, a crash must leave the existing files whole."""

from pathlib import Path

import pytest
from support import run
from testing.crash.crash_runs import RENAME, SAFE_RENAME, causes, crash, python

pytestmark = pytest.mark.processes

REPLACE = "printf '{}' > data/t; sync data/t; mv data/t data/f; sync data"


def test_json_dump_onto_the_only_copy_fails():
    program = python("import json\nwith open('data/f', 'w') as file: json.dump([1], file)")
    report = crash(program)
    assert causes(report) == ["overwritten-in-place"]
    [finding] = report["findings"]
    assert finding["result"] == "until the next run, f is empty, and its old data is gone"
    assert (finding["source"]["line"], Path(finding["kept"], "f").read_text()) == (2, "")
    assert "--ignore it, or give a check" in report["notes"][-1]


@pytest.mark.parametrize(
    ("program", "flags", "cause"),
    [
        (RENAME, [], "renamed-before-sync"),
        (RENAME, ["--only=torn-write"], "renamed-before-sync"),
        (f"rm -f data/f; {SAFE_RENAME}", [], "removed-first"),
        ("cp data/f data/b; echo new > data/f; rm data/b", ["--only=kill"], None),
    ],
)
def test_each_way_to_lose_the_old_data_has_its_cause(program, flags, cause):
    found = causes(crash(program, None, *flags))
    assert found == ([cause] if cause else [])


def test_file_that_a_failure_cuts_short_fails():
    program = "trap 'mv data/t data/f' EXIT; printf ne > data/t; echo w >> data/t"
    report = crash(program, None, "--only=kill", "--failures=short-write")
    assert causes(report) == ["damaged-by-error"]
    assert "f is cut short to 1 byte" in report["findings"][0]["result"]


@pytest.mark.parametrize(
    "program",
    [
        SAFE_RENAME,
        "; ".join(REPLACE.format(version) for version in ("n", "", "new")),
        "truncate -s 4 data/f; echo a >> data/f; echo b >> data/f",
        "truncate -s 2 data/f; echo ne >> data/f",
        "printf 'new\\nand more\\n' 1<> data/f",
        ": > data/f",
        "rm -f data/f",
        "echo new > data/g",
    ],
)
def test_ordinary_update_passes(program):
    assert causes(crash(program)) == []


def test_ignored_file_may_be_rebuilt():
    assert causes(crash("echo new | tee data/f data/g", None, "--ignore", "f")) == []


@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_sqlite_has_no_finding(journal):
    code = f"""import os, sqlite3
db = sqlite3.connect("data/db", isolation_level=None)
db.executescript('''pragma journal_mode = {journal}; create table if not exists t (n);
    delete from t; vacuum; pragma wal_checkpoint(truncate);
    insert into t values (zeroblob(9000))''')
os._exit(0)  # leaves the files of the WAL"""
    assert run(python(code)).code == 0
    # The program's own result must be the same in each run, which SQLite's counters are not.
    compare_nothing = """from engine.testing.crash import sandbox
from engine_cmd.main import main
sandbox.differences = lambda *_: {}
main()"""
    report = crash(python(code), None, "--only=kill", "--max-states=40", code=compare_nothing)
    assert causes(report) == []
