"""No change of the program or the check stays outside the folder, and none of others is lost."""

import json
import mmap
import os
import shlex
import signal
import sqlite3
import stat
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest
from network_namespaces import need_namespaces
from support import engine_command, eventually, is_running, run
from testing.crash.crash_runs import (
    OLD_OR_NEW,
    RENAME,
    SAFE_RENAME,
    WITHOUT_NAMESPACES,
    causes,
    crash,
    python,
    python_check,
    reason,
)

pytestmark = pytest.mark.processes

PRECIOUS = "first\nsecond\n"
IS_UNTOUCHED = 'test "$(cat out/a out/sub/b; ls out)" = "$(cat expected)"'
MAP = "import mmap, os; m = mmap.mmap(os.open('out/a', os.O_RDWR), 0); m[:1] = b'X'"
DAMAGES = [
    ": > out/a; truncate -s 3 out/sub/b",
    "echo more >> out/a; printf X 1<> out/a; fallocate -l 9000 out/sub/b",
    shlex.join([sys.executable, "-Sc", MAP]),
    "echo other > out/link; rm out/link; ln -s sub out/link",
    "echo other > data/out/a",
    "sed -i 1d out/a; sed -i 1d out/a",
    "exec 3>> out/a; rm out/a; echo other >&3; echo other > out/a",
    "ln out/a data/link; echo other > data/link; chmod 600 data/link",
    "mv out/a data/; echo other > data/a; mv data/a out/c",
    "mv out/sub data/; rm data/sub/b; mkdir data/sub/c; mv data/sub out/moved",
    "mv out/a out/sub/b; mv out/sub out/a; echo other >> out/a/b; mv out elsewhere",
    "mkdir new; mv out/a new; mv new/a out/c; rmdir new",
    "rm -r out; echo file > out",
    "mkdir -p new/deep; mkfifo new/pipe; echo x > new/deep/c; chmod 500 new/deep new",
    "touch -d 2001-01-01 out/a out/sub; echo x > out/sub/b; chmod 400 out/sub/b; chmod 500 out/sub",
    "rmdir out/sub out/a || mv out/a out/none/a || mkdir out/sub || ln out/a out/sub/b || true",
]


@pytest.fixture(autouse=True)
def out(data):
    """Make the folder `out` beside the tested one."""
    Path("out/sub").mkdir(0o750, parents=True)
    for name in ("out/a", "out/sub/b"):
        Path(name).write_text(PRECIOUS)
    os.link("out/a", "out/twin")
    os.symlink("a", "out/link")
    os.symlink("../out", "data/out")
    Path("expected").write_text(f"{PRECIOUS}{PRECIOUS}a\nlink\nsub\ntwin\n")


@contextmanager
def unchanged(folder="."):
    """Require that all files are the same afterwards, with the same inodes and metadata."""

    def describe(path):
        stats = path.lstat()
        if stat.S_ISDIR(stats.st_mode):
            return stats.st_mode
        data = path.read_bytes() if stat.S_ISREG(stats.st_mode) else path.readlink()
        return stats.st_mode, stats.st_ino, stats.st_nlink, stats.st_mtime_ns, data

    before = {path: describe(path) for path in Path(folder).rglob("*")}
    yield
    assert {path: describe(path) for path in Path(folder).rglob("*")} == before


@pytest.mark.parametrize("damage", DAMAGES)
def test_each_run_and_check_finds_the_files_untouched_and_leaves_them_so(damage):
    program = f"{IS_UNTOUCHED}; echo x >> data/f; {damage}"
    check = f"set -e; cat data/f; {IS_UNTOUCHED}; rm -rf data/a data/link data/sub; {damage}"
    flags = "--only", "kill", "--failures", "eio", "--max-runs", 1, "--workers", 2
    with unchanged():
        assert causes(crash(program, check, *flags)) == []


@pytest.mark.parametrize("code", [None, WITHOUT_NAMESPACES], ids=["mounted", "in-place"])
def test_check_that_changes_a_file_only_after_a_crash_runs_alone_from_then_on(code):
    check = f"test -s data/f || {{ {IS_UNTOUCHED} && echo x > out/a; }}"
    with unchanged():
        report = crash(RENAME, check, "--workers", 2, code=code)
    note = f"checks ran one at a time, since they change {os.path.abspath('out/a')}"
    assert (causes(report), report["workers"], note in report["notes"]) == ([], 1, not code)


def test_checks_with_temporary_files_of_their_own_run_in_parallel():
    check = "cat data/f > out/$$ && mv out/$$ out/$$.done; echo > /dev/null; echo > /dev/stderr"
    with unchanged():
        report = crash(SAFE_RENAME, check, "--workers", 3)
    assert (causes(report), report["workers"], report["notes"]) == ([], 3, [])


def test_checks_that_create_the_same_names_leave_nothing():
    with unchanged():
        check = "mkdir -p new && cat data/f > new/$$; rm -f new/$$; rmdir new; true"
        assert causes(crash(SAFE_RENAME, check, "--workers", 3)) == []


def test_note_names_the_changes_but_no_temporary_file():
    report = crash(f"{SAFE_RENAME}; touch own; rm own; echo >> out/a; touch z", OLD_OR_NEW)
    path = os.path.abspath("out/a")
    assert report["notes"] == [
        f"changes outside the folder were undone, and not tested: {path} and 1 more"
    ]


def test_write_through_a_hard_link_into_the_folder_is_undone():
    os.link("data/f", "link")
    with unchanged():
        assert causes(crash(f"echo other > link; {SAFE_RENAME}", OLD_OR_NEW)) == []


def test_exchange_and_extended_attributes_are_undone():
    os.setxattr("out/a", "user.old", b"1")
    program = python("""import ctypes, os
os.removexattr("out/a", "user.old"), os.setxattr("out/a", "user.new", b"2")
for one, other in (b"out/a", b"out/sub"), (b"out/sub", b"data/f"):
    assert ctypes.CDLL(None).renameat2(-100, one, -100, other, 2) == 0""")
    with unchanged():
        assert causes(crash(program, "cat data/f", "--only", "kill")) == []
    assert os.listxattr("out/a") == ["user.old"]


def test_files_on_another_file_system_come_back_from_copies():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as far:
        (path := Path(far, "sub/a")).parent.mkdir()
        path.write_text(PRECIOUS)
        path.chmod(0o640)
        before = path.stat()
        program = f"echo x >> {path}; mv {far}/sub data/; mkdir {far}/sub; echo other > {path}"
        assert causes(crash(program, "ls data", "--only", "kill", "--failures", "eio")) == []
        after = path.stat()
        assert (after.st_mode, after.st_mtime_ns) == (before.st_mode, before.st_mtime_ns)
        assert path.read_text() == PRECIOUS


@pytest.mark.parametrize("change", ["rmdir empty", "chgrp $(id -g) empty"])
@pytest.mark.parametrize(
    ("user", "owners"), [(1000, (0, 0)), (1000, (7, 0)), (1000, (0, 7)), (65534, (7, 7))]
)
def test_ordinary_user_changes_only_folders_whose_owners_can_be_restored(user, owners, change):
    need_namespaces()  # in one, the files of root belong to `user`
    os.mkdir("empty")
    os.chown("empty", *owners)
    words = "--dir", "data", "--json", "--check", OLD_OR_NEW, "--", "sh", "-ec"
    program = f"mkdir own; chgrp $(id -g) own; rmdir own; {change}; {SAFE_RENAME}"
    ordinary = "unshare", f"--map-user={user}", f"--map-group={user}"
    report = json.loads(run([*ordinary, *engine_command("crash", *words, program)]).out)
    assert os.stat("empty")[stat.ST_UID : stat.ST_GID + 1] == owners
    if any(owners):
        assert "empty, of which no copy can be kept (it belongs to" in reason(report)
    else:
        assert causes(report) == []


def test_huge_sparse_file_is_restored_with_its_holes():
    os.truncate("out/a", 1 << 40)
    crash(f"{SAFE_RENAME}; : > out/a; echo x | dd of=out/a bs=1M seek=9", "cat data/f")
    with open("out/a", "rb") as file:
        start, stats = file.read(10 << 20).rstrip(b"\0"), os.stat("out/a")
    os.truncate("out/a", 0)
    assert (start.decode(), stats.st_size, stats.st_blocks < 1000) == (PRECIOUS, 1 << 40, True)


def database(mode):
    with closing(sqlite3.connect("out/db")) as db:
        db.executescript(f"pragma journal_mode={mode}; create table t as select 1 union select 2")


EXPORT = """import os, sqlite3
db = sqlite3.connect("out/db")
assert db.execute("delete from t").rowcount == 2
db.commit()
open("data/export", "w")
"""


@pytest.mark.parametrize("end", ["db.close()", "os._exit(0)"])
@pytest.mark.parametrize("mode", ["delete", "persist", "wal"])
def test_database_keeps_its_rows(mode, end):
    database(mode)
    program, check = python(EXPORT + end), python_check(EXPORT + end)
    with unchanged():
        assert causes(crash(program, check, "--failures", "enospc")) == []


def test_database_that_another_process_has_open_is_refused():
    database("wal")
    with closing(sqlite3.connect("out/db")) as db:
        db.execute("insert into t values (3)")
        assert "another process has it open" in reason(crash(python(EXPORT), "ls data"))
        db.commit()
        assert db.execute("select count(*) from t").fetchall() == [(3,)]


@pytest.mark.parametrize(
    "use", ["rm out/a", "mv out/sub data/", "mv out/sub done", "sed -i 1d out/a", ": > out/a"]
)
def test_input_that_the_program_consumes_needs_a_check(use):
    with unchanged():
        assert "the program consumes" in reason(crash(f"cat out/a > data/g; {use}"))


def test_log_and_empty_folder_need_no_check():
    os.mkdir("empty")
    with unchanged():
        program = f"rmdir empty; {SAFE_RENAME}; echo $$ > out/a; echo $$ >> out/sub/b"
        assert causes(crash(program)) == []


def test_stderr_of_engine_is_no_change():
    words = (
        "--dir",
        "data",
        "--check",
        OLD_OR_NEW,
        "--",
        "sh",
        "-c",
        f"{SAFE_RENAME}; echo x >> log",
    )
    with open("log", "a") as log:
        assert subprocess.run(engine_command("crash", *words), stderr=log).returncode == 0
    assert Path("log").read_text() == "x\n"


def test_function_changes_no_file_that_the_test_has_open_or_mapped(engine_crash):
    def save():
        print("function", file=log, flush=True)
        mapping[:1] = b"X"
        Path("data/g").touch()

    with open("log", "w") as log, open("out/a", "r+b") as file:
        with mmap.mmap(file.fileno(), 0) as mapping:
            engine_crash("data", save, only="kill")
        print("test", file=log)
    assert (Path("log").read_text(), Path("out/a").read_text()) == ("test\n", PRECIOUS)


# --- signals, and other processes ----------------------------------------------------------------

PAUSE = "touch ready; read line < pipe"


@contextmanager
def paused(program, check=OLD_OR_NEW, code=None):
    """Start a test, and yield its process once a run has reached `PAUSE`."""
    os.mkfifo("pipe")
    os.mkdir("tmp")
    words = "--dir", "data", "--json", "--workers", 1, "--check", check, "--", "sh", "-ec", program
    variables = {**os.environ, "TMPDIR": os.path.abspath("tmp")}
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    command = engine_command("crash", *words, code=code)
    with subprocess.Popen(command, env=variables, process_group=0, **streams) as test:
        try:
            eventually(Path("ready").exists)
            yield test
        finally:
            test.kill()


def resumed(test):
    Path("pipe").write_text("\n")
    return reason(json.loads(test.communicate()[0]))


def kept_files():
    return {path.name: path.read_bytes() for path in Path("tmp").glob("saved-by-engine-*/*")}


@pytest.mark.parametrize("phase", ["program", "check"])
@pytest.mark.parametrize("victim", ["SIGINT", "SIGTERM", "SIGKILL", "keeper", "sandbox"])
def test_changes_are_undone_however_the_test_ends(victim, phase):
    damage = f"echo other > out/a; rm -r out/sub; mkdir out/new; {PAUSE}"
    runs = (damage,) if phase == "program" else (RENAME, damage)
    with unchanged("out"), paused(*runs) as test:
        family = psutil.Process(test.pid).children(recursive=True)
        [keeper] = psutil.Process(test.pid).children()
        if victim.startswith("SIG"):
            os.killpg(test.pid, signal.Signals[victim])
        else:
            (keeper if victim == "keeper" else keeper.children()[0]).kill()
        assert "Traceback" not in test.communicate()[1]
        eventually(lambda: not any(map(is_running, family)))
    assert (Path("ready").exists(), os.listdir("tmp")) == (False, [])


@pytest.mark.parametrize("later", ["true", "echo later >> out/a"])
@pytest.mark.parametrize("phase", ["program", "check"])
def test_file_that_another_process_writes_too_is_kept_in_both_versions(phase, later):
    damage = f"echo other > out/a; rm out/sub/b; {PAUSE}; {later}"
    with paused(*((damage,) if phase == "program" else (RENAME, damage))) as test:
        with open("out/a", "a") as file:
            file.write("foreign\n")
        summary = resumed(test)
    assert summary.startswith(f"{os.path.abspath('out/a')} is not restored, since another process")
    assert Path(summary.rpartition(" ")[2]).read_text() == PRECIOUS
    assert Path("out/a").read_text() == "other\nforeign\n"
    assert Path("out/sub/b").read_text() == PRECIOUS


@pytest.mark.parametrize(
    ("damage", "path", "kept"),
    [
        ("echo more >> out/a", "out/a", {}),
        ("echo x > out/new", "out/new", {}),
        ("mkdir out/new", "out/new/foreign", {}),
        ("mv out/a out/moved", "out/a", {}),
        ("mv out/a out/moved", "out/moved", {}),
        ("mv out/sub out/moved", "out/moved/foreign", {}),
        ("rm out/a", "out/a", {"a": PRECIOUS.encode()}),
        (DAMAGES[2], "out/a", {"a": PRECIOUS.encode()}),
    ],
)
def test_work_of_another_process_is_never_undone(damage, path, kept):
    with paused(f"{RENAME}; {damage}; {PAUSE}") as test:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT), "w") as file:
            file.write("F")
        assert "is not restored, since another process" in resumed(test)
    assert (Path(path).read_text()[0], kept_files()) == ("F", kept)


@pytest.mark.parametrize("make", ["touch", "mkdir"])
def test_new_file_that_another_process_takes_away_is_named(make):
    with paused(f"{RENAME}; touch out/job; rm out/job; {make} out/job; {PAUSE}") as test:
        os.rename("out/job", "out/taken")
        assert "is not restored, since another process" in resumed(test)
    assert Path("out/taken").exists()


def test_renamed_log_of_another_process_gets_its_name_back():
    program = f"{SAFE_RENAME}; mv out/sub/b out/b.1; {PAUSE}"
    with open("out/sub/b", "a") as log, paused(program) as test:
        print("foreign", file=log, flush=True)
        Path("pipe").write_text("\n")
        assert causes(json.loads(test.communicate()[0])) == []
    assert Path("out/sub/b").read_text() == f"{PRECIOUS}foreign\n"


def test_file_that_another_process_has_opened_meanwhile_is_left_to_it():
    with paused(f"{RENAME}; echo other > out/a; {PAUSE}") as test, open("out/a", "a"):
        assert "is not restored" in resumed(test)
    assert (Path("out/a").read_text(), kept_files()) == ("other\n", {"a": PRECIOUS.encode()})


def test_stopped_test_says_where_the_old_version_is():
    with paused(f"echo other > out/a; {PAUSE}") as test:
        Path("out/a").write_text("foreign\n")
        test.send_signal(signal.SIGINT)
        assert "its old version is" in test.communicate()[1]
    assert (Path("out/a").read_text(), kept_files()) == ("foreign\n", {"a": PRECIOUS.encode()})


def test_old_database_is_kept_if_a_reader_copies_the_runs_log_into_it():
    database("wal")
    before = Path("out/db").read_bytes()
    with paused(f"{shlex.join(python(EXPORT + 'os._exit(0)'))}; {PAUSE}") as test:
        with closing(sqlite3.connect("out/db")) as db:
            assert db.execute("select * from t").fetchall() == []
        assert "out/db is not restored" in resumed(test)
    assert kept_files()["db"] == before


def test_database_is_left_whole_if_another_process_writes_to_its_log():
    database("wal")
    checkpoint = "db.execute('pragma wal_checkpoint'); db.execute('insert into t values (3)')"
    program = shlex.join(python(f"{EXPORT}{checkpoint}; db.commit(); os._exit(0)"))
    insert = "import os, sqlite3; db = sqlite3.connect('out/db', autocommit=True)\n"
    insert += "db.execute('insert into t values (4)'); os._exit(0)"
    before = Path("out/db").read_bytes()
    with paused(f"{program}; {PAUSE}") as test:
        subprocess.run([sys.executable, "-c", insert], check=True)
        assert "out/db is not restored" in resumed(test)
    with closing(sqlite3.connect("out/db")) as db:
        assert db.execute("select * from t").fetchall() == [(3,), (4,)]
    assert kept_files()["db"] == before
