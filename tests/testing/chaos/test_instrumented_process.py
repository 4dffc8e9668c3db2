"""Instrumented programs: what ends them, and that they behave the same otherwise."""

from __future__ import annotations

import ast
import inspect
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from support import CommandResult, eventually, is_running, run

from engine.sansio_server import Server
from engine.testing.chaos.failpoints import SERVER_LOOP as POINTS

pytestmark = pytest.mark.processes

LOOP = """
from engine.runtime.environment import SocketEnvironment
from engine.sansio import Ready, Write
from engine.sansio_server import Server

class Environment(SocketEnvironment):
    def crash_point(self, name):
        print(name, flush=True)
        super().crash_point(name)

    def write(self, group):
        return 1

class Writer:
    def step(self, now, events):
        pass

    def ready(self):
        return Ready(writes=(Write("x"),))

server = Server(Writer(), Environment())
for _ in range(5):
    server.run_once()
"""
"""A server that prints each failpoint before it passes it, and passes all of them five times."""
WAITS = "import os, signal\nprint(os.getpid(), flush=True)\nsignal.pause()\n"
PARENT = """
import os, subprocess, sys
tie = ["--parent", str(os.getpid()), "-m", sys.argv[1]]
subprocess.run([sys.executable, "-m", "engine.testing.chaos.instrumented_process", *tie])
"""
PRINTS_ARGUMENTS = "import sys\nprint(sys.argv, __name__)\nsys.exit(int(sys.argv[1]))\n"


@pytest.fixture
def program(tmp_path: Path) -> Path:
    return tmp_path / "program.py"


def command(parent: int, *arguments: object) -> list[str]:
    words = [
        "-m",
        "engine.testing.chaos.instrumented_process",
        "--parent",
        str(parent),
        *map(str, arguments),
    ]
    return [sys.executable, *words]


def subject(*arguments: object, parent: int | None = None) -> CommandResult:
    return run(command(parent or os.getpid(), *arguments))


# --- failpoints ----------------------------------------------------------------------------------


def test_failpoints_match_server_loop() -> None:
    tree = ast.parse(textwrap.dedent(inspect.getsource(Server.iterate)))
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    names = [
        (call.lineno, ast.literal_eval(call.args[0]))
        for call in calls
        if ast.unparse(call.func) == "self._mark"
    ]
    assert tuple(name for _, name in sorted(names)) == POINTS


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("point", POINTS)
def test_process_dies_at_nth_hit(program: Path, point: str, count: int) -> None:
    program.write_text(LOOP)
    ended = subject("--kill-at", f"{point}:{count}", "-m", program)
    passed = ended.out.split()
    earlier = [*POINTS] * (count - 1)
    assert passed == [*earlier, *POINTS[: POINTS.index(point) + 1]]
    assert ended.code == -signal.SIGKILL


def test_failpoint_without_count_means_first_hit(program: Path) -> None:
    program.write_text(LOOP)
    assert subject("--kill-at", "sent", "-m", program).out.split() == [*POINTS[:4]]


@pytest.mark.parametrize("points", [("sent:2", "sent:4"), ("sent:4", "sent:2", "turned:3")])
def test_first_reached_failpoint_kills(program: Path, points: tuple[str, ...]) -> None:
    program.write_text(LOOP)
    flags = [word for point in points for word in ("--kill-at", point)]
    assert subject(*flags, "-m", program).out.split() == [*POINTS, *POINTS[:4]]


@pytest.mark.parametrize("flags", [(), ("--kill-at", "turned:6")])
def test_process_survives_without_reached_failpoint(program: Path, flags: tuple[str, ...]) -> None:
    program.write_text(LOOP)
    ended = subject(*flags, "-m", program)
    assert (ended.code, ended.out.split()) == (0, [*POINTS] * 5)


@pytest.mark.parametrize(
    "point", ["written by", "stepp:1", "", ":1", "sent:0", "sent:-1", "sent:x", "sent:", "sent:1:2"]
)
def test_invalid_failpoint_is_rejected(program: Path, point: str) -> None:
    program.write_text(LOOP)
    ended = subject("--kill-at", point, "-m", program)
    assert (ended.code, ended.out) == (2, "")
    assert "--kill-at" in ended.err
    assert "Traceback" not in ended.err


# --- other reasons to exit -----------------------------------------------------------------------


@contextmanager
def grandchild(program: Path) -> Iterator[tuple[subprocess.Popen[str], psutil.Process]]:
    """Start an instrumented program from another process: (the parent, the program)."""
    program.write_text(WAITS)
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT, str(program)], stdout=subprocess.PIPE, text=True
    )
    with parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        try:
            yield parent, child
        finally:
            parent.kill()
            with suppress(psutil.NoSuchProcess):
                child.kill()


@pytest.mark.parametrize("stopped", [False, True])
def test_process_ends_with_parent(program: Path, stopped: bool) -> None:
    with grandchild(program) as (parent, child):
        if stopped:
            child.suspend()
        assert is_running(child)
        parent.kill()
        eventually(lambda: not is_running(child), description="the subject to end")


def test_process_ends_if_parent_already_exited(program: Path) -> None:
    program.write_text("print('it ran')")
    ended = subject("-m", program, parent=os.getppid())
    assert (ended.code, ended.out) == (-signal.SIGKILL, "")


def test_process_ends_after_max_seconds(program: Path) -> None:
    program.write_text(WAITS)
    ended = subject("--max-seconds", 1, "-m", program)
    assert ended.code == -signal.SIGALRM
    assert ended.out  # it has run


@pytest.mark.parametrize("seconds", ["0", "-1", "1.5", "never"])
def test_invalid_max_seconds_is_rejected(program: Path, seconds: str) -> None:
    program.write_text("print('it ran')")
    ended = subject("--max-seconds", seconds, "-m", program)
    assert (ended.code, ended.out) == (2, "")


# --- arguments, output and exit code -------------------------------------------------------------


@pytest.mark.parametrize("code", [0, 7])
def test_exit_codes_and_arguments_pass_through(program: Path, code: int) -> None:
    program.write_text(PRINTS_ARGUMENTS)
    arguments = ["--max-seconds", "x", "-m", "y", "--kill-at", "--", "--parent=3", ""]
    ended = subject("-m", program, code, *arguments)
    assert ended == (code, f"{[str(program), str(code), *arguments]} __main__\n", "")


def test_first_argument_may_be_a_flag(program: Path) -> None:
    program.write_text("import sys\nprint(sys.argv[1:])\n")
    assert subject("-m", program, "--max-seconds", "1").out == "['--max-seconds', '1']\n"
    assert subject("-m", program).out == "[]\n"


def test_program_can_be_a_module(tmp_path: Path) -> None:
    text = tmp_path / "text.json"
    text.write_text("{}")
    assert subject("-m", "json.tool", "--compact", text) == (0, "{}\n", "")
    ended = subject("-m", "engine_cmd.main", "--nonsense")
    assert ended == run([sys.executable, "-m", "engine_cmd.main", "--nonsense"])
    assert ended.code == 2


def test_exception_is_printed(program: Path) -> None:
    program.write_text("raise ValueError('seen')")
    ended = subject("-m", program)
    assert ended.code == 1
    assert "ValueError: seen" in ended.err


def test_signal_ends_program(program: Path) -> None:
    program.write_text(WAITS)
    started = subprocess.Popen(
        command(os.getpid(), "-m", program), stdout=subprocess.PIPE, text=True
    )
    with started:
        assert started.stdout is not None
        assert int(started.stdout.readline()) == started.pid
        started.terminate()
        assert started.wait() == -signal.SIGTERM


@pytest.mark.parametrize("flags", [["-m"], []])
def test_missing_program_is_rejected(flags: list[str]) -> None:
    assert subject(*flags).code == 2


@pytest.mark.parametrize("point", POINTS)
def test_coordinator_has_all_failpoints(tmp_path: Path, point: str) -> None:
    """A job's coordinator uses another environment than the small services, and has a disk."""
    (tmp_path / "in.txt").write_text("a b c\n")
    job = ["mr", "run", "wordcount", tmp_path / "in.txt", "--out", tmp_path / "out", "--workers", 1]
    ended = subject("--kill-at", f"{point}:2", "-m", "engine_cmd.main", *job)
    assert ended.code == -signal.SIGKILL, ended.err
