"""Real programs are recorded, each with and without its sync; others are undecided."""

import os
import re
import shlex
import shutil
from pathlib import Path

import pytest
from support import engine_command, run
from testing.crash.crash_runs import LIBC_CALLS, OLD_OR_NEW, RENAME, causes, crash, python, reason

from engine.testing.crash import system_calls

pytestmark = pytest.mark.processes

SAID_SAVED = 'if grep -q saved; then test "$(cat data/f)" = new; else cat data/f || true; fi'
SAVES = {
    "O_SYNC": "os.write(os.open('data/f', os.O_WRONLY | os.O_SYNC * SYNCS), b'new')",
    "RWF_DSYNC": "pwritev2(fd, [b'n', b'ew'], 0, RWF_DSYNC * SYNCS)",
    "append": """
os.truncate('data/f', 0)
os.pwrite(os.open('data/f', os.O_RDWR | os.O_APPEND), b'new', 9); sync(fd)""",
    "sendfile": "os.sendfile(fd, source, 0, 3); sync(fd)",
    "copy_file_range": "os.lseek(fd, 2, 0); copy_file_range(source, fd, 3, 0, 0); sync(fd)",
    "splice": """
r, w = os.pipe()
(thread := threading.Thread(target=os.splice, args=(r, fd, 3))).start()
os.mkdir('data/meanwhile'); os.write(w, b'new'); thread.join(); sync(fd)""",
    "mapping": "m = mmap.mmap(fd, 0); os.close(fd); m[:3] = b'new'; SYNCS and m.flush(); m.close()",
    "thread": """
(t := threading.Thread(target=os.write, args=(fd, b'new'))).start(); t.join(); sync(fd)""",
    "child": "os.fork() or os._exit(os.write(os.dup(fd), b'new')); os.wait(); sync(fd)",
    "O_TMPFILE": """
new = os.open('data', os.O_TMPFILE | os.O_WRONLY); os.write(new, b'new'); sync(new)
os.link(f'/proc/self/fd/{new}', 't', dst_dir_fd=folder); os.rename('data/t', 'data/f')""",
    "hard link": "os.link('data/f', 'data/g'); os.write(fd, b'new'); sync(os.open('data/g', 0))",
    "symbolic link": """
os.remove('data/f'); os.symlink('g', 'data/f')
os.write(new := os.open('data/f', os.O_WRONLY | os.O_CREAT), b'new'); sync(new)""",
    "rename into": "sync(source); os.rename('outside/source', 'data/f')",
    "link into": "sync(source); os.remove('data/f'); os.link('outside/source', 'data/f')",
    "folder into": """
sync(source); os.rename('outside', 'data/d'); os.rename('data/d/source', 'data/f')""",
    "out and back": """
os.rename('data/f', 'f'); os.write(fd, b'new'); sync(fd); os.rename('f', 'data/f')""",
    "exchange": """
sync(source); os.rename('outside/source', 'data/t')
assert ctypes.CDLL(None).renameat2(folder, b't', folder, b'f', 2) == 0""",
}
AROUND = f"""{LIBC_CALLS}
import ctypes, mmap, os, sys, threading
SYNCS = sys.argv[1] == "True"
sync = os.fsync if SYNCS else id
fd, folder = os.open("data/f", os.O_RDWR), os.open("data", 0)
os.mkdir("outside")
os.write(source := os.open("outside/source", os.O_RDWR | os.O_CREAT), b"new")
{{}}
os.fsync(folder)
print("saved")
"""


@pytest.mark.parametrize("syncs", [False, True])
@pytest.mark.parametrize("way", SAVES)
def test_save_is_lost_only_without_its_sync(way, syncs):
    found = causes(crash([*python(AROUND.format(SAVES[way])), syncs], SAID_SAVED))
    assert [cause.endswith("before-sync") for cause in found] == [True] * (not syncs)


@pytest.mark.parametrize("offset", [0, 8192])
@pytest.mark.parametrize(
    "sync", ["mmap.mmap(fd, 0).flush({}, 1)", "pwritev2(fd, [b'x'], {} + 9, RWF_DSYNC)"]
)
def test_sync_of_a_range_keeps_only_its_pages(sync, offset):
    os.truncate("data/f", 9000)
    program = python(AROUND.format(f"os.write(fd, b'new'); {sync.format(offset)}"))
    report = crash([*program, True], "! grep saved || grep new data/f")
    assert causes(report) == ["reported-before-sync"] * bool(offset)


def compiled(source, *flags):
    Path("main.c").write_text(source)
    ran = run(["cc", "main.c", "-o", "main", *flags])
    assert ran.code == 0, ran.err
    return ["./main"]


STDIO = """
#include <stdio.h>
#include <unistd.h>
int main(int count, char **words) {
    FILE *file = fopen("data/t", "w");
    fputs("new", file);
    if (count > 1) fflush(file);
    return fsync(fileno(file)) || fclose(file) || rename("data/t", "data/f");
}
"""


def test_static_binary_with_stdio_needs_its_flush():
    program = compiled(STDIO, "-static")
    [finding] = crash(program, OLD_OR_NEW)["findings"]
    assert (finding["cause"], finding["source"]["program"]) == ("renamed-before-sync", "main")
    assert causes(crash([*program, "flush"], OLD_OR_NEW)) == []


def test_last_state_of_a_shell_script_is_what_it_really_leaves():
    script = """cd data; seq 3000 | tee a | sort -r -o b; sed -i s/1/x/ a; mkdir -p d/e; cp -a b d/e
    gzip -n b; awk 'BEGIN { print 1 > "c" }'; ln c h; ln -s ../a d/s; chmod 751 c; echo 2 >> h
    mkdir t; tar -c d | tar -x -C t; mv t d
    fallocate -l 9000 z; fallocate -p -o 10 -l 5000 a; truncate -s 20 z
    echo x > "$(printf 'n\\377\\nm')"; echo y | dd of=z bs=1 seek=30 conv=notrunc; rm f; chmod 555 d
    mv nothing c || rmdir d || echo done > /dev/stderr"""
    shutil.copytree("data", "real/data")
    assert run(["sh", "-ec", script], cwd="real").code == 0
    same = "diff -r --no-dereference data real/data && test data/c -ef data/h -a -x data/h"
    check = f'! grep -q done "$ENGINE_CRASH_STDERR" || {{ {same} && touch compared; }}'
    assert causes(crash(script, check, "--only", "kill", undo=False)) == []
    assert Path("compared").exists()


BUSY = """
import os, signal, threading
fd = os.open("data/f", os.O_WRONLY | os.O_APPEND)
r, w = os.pipe()

def work(name):
    for turn in range(100):
        os.write(fd, b"new\\n")
        os.write(own := os.open(name, os.O_WRONLY | os.O_CREAT), b"x" * 999)
        os.rename(name, "data/last")
        os.close(own)
        os.write(w, b".")

for child in range(8):
    if not (pid := os.fork()):
        for thread in range(4):
            threading.Thread(target=work, args=(f"data/{child}-{thread}",)).start()
        threading.Event().wait()
    for _ in range(20):
        os.read(r, 1)
    os.kill(pid, signal.SIGSTOP)
    assert os.WIFSTOPPED(os.waitpid(pid, os.WUNTRACED)[1])
    os.kill(pid, signal.SIGCONT)
    os.read(r, 1)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
"""


def test_threads_that_are_paused_and_killed_in_their_calls_are_recorded():
    report = crash(python(BUSY), "! grep -Evx 'old|new' data/f", "--only=kill", "--max-states=20")
    assert causes(report) == []
    assert report["operations"] >= 8 * 20 * 4


def test_line_of_python_is_that_of_the_thread_and_outside_libraries():
    Path("site").mkdir()
    Path("site/sitecustomize.py").write_text("IS_THE_USERS = True")
    code = (
        "import pathlib, sitecustomize, threading\nassert sitecustomize.IS_THE_USERS\n"
        "def save():\n    pathlib.Path('data/f').write_text('new')\n"
        "threading.Thread(target=save).start()"
    )
    [finding] = crash(
        f"PYTHONPATH=$PYTHONPATH:site {shlex.join(python(code, 'größe.py'))}", OLD_OR_NEW
    )["findings"]
    source = finding["source"]
    assert (Path(source["file"]).name, source["line"], source["function"]) == (
        "größe.py",
        4,
        "save",
    )


RING = """
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <linux/io_uring.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>
int main(int count, char **words) {
    int fd = open("data/f", O_WRONLY);
    if (words[1][0] == 'a') {
        aio_context_t context = 0;
        struct iocb one = {.aio_lio_opcode = IOCB_CMD_PWRITE, .aio_fildes = fd,
                           .aio_buf = (long)"new", .aio_nbytes = 3}, *all = &one;
        return syscall(SYS_io_setup, 1, &context) || syscall(SYS_io_submit, context, 1, &all) != 1;
    }
    struct io_uring_params p = {0};
    int ring = syscall(SYS_io_uring_setup, 1, &p);
    if (ring < 0) return 1;
    char *queue = mmap(0, p.sq_off.array + 4, PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQ_RING);
    struct io_uring_sqe *one = mmap(0, 64, PROT_WRITE, MAP_SHARED, ring, IORING_OFF_SQES);
    one->opcode = IORING_OP_WRITE, one->fd = fd, one->addr = (long)"new", one->len = 3;
    *(int *)(queue + p.sq_off.tail) = 1;
    return syscall(SYS_io_uring_enter, ring, 1, 1, IORING_ENTER_GETEVENTS, 0, 0) != 1;
}
"""


@pytest.mark.parametrize("interface", ["io_uring", "aio"])
def test_asynchronous_write_is_undecided(interface, data):
    if run(program := [*compiled(RING), interface]).code:
        pytest.skip(f"this kernel has no {interface}")
    (data / "f").write_text("old\n")
    assert "(f has other contents): the program uses io_uring" in reason(crash(program, OLD_OR_NEW))


@pytest.mark.parametrize("verb", ["write", "open", "rename", "mkdir", "remove", "chmod"])
def test_call_that_the_recorder_misses_is_undecided(verb):
    blind = (
        "from engine.testing.crash.recorder import Recorder; from engine_cmd.main import main\n"
        f"Recorder.verbs -= {{{verb!r}}}; main()"
    )
    program = f"{RENAME}; mkdir data/d data/e; rmdir data/d; chmod 700 data/f"
    assert "differs from the recording" in reason(crash(program, OLD_OR_NEW, code=blind))


def test_program_that_has_a_tracer_is_undecided():
    inner = engine_command("crash", "--dir", "inner", "--", "touch", "inner/x")
    Path("inner").mkdir()
    report = crash(inner)
    assert "exited with code 5" in reason(report)
    assert "undecided: the program cannot be traced (Operation not permitted)" in report["output"]


@pytest.mark.parametrize(("column", "machine"), [*enumerate(system_calls.ARCHITECTURES, 1)])
def test_numbers_of_calls_are_those_of_the_headers(column, machine):
    if not shutil.which(compiler := f"{machine}-linux-gnu-gcc"):
        pytest.skip(f"{compiler} is not installed")
    macros = run([compiler, "-E", "-dM", "-include", "sys/syscall.h", "-xc", os.devnull]).out
    values = {"__NR_fchmodat2": "452", **dict(re.findall(r"#define (__NR\w+) (\w+)", macros))}
    for row in map(str.split, system_calls.TABLE.strip().splitlines()):
        value = values.get(f"__NR_{row[0]}", "-")
        assert row[column] == values.get(value, value), row
