"""`engine kv lock` with real replicas, commands, signals and terminals."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from harness import Program, Start, start
from kv.locks.pseudo_terminal import Terminal, terminal
from kv.running_cluster import Cluster, three
from support import WATCHDOG, eventually, is_running, status_after

from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.locks.locked_command import signal_due
from engine.kv.locks.signals import FORWARDED_SIGNALS

__all__ = ["start", "three"]
pytestmark = pytest.mark.processes
LONG = ("--ttl", "100000")
"""A lease that outlives every test: a lock that is released was released by its holder."""
CLEANS = r"""
import os, signal, sys

def say(line):  # with one write, so that no signal comes before the end of the line
    os.write(1, f"{line}\n".encode())

def clean(number, frame):
    say("cleans")
    with open("go") as file:
        say(file.read())
    sys.exit(7)

os.chdir(sys.argv[1])
signal.signal(signal.SIGTERM, clean)
say("runs")
while True:
    signal.pause()
"""
"""A command that cleans up until something is written to the pipe `go` in its folder."""
TWO = "sleep 1000; exit 0"
"""Two processes: a shell that waits for its child."""
MAIN = "from engine_cmd.main import main; main()"
OURS = re.compile("engine_cmd|^engine: keeper")
ESCAPING = "trap '' TERM HUP; sleep 1000 & (timeout 1000 sleep 1000 &); (setsid sleep 1000 &); wait"
"""Five processes, among them orphans in another process group and in another session."""
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux adopts orphans")


@pytest.fixture(autouse=True)
def store(three: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setenv("ENGINE_CLUSTER", three.dir)
    with Store(three.dir, timeout=WATCHDOG) as made:
        yield made


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return the folder of `CLEANS` and `RUN`."""
    os.mkfifo(tmp_path / "go")
    return tmp_path


def holders(store: Store, name: str) -> int:
    """Return the number of clients that hold a lock or wait for it."""
    return store.count(f"{name}/", f"{name}0")


def running(lock: Program, count: int = 2) -> list[psutil.Process]:
    """Return the processes of the command, once there are `count`."""

    def found() -> list[psutil.Process]:
        assert lock.running, lock.stderr()
        try:
            own = [one for one in lock.family() if not OURS.search(" ".join(one.cmdline()))]
        except psutil.NoSuchProcess:  # it has ended since it was listed
            return []
        return own if len(own) == count else []

    return eventually(found, description=f"{count} processes of the command")


def all_exited(processes: list[psutil.Process]) -> bool:
    """Return whether all processes have ended."""
    return not any(map(is_running, processes))


# --- signals -------------------------------------------------------------------------------------


def test_signal_reaches_process_group(start: Start, store: Store) -> None:
    locks = {
        number: start("kv", "lock", f"sig/{number}", *LONG, "--", "sh", "-c", TWO)
        for number in FORWARDED_SIGNALS
    }
    for number, lock in locks.items():
        processes = running(lock)
        lock.process.send_signal(number)
        assert lock.wait() == status_after(number), lock.stderr()
        assert all_exited(processes)
        assert lock.stderr() == ""
    assert holders(store, "sig") == 0


def test_lock_is_held_during_command_cleanup(start: Start, store: Store, folder: Path) -> None:
    lock = start("kv", "lock", "clean", *LONG, "--", sys.executable, "-c", CLEANS, folder)
    eventually(lambda: lock.stdout() == "runs\n", description="the command")
    lock.process.terminate()
    eventually(lambda: lock.stdout() == "runs\ncleans\n", description="the signal")
    assert holders(store, "clean") == 1
    (folder / "go").write_text("cleaned")
    assert lock.wait() == 7
    assert lock.stdout() == "runs\ncleans\ncleaned\n"
    assert holders(store, "clean") == 0


def test_signal_is_forwarded_during_renewal(three: Cluster, start: Start, store: Store) -> None:
    lock = start("kv", "lock", "busy", *LONG, "--", "sh", "-c", TWO)
    processes = running(lock)
    with three.stopped():
        lock.process.send_signal(signal.SIGCONT)  # starts a renewal, which no replica answers
        lock.process.terminate()
        eventually(lambda: all_exited(processes), description="the command to end")
        assert lock.running, "it still has to release the lock"
    assert lock.wait() == 143, lock.stderr()
    assert holders(store, "busy") == 0


def test_signal_after_start_is_forwarded(start: Start, store: Store) -> None:
    """The signal ends the wait, or the command."""
    for _ in range(3):
        lock = start("kv", "lock", "early", *LONG, "--json", "--", "sleep", "1000")
        eventually(lock.stdout, description="the lock")
        family = lock.family()
        lock.process.terminate()
        assert lock.wait() == 143, lock.stderr()
        assert all_exited(family)
        assert holders(store, "early") == 0


def test_signal_ends_wait_for_lock(start: Start, store: Store) -> None:
    """Both a holder that waits for the end of stdin and processes that wait for the lock exit."""
    code = "import os, sys; os.dup2(os.pipe()[0], 0)\n"
    code += "from engine_cmd.main import main; main()"
    holder = start("kv", "lock", "wait", *LONG, code=code)  # its stdin stays open
    eventually(holder.stdout, description="the lock")
    locks = {
        number: start("kv", "lock", "wait", *LONG, "--", "true")
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
    }
    eventually(lambda: holders(store, "wait") == 4, description="them to wait")
    for left, (number, lock) in zip((3, 2, 1), locks.items(), strict=True):
        lock.process.send_signal(number)
        assert lock.wait() == status_after(number), lock.stderr()
        assert holders(store, "wait") == left
    holder.process.terminate()
    assert holder.wait() == 143, holder.stderr()
    assert holders(store, "wait") == 0
    assert "".join(lock.stderr() for lock in (holder, *locks.values())) == ""


# --- the descendants of the command --------------------------------------------------------------


def sleepers(lock: Program) -> list[psutil.Process]:
    """Return the processes of `ESCAPING`, once all have started."""

    def found() -> list[psutil.Process]:
        processes = running(lock, 5)
        with suppress(psutil.NoSuchProcess):
            if [one.name() for one in processes].count("sleep") == 3:
                return processes
        return []

    return eventually(found, description="the descendants")


@needs_linux
def test_lock_is_held_until_the_background_processes_have_ended(
    start: Start, store: Store, folder: Path
) -> None:
    script = 'timeout 1000 "$@" & read line <"$0"'
    os.mkfifo(end := folder / "end")
    words = "sh", "-c", script, end, sys.executable, "-c", CLEANS, folder
    patient = "from engine.kv.locks import locked_command as c; c.KILL_AFTER_SECONDS = 1e6\n"
    lock = start("kv", "lock", "left", *LONG, "--", *words, code=patient + MAIN)
    eventually(lambda: lock.stdout() == "runs\n", description="the command")
    processes = running(lock, 3)
    end.write_text("\n")
    eventually(lambda: "cleans" in lock.stdout(), description="SIGTERM")
    assert holders(store, "left") == 1
    (folder / "go").write_text("cleaned")
    assert lock.wait() == 0
    assert (all_exited(processes), holders(store, "left")) == (True, 0)
    assert "'sh' has left processes running" in lock.stderr()


@needs_linux
def test_only_a_daemon_outlives_the_command(start: Start) -> None:
    hasty = "from engine.kv.locks import locked_command as c; c.KILL_AFTER_SECONDS = 0\n"
    lock = start("kv", "lock", "daemon", *LONG, "--", "sh", "-c", ESCAPING, code=hasty + MAIN)
    shell, *others = sorted(sleepers(lock), key=lambda one: one.name() != "sh")
    (daemon,) = [one for one in others if os.getsid(one.pid) == one.pid]
    shell.kill()
    try:
        assert lock.wait() == 128 + signal.SIGKILL
        assert list(filter(is_running, others)) == [daemon]
    finally:
        daemon.kill()
    eventually(lambda: all_exited([daemon]), description="it to end")


@needs_linux
@pytest.mark.parametrize("kill", [os.kill, os.killpg], ids=["process", "job"])
def test_descendants_die_with_killed_holder(start: Start, store: Store, kill: Any) -> None:
    name = f"killed/{kill.__name__}"
    leader = "import os; os.getpgrp() == os.getpid() or os.setpgid(0, 0)\n"
    lock = start("kv", "lock", name, *LONG, "--", "sh", "-c", ESCAPING, code=leader + MAIN)
    sleepers(lock)
    family = lock.family()
    kill(lock.pid, signal.SIGKILL)
    eventually(lambda: all_exited(family), description="the command and its keeper to end")
    assert holders(store, name) == 1


@needs_linux
def test_lost_lock_kills_descendants_outside_of_the_group(start: Start, store: Store) -> None:
    lock = start("kv", "lock", "escape", *LONG, "--", "sh", "-c", ESCAPING)
    processes = sleepers(lock)
    (key,) = store.prefix("escape/")
    store.run(operations.lease_revoke(key.lease))
    lock.process.send_signal(signal.SIGCONT)  # starts a renewal
    assert lock.wait() == 1
    assert all_exited(processes)


def test_killed_keeper_ends_the_command(start: Start, store: Store) -> None:
    lock = start("kv", "lock", "keeper", *LONG, "--", "sh", "-c", TWO)
    processes = running(lock)
    psutil.Process(lock.pid).children()[0].kill()
    assert lock.wait() == 128 + signal.SIGKILL
    assert (all_exited(processes), holders(store, "keeper")) == (True, 0)


def test_process_group_of_a_watch_dies_with_it(start: Start, store: Store) -> None:
    after = store.put("watched", "") - 1
    watch = start("kv", "watch", "watched", "--after", after, "--", "sh", "-c", TWO)
    processes = running(watch, 3)  # with the shell that guards them
    watch.process.kill()
    eventually(lambda: all_exited(processes), description="the command to end")


# --- the lease -----------------------------------------------------------------------------------


def test_lost_lock_kills_process_group(start: Start, store: Store) -> None:
    lock = start("kv", "lock", "lost", *LONG, "--", "sh", "-c", f"trap '' TERM; {TWO}")
    processes = running(lock)
    (key,) = store.prefix("lost/")
    store.run(operations.lease_revoke(key.lease))
    lock.process.send_signal(signal.SIGCONT)  # starts a renewal
    assert lock.wait() == 1
    assert lock.stderr() == "engine: The lease of the lock lost has ended.\n"
    assert all_exited(processes)


CLOCK_JUMP = """
import os, time
real = time.monotonic
time.monotonic = lambda: real() + 1e6 * os.path.exists({path!r})
from engine_cmd.main import main
main()
"""


def test_command_is_killed_if_store_is_unreachable(
    three: Cluster, start: Start, tmp_path: Path
) -> None:
    code = CLOCK_JUMP.format(path=str(tmp_path / "late"))
    lock = start("kv", "lock", "cut", *LONG, "--", "sh", "-c", f"trap '' TERM; {TWO}", code=code)
    processes = running(lock)
    with three.stopped():
        (tmp_path / "late").touch()
        lock.process.send_signal(signal.SIGCONT)  # makes it check the lease
        assert lock.wait() == 1
        assert all_exited(processes)
    assert re.fullmatch("engine: The lock cut could not be kept: .*\n", lock.stderr())


def test_command_is_killed_before_lease_ends() -> None:
    ttl = 12.0
    assert [signal_due(left, ttl) for left in (12.0, 8.0, 4.1)] == [0, 0, 0]
    assert [signal_due(left, ttl) for left in (4.0, 2.1)] == [signal.SIGTERM] * 2
    assert [signal_due(left, ttl) for left in (2.0, 0.0, -100.0)] == [signal.SIGKILL] * 3


RUN = """
import os, signal, sys
from time import monotonic, sleep
import psutil
from engine.errors import ConnectionFailed
from engine.kv.locks.locked_command import LockHolder

folder, *command = sys.argv[1:]

class Lock:
    name, ttl = "slow", 3000.0
    @property
    def token(self):  # read just before the command runs
        if "early" in os.listdir(folder):
            os.kill(os.getpid(), signal.SIGTERM)
        if "forked" in os.listdir(folder):
            psutil.Process().children(recursive=True)[-1].terminate()
        return 5
    @property
    def until(self):
        files = os.listdir(folder)
        return monotonic() + self.ttl * (0.1 if "later" in files else 0.3 if "late" in files else 1)
    def renew(self, seconds):
        sleep(0.01)
        raise ConnectionFailed("No answer.")
    def abandon(self):
        print("abandoned", flush=True)
    def release(self):
        print("released", flush=True)

with LockHolder(command) as holder:
    try:
        print(holder.run_locked(Lock()))
    except Exception as error:
        print(error, flush=True)
"""
"""Runs a command under a lock that cannot be renewed.

A file `late` makes it time for SIGTERM, and a file `later` for SIGKILL. With a file `early` this
process gets a signal just before the command runs; with `forked` the child process gets it.
"""
ENDED = "abandoned\nThe lock slow could not be kept: .*\n"


@pytest.mark.parametrize("file", ["early", "forked"])
def test_signal_before_start_ends_command(start: Start, folder: Path, file: str) -> None:
    (folder / file).touch()
    run = start(folder, "sleep", "1000", code=RUN)
    assert run.wait() == 0
    assert run.stdout() == "released\n143\n"


def make_late(run: Program, path: Path) -> None:
    """Create a file that lets the lease run out, once the command runs."""
    eventually(lambda: "runs" in run.stdout(), description="the command")
    path.touch()
    run.process.send_signal(signal.SIGCONT)  # makes it check the lease


def test_command_gets_sigterm_before_sigkill(start: Start, folder: Path) -> None:
    run = start(folder, sys.executable, "-c", CLEANS, folder, code=RUN)
    make_late(run, folder / "late")
    eventually(lambda: "cleans" in run.stdout(), description="SIGTERM")
    processes = running(run, 1)
    make_late(run, folder / "later")
    assert run.wait() == 0
    assert all_exited(processes)
    assert re.fullmatch(f"runs\ncleans\n{ENDED}", run.stdout())


def test_child_processes_get_sigterm_before_sigkill(start: Start, folder: Path) -> None:
    """SIGTERM ends the shell at once, and its child when it has cleaned up."""
    both = ("sh", "-c", '"$@" & wait', "sh", sys.executable, "-c", CLEANS, folder)
    run = start(folder, *both, code=RUN)
    make_late(run, folder / "late")
    eventually(lambda: "cleans" in run.stdout(), description="SIGTERM")
    assert run.running
    (folder / "go").write_text("cleaned")
    assert run.wait() == 0
    assert re.fullmatch(f"runs\ncleans\ncleaned\n{ENDED}", run.stdout())


# --- terminals -----------------------------------------------------------------------------------

LOCK = f"{sys.executable} -m engine_cmd.main kv lock"
READS = "sh -c 'echo began; read x; echo got $x; exec sleep 1000'"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Terminal]:
    """Return a terminal with an interactive shell."""
    with terminal(tmp_path) as made:
        made.await_text("^ready> ")
        yield made


@pytest.mark.parametrize(("key", "code"), [("\x03", 130), ("\x1c", 131)], ids=["C", "backslash"])
def test_terminal_input_reaches_command(shell: Terminal, store: Store, key: str, code: int) -> None:
    shell.type(f"{LOCK} keys {' '.join(LONG)} -- {READS}\n")
    shell.await_text("^began$")
    shell.type("hello\n")
    shell.await_text("^got hello$")
    shell.type(key)
    shell.await_text("^(.*)ready> ")
    shell.type("echo code $?\n")
    shell.await_text(f"^code {code}$")
    assert holders(store, "keys") == 0


def suspend_and_resume(shell: Terminal) -> None:
    """Stop the job with Ctrl-Z, and type `fg`.

    The shell prints the job's name before it continues the job, and a Ctrl-Z in between is lost.
    """
    shell.type("\x1a")
    shell.await_text("ready> ")
    shell.type("jobs\n")
    shell.await_text("Stopped(.|\n)*ready> ")
    shell.type("fg\n")
    shell.await_text("^.*kv lock .*$")


def test_shell_gets_terminal_when_command_stops(shell: Terminal) -> None:
    """The command continues in the foreground after `fg`."""
    script = "echo began; while read x; do echo got $x; done"
    shell.type(f"{LOCK} stop {' '.join(LONG)} -- sh -c '{script}'\n")
    shell.await_text("^began$")
    for number in range(3):
        suspend_and_resume(shell)
        shell.type(f"{number}\n")
        shell.await_text(f"^got {number}$")


def test_shell_gets_terminal_during_renewal(three: Cluster, shell: Terminal) -> None:
    """Ctrl-Z also works after `fg`, while the command still waits for the lease to be renewed."""
    script = "echo began $PPID; read x; echo got $x; exec sleep 1000"
    shell.type(f"{LOCK} again {' '.join(LONG)} -- sh -c '{script}'\n")
    holder = psutil.Process(int(shell.await_text(r"^began (\d+)\n")[1]))
    with three.stopped():
        for _ in range(3):
            suspend_and_resume(shell)
            eventually(lambda: holder.status() == psutil.STATUS_SLEEPING, description="`fg`")
    shell.type("hello\n")
    shell.await_text("^got hello$")


def test_stopped_command_does_not_resume_without_lock(
    shell: Terminal, store: Store, tmp_path: Path
) -> None:
    script = "trap 'touch went-on' CONT; echo began; while :; do read x; done"
    shell.type(f'{LOCK} over {" ".join(LONG)} -- sh -c "{script}"\n')
    shell.await_text("^began$")
    shell.type("\x1a")
    shell.await_text("ready> ")
    (key,) = store.prefix("over/")
    store.run(operations.lease_revoke(key.lease))
    shell.type("fg\n")
    shell.await_text("^engine: The lease of the lock over has ended.$")
    shell.await_text("^ready> ")
    assert not (tmp_path / "went-on").exists()


def test_background_command_stops_for_terminal_input(shell: Terminal) -> None:
    """The command stops like any job, and can read after `fg`."""
    shell.type(f"{LOCK} back {' '.join(LONG)} -- {READS} &\n")
    shell.press_enter_until("Stopped")
    shell.type("fg\n")
    shell.await_text("^.*kv lock back.*$")
    shell.type("hello\n")
    shell.await_text("^got hello$")


def test_pager_keeps_terminal(shell: Terminal) -> None:
    """The command gets the terminal only when it reads from it."""
    pager = "sh -c 'read x </dev/tty; echo pager $x; cat'"
    shell.type(
        f"{LOCK} page {' '.join(LONG)} -- sh -c 'echo began >&2; exec sleep 1000' | {pager}\n"
    )
    shell.await_text("^began$")
    shell.type("hello\n")
    shell.await_text("^pager hello$")
    shell.type("\x03")
    shell.await_text("ready> ")
    shell.type(f"{LOCK} page {' '.join(LONG)} -- {READS} | cat\n")
    shell.await_text("^began$")
    shell.type("hello\n")
    shell.await_text("^got hello$")


def test_orphaned_command_is_hung_up_when_stopped(tmp_path: Path) -> None:
    """Ctrl-Z has no effect, as in a container."""
    words = [*LOCK.split(), "first", *LONG, "--", "sh", "-c", "echo began; read x; echo got $x"]
    with terminal(tmp_path, *words) as alone:
        alone.await_text("^began$")
        alone.type("\x1a")
        alone.await_text(re.escape("^Z"))
        alone.type("hello\n")
        alone.await_text("^got hello$")
