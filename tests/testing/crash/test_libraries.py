"""Real libraries, and engine itself, give the result that their documentation promises."""

import shlex
from pathlib import Path

import pytest
from support import ci_or_full, engine_command, import_or_skip, in_soak, run
from testing.crash.crash_runs import causes, crash, python, python_check

pytestmark = pytest.mark.processes

TRANSFERS = """
import sqlite3, sys
db = sqlite3.connect("data/db")
db.execute(f"pragma synchronous = {sys.argv[1]}")
for number in (1, 2):
    with db:
        db.execute("update a set n = ?", [number])
        db.execute("update b set n = ?", [number])
    print(number)
db.close()
"""
AUDIT = """
import _sqlite3, sys  # the package sqlite3 around it would double the time of each check
db = _sqlite3.connect("data/db")
assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
[(a, b)] = db.execute("select * from a, b")
assert a == b
assert sys.argv[1] == "consistent" or a >= len(sys.stdin.readlines())
"""


@pytest.mark.parametrize(
    ("journal", "synchronous", "is_consistent", "is_durable"),
    [
        ("delete", "off", False, False),
        ("delete", "normal", None, False),  # only a weak checksum detects a torn journal
        ("delete", "full", True, False),  # the removal of the journal is not synced
        ("delete", "extra", True, True),
        pytest.param("wal", "off", False, False, marks=in_soak),
        pytest.param("wal", "normal", True, False, marks=in_soak),
        ("wal", "full", True, True),
        pytest.param("wal", "extra", True, True, marks=in_soak),
    ],
)
def test_sqlite(journal, synchronous, is_consistent, is_durable):
    sqlite3 = pytest.importorskip("sqlite3")
    db = sqlite3.connect("data/db")
    tables = "create table a as select 0 n; create table b as select 0 n"
    db.executescript(f"pragma journal_mode = {journal}; {tables}")
    db.close()
    program, audit = [*python(TRANSFERS), synchronous], python_check(AUDIT)
    sample = "--max-states", ci_or_full("100", "1000")
    report = crash(program, f"{audit} durable", *([] if is_durable else sample))
    assert (not causes(report)) == is_durable
    assert "kill" not in [finding["crash"]["kind"] for finding in report["findings"]]
    if is_consistent is None:
        assert causes(crash(program, f"{audit} consistent", "--only", "kill,power-loss")) == []
    elif not is_durable:
        assert (not causes(crash(program, f"{audit} consistent", *sample))) == is_consistent


IN_PLACE = {
    "json": (
        "import json\nwith open('data/f', 'w') as file: json.dump([*range(5000)], file)",
        "import json; json.load(open('data/f'))",
        "overwritten-in-place",
    ),
    "pandas": (
        "import pandas\npandas.DataFrame({'n': range(5000)}).to_csv('data/f')",
        "assert len(open('data/f').readlines()) == 5001",
        "overwritten-in-place",
    ),
    "numpy": (
        "import numpy\nnumpy.save('data/f', numpy.ones(3000))",
        "assert len(open('data/f.npy', 'rb').read()) == 24128",
        "overwritten-in-place",
    ),
    "dbm": (
        "import dbm.dumb\nwith dbm.dumb.open('data/db') as db: db['key'] = 'value'",
        "import dbm.dumb; assert dbm.dumb.open('data/db')['key'] == b'value'",
        "removed-first",
    ),
}


@pytest.mark.parametrize("library", IN_PLACE)
def test_library_without_atomic_saves_loses_old_data_in_a_kill(library):
    import_or_skip(library, "test-extras")
    code, check, cause = IN_PLACE[library]
    assert run(python(code)).code == 0
    finding = crash(python(code), python_check(check))["findings"][0]
    assert (finding["cause"], finding["crash"]["kind"]) == (cause, "kill")
    assert (Path(finding["source"]["file"]).name, finding["source"]["line"]) == ("program.py", 2)


def test_word_count_resumes_to_the_same_bytes():
    Path("text.txt").write_text("to be or not to be\n" * 1000)
    count = engine_command("mr", "run", "wordcount", "text.txt", "--workers", 2, "--out")
    assert run([*count, "right"]).code == 0
    resume = shlex.join([*count, "data/out", "--resume"])
    same = 'for f in right/mr-out-*; do cmp "$f" "data/out/${f#right/}" || exit; done'
    check = f"grep -q words || {resume} || exit; {same}"
    assert causes(crash([*count, "data/out"], check, "--max-states", ci_or_full("20", "120"))) == []


def test_store_keeps_acknowledged_writes():
    """Without torn writes, even the small sample has power losses after the last operation."""
    kv = shlex.join(engine_command("kv"))
    up = f"{kv} up --dir data/new/store --replicas 1 --detach >&2"
    down = f"{kv} down --cluster data/new/store >&2"
    puts = f"for k in a b c; do {kv} put $k $k --cluster data/new/store >&2; echo $k; done"
    rows = f"{kv} range --cluster data/new/store"
    gets = f'rows=$({rows}) && for k in $(cat); do echo "$rows" | grep -x "$k.$k" || exit; done'
    flags = ci_or_full(["--max-states=15", "--only=kill,power-loss"], ["--max-states=120"])
    assert causes(crash(f"{up}; {puts}; {down}", f"{up} && {gets} && {down}", *flags)) == []
