"""Supervised processes: each test is a program with its own worker processes.

The supervisor needs a process without threads to fork from, and this one (pytest) may have some.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from support import ci_or_full, eventually, is_running, run

from engine.errors import UsageError
from engine.runtime.workers.supervisor import Supervisor

ROOT = Path(__file__).resolve().parents[2]
LINUX = sys.platform == "linux"
FORK, SPAWN, FRESH, SPAWN_SEEDED = (
    'method="fork"',
    'method="spawn"',
    "hash_seed=0",
    'method="spawn", hash_seed=0',
)
METHODS = [FORK, SPAWN, FRESH, SPAWN_SEEDED] if LINUX else [SPAWN, SPAWN_SEEDED]
"""Arguments of the supervisor for each way to start workers."""
ZYGOTES = [FORK, FRESH]
Family = tuple[subprocess.Popen[str], list[psutil.Process]]

TARGETS = """
import os, signal, sys, time

def work(node, address, arguments):
    action, *rest = arguments
    if action == "exit":
        sys.exit(node)
    if action == "hash":
        seed = os.environ.get("PYTHONHASHSEED", "none")
        with open(rest[0] + str(node), "w") as file:
            file.write(repr((
                hash("word"), seed, dict(os.environ), sys.argv, os.getcwd(), sys.path,
                sys.stdin.read(), sys.modules["__main__"].__dict__.get("MARK"),
            )))
        return
    if action == "raise":
        raise ZeroDivisionError("on purpose")
    if action == "fail":
        from engine.errors import ConnectionFailed
        raise ConnectionFailed("no server")
    if action == "write_state":
        from engine.runtime.workers.supervisor import parent_pipe
        with open(rest[0] + str(node), "w") as file:
            file.write(repr((
                node, address, os.getppid(), sorted(map(int, os.listdir("/proc/self/fd"))),
                parent_pipe(), signal.getsignal(signal.SIGINT) == signal.SIG_IGN,
                signal.getsignal(signal.SIGTERM) == signal.SIG_DFL,
                list(signal.pthread_sigmask(signal.SIG_BLOCK, ())), "program" in sys.modules,
                sys.modules["__main__"].__dict__.get("MARK"),
            )))
        return
    while True:
        signal.pause()
"""

PROGRAM = """
import json, os, select, signal, sys, threading, time
from engine.runtime.workers.supervisor import Supervisor
from engine.errors import *
import targets
MARK = "the program's own main module"
with open(os.environ["RUNS"], "a") as file:
    file.write("run\\n")

def wait(supervisor):
    poll = select.poll()
    for fd in supervisor.filenos():
        poll.register(fd, select.POLLIN)
    poll.poll()
    return supervisor.events()

def until(supervisor, true):
    events = []
    while not true(events):
        events += wait(supervisor)
    return events

def pids_of(supervisor):
    return {node: child.pid for node, child in supervisor._children.items()}

def born(supervisor, count):
    return until(supervisor, lambda events: len(pids_of(supervisor)) >= count)

def ended(supervisor, count):
    return sorted(until(supervisor, lambda events: len(events) >= count))

def report(*values):
    print(json.dumps(values), flush=True)

"""


class Program:
    """A Python program in its own directory, next to the module `targets`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "targets.py").write_text(TARGETS)
        self.runs = folder / "runs"
        path = os.pathsep.join((str(ROOT), str(folder)))
        self.environ = {**os.environ, "PYTHONPATH": path, "RUNS": str(self.runs)}
        self.environ.pop("PYTHONHASHSEED", None)

    def command(self, body: str) -> list[str]:
        file = self.folder / "program.py"
        file.write_text(PROGRAM + textwrap.dedent(body))
        return [sys.executable, str(file)]

    def run(self, body: str) -> tuple[list[Any], str]:
        """Return the lines that the program printed, and its stderr."""
        ran = run(self.command(body), env=self.environ, cwd=self.folder)
        assert ran.code == 0, ran.err
        return [json.loads(line) for line in ran.out.splitlines()], ran.err

    def start(self, body: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            self.command(body), env=self.environ, cwd=self.folder, stdout=subprocess.PIPE, text=True
        )


@pytest.fixture
def program(tmp_path: Path) -> Program:
    return Program(tmp_path)


def children(pid: int) -> list[psutil.Process]:
    return psutil.Process(pid).children(recursive=True)


def wait_for_exit(family: list[psutil.Process] | list[int]) -> None:
    eventually(lambda: not any(map(is_running, family)), "the end of all processes")


@pytest.fixture(params=ZYGOTES if LINUX else [SPAWN])
def running(program: Program, request: pytest.FixtureRequest) -> Iterator[Family]:
    """Start a program with three workers that wait forever, and its zygote."""
    process = program.start(
        f"""
        supervisor = Supervisor(targets.work, "", ("pause",), name="wordcount", {request.param})
        supervisor.start(range(3))
        born(supervisor, 3)
        # The signal may arrive before the line after "ready" is reached.
        signal.pthread_sigmask(signal.SIG_BLOCK, {{signal.SIGINT}})
        report("ready")
        while signal.sigwait({{signal.SIGINT}}):
            report("interrupted")
        """
    )
    assert process.stdout is not None
    assert process.stdout.readline()
    yield process, children(process.pid)
    process.kill()
    process.wait()
    process.stdout.close()


# --- starts and exits ----------------------------------------------------------------------------


@pytest.mark.parametrize("method", METHODS)
def test_each_exit_is_reported_once(program: Program, method: str) -> None:
    reports, errors = program.run(
        f"""
        for what in ("exit", "raise", "fail"):
            with Supervisor(targets.work, "", (what,), {method}) as supervisor:
                supervisor.start((0, 3))
                supervisor.spawn(3)  # requested before, so not started again
                report(ended(supervisor, 2), supervisor.events(), pids_of(supervisor))
        """
    )
    assert reports == [
        [[[0, 0], [3, 3]], [], {}],
        [[[0, 1], [3, 1]], [], {}],
        [[[0, 4], [3, 4]], [], {}],
    ]
    assert errors.count("ZeroDivisionError: on purpose") == 2
    assert "engine: worker 3: no server\n" in errors
    assert errors.count("Traceback") == 2
    assert program.runs.read_text() == "run\n", "the user's main module ran again"


@pytest.mark.parametrize("method", METHODS)
def test_worker_signals_and_descriptors_are_clean(program: Program, method: str) -> None:
    reports, _ = program.run(
        f"""
        signal.signal(signal.SIGTERM, lambda *_: None)
        supervisor = Supervisor(targets.work, "first", ("write_state", "state"), {method})
        supervisor.spawn(0)
        supervisor.address = "second"
        supervisor.spawn(7)
        report(ended(supervisor, 2))
        report(os.getpid(), supervisor.peak_memory())
        supervisor.close()
        supervisor.close()
        """
    )
    assert reports[0] == [[[0, 0], [7, 0]]]
    main, peak = reports[1]
    spawned = method in (SPAWN, SPAWN_SEEDED)
    assert peak > 1 << 20 or spawned
    for node, address in ((0, "first"), (7, "second")):
        state = eval((program.folder / f"state{node}").read_text())
        number, where, parent, fds, pipe, ignores, default, blocked, again, mark = state
        assert (number, where) == (node, address)
        assert (parent == main) == spawned
        assert pipe in fds
        assert ignores
        assert default
        assert blocked == []
        assert not again
        assert mark == ("the program's own main module" if method == FORK else None)


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
@pytest.mark.parametrize("method", ZYGOTES)
def test_fifty_replacements_leak_nothing(program: Program, method: str) -> None:
    reports, _ = program.run(
        f"""
        supervisor = Supervisor(targets.work, "", ("pause",), {method})
        zygote = supervisor._starter.pid
        held = lambda pid: len(os.listdir(f"/proc/{{pid}}/fd"))
        supervisor.start(range(2))
        born(supervisor, 2)
        counts = []
        for node in range(2, {2 + ci_or_full(50, 2000)}):
            os.kill(pids_of(supervisor)[node - 1], signal.SIGKILL)
            assert ended(supervisor, 1) == [(node - 1, -9)]  # through a descriptor, not by polling
            supervisor.spawn(node)
            born(supervisor, 2)
            counts.append((held(os.getpid()), held(zygote)))
        report(counts[0], counts[-1], supervisor.method)
        report(held(pids_of(supervisor)[0]), held(max(pids_of(supervisor).values())))
        supervisor.close()
        report(len(os.listdir("/proc/self/fd")))
        """
    )
    first, last, method = reports[0]
    # The zygote may still have the descriptor that it has just passed on.
    assert all(abs(a - b) <= 1 for a, b in zip(first, last, strict=True)), (first, last)
    assert method == "fork"
    assert reports[1][1] <= reports[1][0] + 4
    assert reports[2][0] <= 6


@pytest.mark.parametrize("method", METHODS)
def test_kill_ends_only_the_given_worker(program: Program, method: str) -> None:
    reports, _ = program.run(
        f"""
        supervisor = Supervisor(targets.work, "", ("pause",), {method})
        supervisor.start(range(3))
        supervisor.kill(1)      # may not have started yet
        supervisor.kill(99)     # unknown node
        report(ended(supervisor, 1))
        born(supervisor, 2)
        supervisor.kill(0)
        supervisor.kill(0)
        report(ended(supervisor, 1), sorted(pids_of(supervisor)))
        from engine.runtime.workers import zygote
        zygote.JOIN_MS = 3_600_000  # it must exit by itself
        supervisor.close()
        report(pids_of(supervisor))
        """
    )
    assert reports[0] == [[[1, -9]]]
    assert reports[1] == [[[0, -9]], [2]]
    assert reports[2] == [{}]


@pytest.mark.parametrize("method", METHODS)
def test_program_without_close_leaves_no_workers(program: Program, method: str) -> None:
    reports, _ = program.run(
        f"""
        supervisor = Supervisor(targets.work, "", ("pause",), {method})
        supervisor.start(range(2))
        born(supervisor, 2)
        report(pids_of(supervisor))
        """
    )
    for pid in reports[0][0].values():
        assert not psutil.pid_exists(pid)


# --- faults --------------------------------------------------------------------------------------


@pytest.mark.skipif(not LINUX, reason="PR_SET_PDEATHSIG is Linux's")
def test_sigkill_of_the_parent_leaves_no_workers(running: Family) -> None:
    process, family = running
    assert len(family) == 4
    process.kill()
    wait_for_exit(family)


@pytest.mark.skipif(not LINUX, reason="PR_SET_PDEATHSIG is Linux's")
@pytest.mark.parametrize("lasting", [True, False])
def test_sigkill_of_a_spawning_parent_leaves_no_workers(program: Program, lasting: bool) -> None:
    process = program.start(
        f"""
        def main():
            supervisor = Supervisor(targets.work, "", ("pause",), method="spawn")
            supervisor.start(range(2))
            born(supervisor, 2)
            report("ready")
            signal.pause() if {lasting} else threading.Event().wait()
        if {lasting}:
            main()
        else:
            threading.Thread(target=main).start()
        """
    )
    assert process.stdout is not None
    process.stdout.readline()
    family = children(process.pid)
    assert len(family) == 2
    eventually(lambda: all(p.name().startswith("engine:worker") for p in family))
    process.kill()
    process.wait()
    process.stdout.close()
    if lasting:
        wait_for_exit(family)
    else:  # the end of a thread must not end the workers: only the pipe signals it
        psutil.wait_procs(family, timeout=0.2)
        assert all(map(is_running, family))
        for worker in family:
            worker.kill()


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
@pytest.mark.parametrize("method", ZYGOTES)
def test_zygote_death_ends_its_workers_and_switches_to_spawn(program: Program, method: str) -> None:
    reports, _ = program.run(
        f"""
        supervisor = Supervisor(targets.work, "", ("pause",), {method})
        supervisor.start(range(2))
        born(supervisor, 2)
        pids = list(pids_of(supervisor).values())
        os.kill(supervisor._starter.pid, signal.SIGKILL)
        supervisor.spawn(2)
        report(ended(supervisor, 3), supervisor.method)
        supervisor.spawn(3)
        born(supervisor, 1)
        report(sorted(pids_of(supervisor)), pids)
        supervisor.close()
        """
    )
    assert reports[0] == [[[0, -9], [1, -9], [2, -9]], "spawn"]
    nodes, pids = reports[1]
    assert nodes == [3]
    wait_for_exit(pids)


@pytest.mark.skipif(not LINUX, reason="limits and pids as on Linux")
def test_process_that_cannot_be_started_is_reported(program: Program) -> None:
    reports, errors = program.run(
        """
        import resource
        from engine.runtime.workers import zygote_process
        def no_fork(self):
            raise BlockingIOError(11, "Resource temporarily unavailable")
        real = zygote_process.ForkProcess
        zygote_process.ForkProcess = type("NoFork", (real,), {})
        real_start = real.start
        zygote_process.ForkProcess.start = lambda self: (
            no_fork(self) if self.name.startswith("worker") else real_start(self)
        )
        with Supervisor(targets.work, "", ("pause",), method="fork") as supervisor:
            supervisor.spawn(5)
            report(ended(supervisor, 1), os.EX_OSERR)
        """
    )
    assert reports == [[[[5, os.EX_OSERR]], os.EX_OSERR]]
    assert "worker 5 cannot be started: Resource temporarily unavailable" in errors


def test_ctrl_c_reaches_only_the_parent(running: Family) -> None:
    process, family = running
    for member in (*family, psutil.Process(process.pid)):
        member.send_signal(signal.SIGINT)
    assert process.stdout is not None
    assert process.stdout.readline() == '["interrupted"]\n'
    assert all(map(is_running, family))


# --- process titles, refused methods -------------------------------------------------------------


@pytest.mark.skipif(not LINUX, reason="/proc is Linux's")
def test_ps_shows_titles(running: Family) -> None:
    _, family = running

    def titles() -> list[str]:
        return sorted(" ".join(p.cmdline()).strip() for p in family)

    wanted = [f"engine: worker {n} of wordcount" for n in range(3)] + ["engine: zygote"]
    eventually(lambda: titles() == wanted, description=str(wanted))


def test_process_with_threads_uses_spawn(program: Program) -> None:
    reports, _ = program.run(
        """
        ended_now = threading.Event()
        thread = threading.Thread(target=ended_now.wait, daemon=True)
        thread.start()
        try:
            Supervisor(targets.work, method="fork")
        except UsageError as error:
            report(str(error))
        with Supervisor(targets.work, "", ("exit",)) as supervisor:
            supervisor.spawn(2)
            report(supervisor.method, ended(supervisor, 1))
        def mine(*_): pass
        try:
            Supervisor(mine)
        except UsageError as error:
            report(str(error))
        ended_now.set()
        """
    )
    assert "one thread" in reports[0][0]
    assert reports[1] == ["spawn", [[2, 2]]]
    assert "importable" in reports[2][0]


@pytest.mark.skipif(not LINUX, reason="pidfds are Linux's")
@pytest.mark.parametrize("missing", ["os.pidfd_open", "signal.pidfd_send_signal"])
def test_system_without_pidfds_uses_spawn(program: Program, missing: str) -> None:
    """Kernels before 5.3 and some sandboxes lack these calls."""
    reports, _ = program.run(
        f"""
        def none(*_):
            raise OSError(38, "Function not implemented")
        {missing} = none
        try:
            Supervisor(targets.work, method="fork")
        except UsageError as error:
            report(str(error))
        with Supervisor(targets.work, "", ("pause",)) as supervisor:
            supervisor.start(range(3))
            born(supervisor, 3)
            supervisor.kill(0)
            report(supervisor.method, ended(supervisor, 1), sorted(pids_of(supervisor)))
            os.kill(pids_of(supervisor)[1], signal.SIGTERM)
            report(ended(supervisor, 1))
            os.kill(pids_of(supervisor)[2], signal.SIGKILL)
            poll = select.poll()
            poll.register(supervisor._children[2].fd)
            poll.poll()
            supervisor.kill(2)  # it is dead, and its pid may be reused
            report(ended(supervisor, 1))
            supervisor.spawn(5)
            born(supervisor, 1)
            pid = pids_of(supervisor)[5]
        report(pid)
        """
    )
    assert "5.3" in reports[0][0]
    assert reports[1:4] == [["spawn", [[0, -9]], [1, 2]], [[[1, -15]]], [[[2, -9]]]]
    assert not psutil.pid_exists(reports[4][0])


def test_unknown_start_method_is_rejected() -> None:
    with pytest.raises(UsageError, match="fork or spawn"):
        Supervisor(print, method="forkserver")  # type: ignore[arg-type]


# --- hash seeds ----------------------------------------------------------------------------------


def seen(program: Program, node: int) -> tuple[Any, ...]:
    """Return the state that worker `node` wrote: hash, PYTHONHASHSEED, environ, argv and more."""
    found: tuple[Any, ...] = eval((program.folder / f"seen{node}").read_text())
    return found


SEED_0 = "import sys; sys.stdout.write(str(hash('word')))"


@pytest.fixture(scope="module")
def hash_0() -> int:
    """Return the hash of "word" with seed 0."""
    return int(run([sys.executable, "-c", SEED_0], env={**os.environ, "PYTHONHASHSEED": "0"}).out)


@pytest.mark.parametrize("own", [None, "0", "7"], ids=["unset", "same", "other"])
@pytest.mark.parametrize("method", ["hash_seed=0", SPAWN_SEEDED])
def test_hash_seed_applies_to_all_workers_and_keeps_environ(
    program: Program, hash_0: int, method: str, own: str | None
) -> None:
    if own is not None:
        program.environ["PYTHONHASHSEED"] = own
    reports, _ = program.run(
        f"""
        sys.argv += ["--name", "caf\\udce9 'x'"]
        sys.path.append("/nowhere")
        os.environ["ADDED"] = "later"
        os.chdir("/")
        folder = os.path.dirname(os.path.abspath(targets.__file__))
        arguments = ("hash", os.path.join(folder, "seen"))
        supervisor = Supervisor(targets.work, "", arguments, {method})
        supervisor.start(range(2))
        before = ended(supervisor, 2)
        supervisor.spawn(2)  # a replacement
        report(before, ended(supervisor, 1), supervisor.method)
        if supervisor.method == "fork":
            os.kill(supervisor._starter.pid, signal.SIGKILL)
            while supervisor.method == "fork":
                wait(supervisor)
        supervisor.spawn(3)
        report(ended(supervisor, 1), dict(os.environ), sys.argv, sys.path)
        """
    )
    assert reports[0][:2] == [[[0, 0], [1, 0]], [[2, 0]]]
    exits, environ, argv, path = reports[1]
    assert exits == [[3, 0]]
    for node in range(4):
        word, seed, theirs, *rest = seen(program, node)
        assert (word, seed) == (hash_0, own or "none")
        assert theirs == environ
        main = rest.pop()
        assert rest == [argv, "/", path, ""]
        assert main is None
    assert program.runs.read_text() == "run\n", "the user's main module ran again"


def test_user_hash_seed_variable_applies_by_default(program: Program, hash_0: int) -> None:
    program.environ["PYTHONHASHSEED"] = "0"
    program.run(
        """
        with Supervisor(targets.work, "", ("hash", "seen"), method="spawn") as supervisor:
            supervisor.spawn(0)
            report(ended(supervisor, 1))
        """
    )
    assert seen(program, 0)[:2] == (hash_0, "0")


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
def test_hash_seed_forks_workers_of_a_program_with_threads(program: Program, hash_0: int) -> None:
    """Workers are started by the main thread and by another one, which they outlive."""
    reports, _ = program.run(
        """
        over = threading.Event()
        threading.Thread(target=over.wait, daemon=True).start()
        supervisors = []
        def make(node, what, *rest):
            supervisor = Supervisor(targets.work, "", (what, *rest), hash_seed=0, method="fork")
            supervisors.append(supervisor)
            supervisor.spawn(node)
        other = threading.Thread(target=make, args=(0, "pause"))
        other.start()
        other.join()
        make(1, "hash", "seen")
        report(ended(supervisors[1], 1))
        born(supervisors[0], 1)
        report(supervisors[0].events(), [supervisor.method for supervisor in supervisors])
        supervisors[0].kill(0)
        report(ended(supervisors[0], 1))
        for supervisor in supervisors:
            supervisor.close()
        over.set()
        """
    )
    assert reports == [[[[1, 0]]], [[], ["fork", "fork"]], [[[0, -9]]]]
    assert seen(program, 1)[0] == hash_0


@pytest.mark.parametrize(
    ("way", "options"),
    [
        ("-c", []),
        ("-c", ["-bIXutf8", "-W", "ignore"]),
        ("stdin", []),
        ("stdin", ["-E", "-s"]),
        ("script", []),
        ("script", ["-I"]),
        ("module", []),
    ],
)
def test_hash_seed_with_any_kind_of_program(
    program: Program, hash_0: int, way: str, options: list[str]
) -> None:
    """Isolated interpreters ignore PYTHONHASHSEED, and this one ignores PYTHONPATH."""
    lines = [
        f"import sys; sys.path[:0] = [{str(ROOT)!r}, {str(program.folder)!r}]",
        textwrap.dedent(PROGRAM),
        "supervisor = Supervisor(targets.work, '', ('hash', 'seen'), hash_seed=0)",
        "supervisor.spawn(0)",
        "report(ended(supervisor, 1), dict(os.environ), sys.argv, sys.path)",
        "supervisor.close()",
    ]
    text = "\n".join(lines)
    (program.folder / "own.py").write_text(text)
    command = {
        "-c": ["-c", text],
        "stdin": ["-"],
        "script": ["own.py"],
        "module": ["-m", "own"],
    }[way]
    program.environ |= {"PYTHONHASHSEED": "5", "PYTHONWARNINGS": "error"}
    ran = subprocess.run(
        [sys.executable, *options, *command, "first", "--second"],
        input=text if way == "stdin" else "not for workers",
        env=program.environ,
        cwd=program.folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    exits, environ, argv, path = json.loads(ran.stdout)
    assert exits == [[0, 0]]
    word, seed, *rest = seen(program, 0)
    assert (word, seed) == (hash_0, "5")
    assert rest == [environ, argv, str(program.folder), path, "", None]
    assert argv[1:] == ["first", "--second"]
    assert program.runs.read_text() == "run\n"


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
def test_requests_are_kept_while_the_zygote_starts(program: Program) -> None:
    """The requests exceed the channel's buffer, and the zygote reads none until it has started."""
    (program.folder / "held.py").write_text("with open('held') as file: file.read()\n")
    os.mkfifo(program.folder / "held")
    reports, _ = program.run(
        """
        long = "x" * 60_000
        supervisor = Supervisor(targets.work, "", ("exit", long), hash_seed=0, modules=("held",))
        os.kill(supervisor._starter.pid, signal.SIGINT)  # a Ctrl-C while it starts
        supervisor.start(range(12))
        report(len(supervisor._starter._unsent) > 0)
        with open("held", "w"):
            pass
        report(ended(supervisor, 12))
        supervisor.close()
        """
    )
    assert reports == [[True], [[[node, node] for node in range(12)]]]


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
def test_zygote_that_cannot_import_is_reported(program: Program) -> None:
    """The worker counts as killed. Later ones are spawned, which does not need the module."""
    reports, errors = program.run(
        """
        supervisor = Supervisor(targets.work, "", ("exit",), hash_seed=0, modules=("missing",))
        supervisor.spawn(0)
        report(ended(supervisor, 1), supervisor.method)
        supervisor.spawn(1)
        report(ended(supervisor, 1))
        supervisor.close()
        """
    )
    assert reports == [[[[0, -9]], "spawn"], [[[1, 1]]]]
    assert "No module named 'missing'" in errors


@pytest.mark.skipif(not LINUX, reason="the zygote is Linux's")
def test_close_does_not_wait_for_a_zygote_that_still_imports(program: Program) -> None:
    """The import in this test never ends."""
    (program.folder / "endless.py").write_text("import signal\nwhile True: signal.pause()\n")
    reports, _ = program.run(
        """
        supervisor = Supervisor(targets.work, "", ("exit",), hash_seed=0, modules=("endless",))
        supervisor.start(range(600))
        pid = supervisor._starter.pid
        supervisor.close()
        report(pid)
        """
    )
    assert not psutil.pid_exists(reports[0][0])


def test_hash_seed_needs_an_importable_entry() -> None:
    for method in ("", "spawn"):
        with pytest.raises(UsageError, match="importable"):
            Supervisor(lambda *_: None, hash_seed=0, method=method)
