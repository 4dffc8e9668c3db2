"""`engine crash --failures`: failed calls, short writes and signals."""

import errno
import os
import resource
import shlex
import shutil
import signal
import tempfile
from pathlib import Path

import pytest
from support import engine, engine_command, run
from testing.crash.crash_runs import (
    LIBC_CALLS,
    OLD_OR_NEW,
    SAFE_RENAME,
    WITHOUT_NAMESPACES,
    causes,
    crash,
    python,
    python_check,
    reason,
)

pytestmark = pytest.mark.processes

NEW_AFTER_SUCCESS = f'{OLD_OR_NEW} && (test "$ENGINE_CRASH_EXIT_CODE" != 0 || grep new data/f)'
COMMIT = "os.fsync(fd); os.rename('data/t', 'data/f')"
OPEN = "import os\nfd = os.open('data/t', os.O_WRONLY | os.O_CREAT | os.O_TRUNC)\n"
RAW_WRITE = r"""
#include <fcntl.h>
#include <stdio.h>
int main(void) {
    long fd = open("data/f", O_WRONLY);
#ifdef __x86_64__
    long result = 1, count = 4;
    asm volatile("syscall" : "+a"(result), "+d"(count) : "D"(fd), "S"("new\n") : "rcx", "r11");
#else
    register long result asm("x0") = fd, data asm("x1") = (long)"new\n";
    register long count asm("x2") = 4, number asm("x8") = 64;
    asm volatile("svc 0" : "+r"(result), "+r"(count) : "r"(data), "r"(number));
#endif
    printf("%ld %ld\n", result, count);
}"""
RENAME_IN_FINALLY = """import os
def save():
    file = open("data/t", "w")
    try:
        for letter in "new\\n":
            print(letter, end="", file=file, flush=True)
    finally:
        os.fsync(file.fileno())
        os.rename("data/t", "data/f")
"""


def quick(code):
    executable, name = python(code)
    return [executable, "-S", name]


def failures(program, check, kinds, *flags, **options):
    return crash(program, check, "--only", "kill", "--failures", kinds, *flags, **options)


@pytest.mark.parametrize("code", [None, WITHOUT_NAMESPACES], ids=["mounted", "in-place"])
def test_atomic_writer_passes_all_failures(code):
    report = crash(SAFE_RENAME, NEW_AFTER_SUCCESS, "--failures", code=code)
    assert (causes(report), report["notes"], report["evidence"]) == ([], [], None)
    assert report["summary"].endswith("after 20 runs with a failure at 5 of 5 places")


def test_program_runs_once_without_the_flag_and_the_verdict_names_it():
    report = crash(f"echo run >> runs; {SAFE_RENAME}", OLD_OR_NEW, undo=False)
    assert (report["verdict"], Path("runs").read_text()) == ("ok", "run\n")
    assert "--failures" in report["summary"]


def test_finding_names_call_error_line_exit_code_reason_and_cure():
    program = python(f"{RENAME_IN_FINALLY}save()")
    flags = "--dir", "data", "--check", f"{OLD_OR_NEW} || ! echo f is cut", "--evidence", "kept"
    ran = engine("crash", *flags, "--only", "kill", "--failures", "sigint", "--", *program)
    assert ran.out.splitlines()[:10] == [
        "a signal during the work on t leaves the folder inconsistent",
        "  at      program.py:6, in save",
        "          operation 2: write t (1 byte at 0)",
        "  failure operation 2 is followed by SIGINT",
        "  exit    code 130",
        "  printed KeyboardInterrupt",
        "  result  the check exited with code 1",
        "          f is cut",
        "  cure    keep the old data until the new is complete, also while the program exits early",
        "  state   kept/crash-9",
    ]
    assert (ran.code, Path("kept/crash-9/f").read_text()) == (1, "n")


@pytest.mark.parametrize(
    ("program", "kinds", "cause"),
    [
        ("set +e; echo new > data/t; mv data/t data/f", "enospc", "error-ignored"),
        ("echo new > data/t; mv data/t data/f || true", "enospc", "error-ignored"),
        (
            "echo new > data/t; sync data/t || sync data/t; mv data/t data/f",
            "eio",
            "failed-sync-ignored",
        ),
        ("trap 'mv data/t data/f' EXIT; echo new > data/t", "eio", "damaged-by-error"),
        (
            "trap 'mv data/t data/f; exit 1' TERM; (echo new > data/t); mv data/t data/f",
            "sigterm",
            "damaged-by-signal",
        ),
    ],
)
def test_fault_of_a_script_has_its_cause(program, kinds, cause):
    assert causes(failures(program, NEW_AFTER_SUCCESS, kinds)) == [cause]


def test_data_that_is_written_again_after_a_failed_sync_is_kept():
    again = "printf 'new\\n' 1<> data/t; sync data/t"
    program = f"echo new > data/t; sync data/t || ({again}); mv data/t data/f"
    assert causes(failures(program, NEW_AFTER_SUCCESS, "eio")) == []


def test_failed_sync_keeps_the_data_of_an_earlier_sync():
    program = "for i in 1 2; do echo $i >> data/f; sync data/f; echo $i; done"
    check = 'grep -a old data/f && for i in $(cat); do grep -ax "$i" data/f || exit 1; done'
    assert causes(failures(program, check, "eio")) == []


def test_disk_stays_full_but_eio_happens_once():
    program = "echo new > data/t || echo new > data/t || echo twice >> seen; touch data/t"
    assert causes(failures(program, "ls data", "eio", undo=False)) == []
    assert not Path("seen").exists()
    assert causes(failures(program, "ls data", "enospc", undo=False)) == []
    assert "twice" in Path("seen").read_text()


@pytest.mark.parametrize(
    "write",
    [
        "os.write(fd, data[done:])",
        "os.pwrite(fd, data[done:], done)",
        "os.writev(fd, [data[done:]])",
        "os.pwritev(fd, [data[done : done + 1], data[done + 1 :], b''], done)",
        "os.sendfile(fd, source, done, 1 << 30)",
        "copy_file_range(source, fd, 1 << 30)",
    ],
)
def test_short_write_is_short_and_needs_a_loop(write):
    Path("input").write_text("new\n")
    start = f"{LIBC_CALLS}{OPEN}data, done, source = b'new\\n', 0, os.open('input', os.O_RDONLY)\n"
    report = failures(quick(f"{start}{write}\n{COMMIT}"), OLD_OR_NEW, "short-write")
    assert causes(report) == ["short-write-ignored"]
    assert Path(report["findings"][0]["kept"], "f").read_text() == "ne"
    loop = quick(f"{start}while done < 4: done += {write}\n{COMMIT}")
    report = failures(loop, NEW_AFTER_SUCCESS, "short-write")
    assert (causes(report), report["runs"]) == ([], 2)


def test_program_gets_its_vectors_back_after_a_short_write():
    program = f"""{OPEN}import ctypes
data = ctypes.create_string_buffer(b"new\\n")
vector = (ctypes.c_size_t * 2)(ctypes.addressof(data), 4)
print(ctypes.CDLL(None).writev(fd, vector, 1), vector[1])"""
    assert causes(failures(quick(program), "cat >> seen; ls data", "short-write", undo=False)) == []
    assert {*Path("seen").read_text().splitlines()} == {"4 4", "2 4"}


def test_program_gets_its_registers_back():
    if not shutil.which("gcc"):
        pytest.skip("gcc is not installed")
    Path("write.c").write_text(RAW_WRITE)
    assert run(["gcc", "-o", "write", "write.c"]).code == 0
    assert (
        causes(failures(["./write"], "cat >> seen; cat data/f", "eio,short-write", undo=False))
        == []
    )
    assert {*Path("seen").read_text().splitlines()} == {"4 4", "2 4", f"{-errno.EIO} 4"}


def test_check_learns_the_exit_code():
    check = "echo $ENGINE_CRASH_EXIT_CODE >> seen; ls data"
    crash("echo new > data/t || exit 7", check, "--failures", undo=False)
    assert {*Path("seen").read_text().split()} == {"0", "7", "130", "137", "143"}


def test_check_that_rejects_every_success_is_undecided():
    check = f'{OLD_OR_NEW} && test "$ENGINE_CRASH_EXIT_CODE" != 0'
    assert "without a failure, with exit code 0" in reason(failures(SAFE_RENAME, check, "eio"))


def test_sigint_arrives_although_engine_inherited_it_as_ignored():
    words = "crash", "--dir", "data", "--check", OLD_OR_NEW, "--only", "kill", "--failures=sigint"
    command = engine_command(*words, "--", *python(f"{RENAME_IN_FINALLY}save()"))
    ran = run(["sh", "-c", f"trap '' INT; exec {shlex.join(command)}"])
    assert f"exit    code {128 + signal.SIGINT}" in ran.out


def test_signal_reaches_a_child_in_another_process_group():
    child = shlex.join(python(f"{RENAME_IN_FINALLY}os.setsid(); save()"))
    report = failures(f"trap : INT; {child}; true", OLD_OR_NEW, "sigint")
    assert causes(report) == ["damaged-by-signal"]


def test_program_that_ignores_the_signal_passes():
    report = failures(f"trap '' INT TERM; {SAFE_RENAME}", NEW_AFTER_SUCCESS, "sigint,sigterm")
    assert (causes(report), report["runs"]) == ([], 10)


def test_program_that_hangs_is_killed_and_checked_once():
    hasty = (
        "from engine.testing.crash import failure_runs as runs; from engine_cmd.main import main\n"
        "runs.WAIT_SECONDS = 1; main()"
    )
    program = "for i in 1 2 3; do echo new >> data/f || { rm data/f; tail -f /dev/null; }; done"
    report = failures(program, OLD_OR_NEW, "eio", code=hasty)
    [finding] = report["findings"]
    assert (report["runs"], finding["exit_code"]) == (1, 137)
    assert "the program does not end within" in report["notes"][-1]


def test_failure_in_a_thread_with_a_random_name_is_found():
    program = """import os, tempfile, threading
def save():
    fd, path = tempfile.mkstemp(dir="data")
    os.write(fd, b"new\\n")
    os.rename(path, "data/f")
threading.Thread(target=save).start()"""
    [finding] = failures(python(program), OLD_OR_NEW, "short-write")["findings"]
    assert (finding["cause"], finding["source"]["line"]) == ("short-write-ignored", 4)


def test_run_that_takes_another_path_does_not_count():
    once = "if mkdir done; then echo new > data/g; fi"
    assert "no run met its failure" in reason(failures(once, "ls data", "eio", undo=False))
    os.rmdir("done")
    report = failures(f"{once}; echo new >> data/f", "ls data", "eio", undo=False)
    assert (report["verdict"], report["places_hit"], report["places"]) == ("ok", 1, 2)
    assert "another path: 1 place, such as write g" in report["notes"][-1]


def test_same_call_from_another_line_does_not_count():
    program = f"""{OPEN}if os.path.exists("done"):
    os.write(fd, b"again")
else:
    os.write(fd, b"first"), os.mkdir("done")"""
    assert "no run met its failure" in reason(
        failures(python(program), "ls data", "eio", undo=False)
    )


@pytest.mark.parametrize(
    ("program", "words"),
    [
        ("mkdir lock; echo new > data/g", "exited with code 1 when it ran again"),
        ("mkdir data/g", "makes no call for eio"),
    ],
)
def test_test_without_a_run_is_undecided(program, words):
    assert words in reason(failures(program, "ls data", "eio", undo=False))


def test_program_that_cannot_run_again_keeps_the_findings_of_crashes():
    report = failures("mkdir lock; echo new > data/f", OLD_OR_NEW, "eio", undo=False)
    assert causes(report) == ["overwritten-in-place"]
    assert "--failures has no result: the program exited" in report["notes"][-1]


def test_check_that_fails_only_once_is_undecided():
    check = f"{OLD_OR_NEW} && (test $ENGINE_CRASH_EXIT_CODE != 1 || ! mkdir once)"
    assert "not repeatable" in reason(failures(SAFE_RENAME, check, "eio", undo=False))


def test_runs_are_limited_and_reach_the_rare_place():
    loop = "for i in $(seq 50); do echo $i >> data/log; done"
    program = f"echo run >> runs; {loop}; echo new > data/t || true; mv data/t data/f; {loop}"
    report = failures(program, OLD_OR_NEW, "eio", "--max-runs", 2, "--max-states", 10, undo=False)
    assert (causes(report), report["runs"]) == (["error-ignored"], 2)
    assert Path("runs").read_text() == "run\n" * 4
    assert "2 of 101 possible runs" in report["notes"][-1]


def test_many_runs_need_few_descriptors():
    def limit():
        resource.setrlimit(resource.RLIMIT_NOFILE, (48, 48))

    program = "for i in $(seq 40); do echo $i >> data/f; done"
    assert failures(program, "cat data/f", "eio", preexec_fn=limit)["runs"] == 40


@pytest.mark.parametrize("consume", ["rm inbox", "mv inbox data/old", ": > inbox"])
def test_each_run_gets_the_input_that_the_first_consumed(consume):
    Path("inbox").write_text("new\n")
    report = failures(f"cat inbox > data/t; mv data/t data/f; {consume}", NEW_AFTER_SUCCESS, "eio")
    assert (causes(report), report["runs"], Path("inbox").read_text()) == ([], 1, "new\n")


def test_outside_file_that_only_a_failed_run_removes_is_put_back():
    Path("inbox").write_text("new\n")
    program = "cat inbox > data/t || { rm inbox; exit 1; }; mv data/t data/f"
    assert causes(failures(program, NEW_AFTER_SUCCESS, "enospc,eio")) == []
    assert Path("inbox").read_text() == "new\n"


PREPARE = """import os, shutil, tempfile
os.remove(tempfile.mkstemp()[1])
fd, path = tempfile.mkstemp()
def write():
    with open(fd, "w", closefd=False) as file:
        file.write("new\\n")
{}
os.rename(path, "data/f")
"""


@pytest.mark.parametrize(
    ("body", "kinds", "cause"),
    [
        ("try: write()\nexcept OSError: pass", "enospc", "error-ignored"),
        ("os.write(fd, b'new\\n')", "short-write", "short-write-ignored"),
        ("write()\ntry: os.fsync(fd)\nexcept OSError: os.fsync(fd)", "eio", "failed-sync-ignored"),
        (
            "try: os.write(fd, b'ne'), os.write(fd, b'w')\nexcept KeyboardInterrupt: pass",
            "sigint",
            "damaged-by-signal",
        ),
    ],
)
def test_failure_reaches_a_file_that_is_prepared_outside(body, kinds, cause):
    [finding] = failures(quick(PREPARE.format(body)), OLD_OR_NEW, kinds)["findings"]
    assert (finding["cause"], finding["path"]) == (cause, "f")
    assert "is prepared outside the folder, where a" in finding["crash"]["effect"]


def test_file_that_is_prepared_correctly_passes_and_only_it_gets_failures():
    program = quick(PREPARE.format("print(file=open('log', 'a')); write(); os.fsync(fd)"))
    report = crash(program, NEW_AFTER_SUCCESS, "--only", "kill", "--failures")
    assert (causes(report), report["places_hit"], report["places"]) == ([], 3, 3)


@pytest.mark.parametrize(
    ("place", "words"),
    [(".", "renamed from TMPDIR into the folder"), ("/dev/shm", "cannot be renamed into the")],
)
def test_result_that_depends_on_the_file_system_of_tmpdir_says_so(place, words):
    with tempfile.TemporaryDirectory(dir=os.path.abspath(place)) as temporary:
        program, variables = "t=$(mktemp); mv $t data/f", {**os.environ, "TMPDIR": temporary}
        report = crash(program, "cat data/f; true", "--only", "kill", env=variables)
    assert words in report["notes"][0]


def test_without_a_check_success_needs_the_undisturbed_result():
    assert causes(failures(SAFE_RENAME, None, "enospc,eio,sigterm")) == []
    report = failures("echo new > data/t || true; mv data/t data/g", None, "eio")
    assert causes(report) == ["error-ignored"]
    assert report["findings"][0]["result"] == "g has 0 bytes instead of 4"


def test_without_a_check_the_next_run_must_repair_a_failure():
    program = "test -e data/g || { trap 'mv data/t data/g' EXIT; echo new > data/t; }"
    assert causes(failures(program, None, "eio")) == ["damaged-by-error"]


def test_state_of_a_failure_can_be_replayed_and_drawn():
    program = "echo new > data/t || true; mv data/t data/f; echo saved"
    [finding] = failures(program, OLD_OR_NEW, "eio", "--html", "page.html")["findings"]
    [number] = finding["states"]
    box = f'title="fails: operation 2 fails once with EIO">{number}</b></td></tr>'
    assert box in Path("page.html").read_text()
    report = failures(program, OLD_OR_NEW, "eio", "--replay", number)
    assert (report["verdict"], report["kept"]) == ("failed", f"crash-{number}")
    assert Path(report["kept"], "f").read_text() == ""
    assert Path(f"{report['kept']}.stdout").read_text() == "saved\n"


def test_sqlite_survives_all_failures():
    start = "import os, sqlite3, sys\ndb = sqlite3.connect('data/db')\n"
    assert run(python(f"{start}db.execute('create table t (n)')")).code == 0
    program = f"{start}with db: db.execute('insert into t values (1), (2)')"
    check = f"""{start}assert db.execute('pragma integrity_check').fetchall() == [('ok',)]
[(count,)] = db.execute('select count(*) from t')
assert count == 2 or (count == 0 and os.environ['ENGINE_CRASH_EXIT_CODE'] != '0')"""
    report = failures(quick(program), python_check(check), "enospc,eio,short-write")
    assert (causes(report), report["places_hit"]) == ([], report["places"])


def test_fixture_interrupts_a_function(engine_crash):
    exec(RENAME_IN_FINALLY, names := {})
    script = f"set -e; {SAFE_RENAME}"
    assert engine_crash("data", script, NEW_AFTER_SUCCESS, failures=True, max_runs=8).runs == 8
    with pytest.raises(pytest.fail.Exception, match="printed KeyboardInterrupt"):
        engine_crash("data", names["save"], OLD_OR_NEW, only="kill", failures="sigint")


def test_failure_without_any_cleanup_joins_the_finding_of_the_kill():
    program = """import os
lock = os.open("data/lock", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
os.write(lock, b"%d" % os.getpid())
try:
    os.mkdir("data/new")
finally:
    os.remove("data/lock")"""
    report = failures(quick(program), "test ! -e data/lock", "enospc,short-write,sigterm")
    assert (causes(report), report["failed_runs"]) == (["left-behind"], 4)


def test_cure_of_an_error_in_a_pipeline_names_pipefail():
    program = "(echo new > data/t) | cat; mv data/t data/f"
    [finding] = failures(program, OLD_OR_NEW, "eio")["findings"]
    assert "pipefail" in finding["cure"]


def test_program_without_any_call_that_can_fail_is_told_so():
    program = quick("import mmap, os\nmmap.mmap(os.open('data/f', os.O_RDWR), 0)[:3] = b'new'")
    summary = reason(failures(program, OLD_OR_NEW, "eio"))
    assert summary.startswith("no crash state failed, but")
    assert summary.endswith("leave out --failures")


def test_failure_among_the_kinds_of_crashes_points_to_its_flag():
    ran = engine("crash", "--dir", "data", "--only", "eio", "--", "true")
    assert "--failures eio" in ran.err
