"""Server loop: start announcement, signals, and garbage collection."""

from __future__ import annotations

import gc
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from support import WATCHDOG, check_speed

from engine.runtime.environment import WAIT_MS_MAX
from engine.runtime.server_loop import (
    ADDED_NANOS,
    GC_GROWTH_FACTOR,
    GC_PAUSE_MAX,
    GcControl,
    new_incarnation,
    run,
)
from engine.sansio import Event, Nanos, Ready
from engine.sansio_server import Server
from engine.wire.endpoint import Dialer

PROGRAM = """
import os, signal, sys
from engine.sansio import Ready
from engine.sansio_server import Server
from engine.runtime.server_loop import run
from engine.runtime.environment import SocketEnvironment
from engine.wire.endpoint import Listener

class IdleCore:
    def step(self, now, events):
        if "fail" in sys.argv:
            raise ValueError("a bug")
    def ready(self):
        return Ready()
    def check(self):
        pass

listener = Listener("ipc://*", roles=("client",))
environment = SocketEnvironment(listener)
try:
    server = Server(IdleCore(), environment)
    run(server, environment, "test server", listener.address, "json" in sys.argv)
finally:
    environment.close()
directory = os.path.dirname(listener.address.removeprefix("ipc://"))
assert not os.path.exists(directory)
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
print("clean exit")
"""


class Program:
    """The program above, in its own process."""

    def __init__(self, *words: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={n: v for n, v in os.environ.items() if n != "PYTHONUNBUFFERED"},
        )

    def read_line(self, where: str) -> str:
        """Return the next line of output."""
        return getattr(self.process, where).readline()

    def wait_for_exit(self) -> tuple[int, str, str]:
        out, err = self.process.communicate()
        return self.process.returncode, out, err


@pytest.fixture
def start() -> Iterator[Callable[..., Program]]:
    programs: list[Program] = []

    def begin(*words: str) -> Program:
        programs.append(Program(*words))
        return programs[-1]

    yield begin
    for program in programs:
        program.process.kill()
        program.process.communicate()


def test_start_is_announced_as_sentence(start: Callable[..., Program]) -> None:
    program = start()
    sentence = program.read_line("stderr")
    assert sentence.startswith("engine: test server at ipc://")
    address = sentence.split(" at ")[1].strip()
    with Dialer(address, role="client") as dialer:
        dialer.connect(WATCHDOG)  # the announced server accepts connections
    program.process.terminate()
    assert program.wait_for_exit() == (0, "clean exit\n", "")


def test_start_is_announced_as_json(start: Callable[..., Program]) -> None:
    program = start("json")
    announcement = json.loads(program.read_line("stdout"))
    assert announcement.keys() == {"address", "pid"}
    assert announcement["pid"] == program.process.pid
    with Dialer(announcement["address"], role="client") as dialer:
        dialer.connect(WATCHDOG)
    program.process.terminate()
    assert program.wait_for_exit() == (0, "clean exit\n", "")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_signal_ends_server_promptly_with_exit_code_0(
    start: Callable[..., Program], number: int
) -> None:
    program = start("json")
    program.read_line("stdout")
    began = monotonic()
    program.process.send_signal(number)
    code, out, err = program.wait_for_exit()
    assert (code, out, err) == (0, "clean exit\n", "")
    check_speed(monotonic() - began, WAIT_MS_MAX / 1000 + 3, "the exit")


def test_repeated_signals_have_no_effect(start: Callable[..., Program]) -> None:
    program = start("json")
    program.read_line("stdout")
    os.kill(program.process.pid, signal.SIGSTOP)
    for number in (signal.SIGINT, signal.SIGTERM):
        program.process.send_signal(number)
    os.kill(program.process.pid, signal.SIGCONT)
    assert program.wait_for_exit() == (0, "clean exit\n", "")


def test_exception_ends_server_with_traceback(start: Callable[..., Program]) -> None:
    program = start("json", "fail")
    code, _, err = program.wait_for_exit()
    assert code == 1
    assert "ValueError: a bug" in err


def test_private_socket_folder_is_removed_on_exit(start: Callable[..., Program]) -> None:
    program = start("json")
    address = json.loads(program.read_line("stdout"))["address"]
    folder = Path(address.removeprefix("ipc://")).parent
    assert folder.stat().st_mode & 0o777 == 0o700
    program.process.terminate()
    program.wait_for_exit()
    assert not folder.exists()


# --- in this process -----------------------------------------------------------------------------


class CountingCore:
    """Core that counts its steps and requests a certain wake-up time."""

    def __init__(self) -> None:
        self.turns = 0

    def step(self, now: Nanos, events: Any) -> None:
        self.turns += 1

    def ready(self) -> Ready:
        return Ready(wake_at=100 + self.turns)

    def check(self) -> None:
        pass


class FakeEnvironment:
    """Environment that runs an action in its third wait."""

    def __init__(self, third: Callable[[], Any]) -> None:
        self.waits: list[Nanos | None] = []
        self._third = third

    def now(self) -> Nanos:
        return 0

    def poll(self, frames: int, size: int) -> list[Event]:
        return []

    def send(self, sends: Any) -> None:
        pass

    def write(self, writes: Any) -> int:
        raise AssertionError

    def start(self, job: Any) -> None:
        raise AssertionError

    def crash_point(self, name: str) -> None:
        pass

    def wait(self, deadline: Nanos | None) -> None:
        self.waits.append(deadline)
        if len(self.waits) == 3:
            self._third()


@pytest.fixture(autouse=True)
def nothing_stays_frozen() -> Iterator[None]:
    """Unfreeze the objects that `run` and `GcControl` have frozen."""
    yield
    gc.unfreeze()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_signal_handlers_are_restored_after_loop(
    number: int, capfd: pytest.CaptureFixture[str]
) -> None:
    before = [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM)]
    machine, world = CountingCore(), FakeEnvironment(lambda: os.kill(os.getpid(), number))
    run(Server(machine, world), world, "this is served", "ipc:///here", as_json=False)
    assert machine.turns == 3
    assert world.waits == [101, 102, 103]
    assert [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM)] == before
    assert tuple(capfd.readouterr()) == ("", "engine: this is served at ipc:///here\n")


def test_signal_handlers_are_restored_after_exception(capsys: pytest.CaptureFixture[str]) -> None:
    before = [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM)]
    world = FakeEnvironment(lambda: {}["no"])  # type: ignore[index]
    with pytest.raises(KeyError):
        run(Server(CountingCore(), world), world, "", "ipc:///here", as_json=True)
    assert [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM)] == before
    assert json.loads(capsys.readouterr().out) == {"address": "ipc:///here", "pid": os.getpid()}


def test_incarnations_grow() -> None:
    first = new_incarnation()
    command = "from engine.runtime.server_loop import new_incarnation as n; print(n())"
    later = subprocess.run([sys.executable, "-c", command], capture_output=True, check=True)
    assert first < int(later.stdout) < new_incarnation()


class Cycle:
    """An object in a reference cycle, freed only by a collection."""

    def __init__(self) -> None:
        self.me = self


def _full() -> int:
    return int(gc.get_stats()[2]["collections"])


def _kept_for_long(many: int, collections: GcControl) -> None:
    """Return cycles that are old when they become garbage."""
    for _ in range(0, many, 5000):
        kept = [Cycle() for _ in range(5000)]
        gc.collect(1)
        gc.collect(1)
        del kept
        if collections.due:
            collections.collect()


def _cycles() -> int:
    return sum(type(one) is Cycle for one in gc.get_objects())


def test_cycles_of_old_objects_are_collected() -> None:
    with GcControl(lambda: 0) as collections:  # as if each collection took no time
        full = _full()
        _kept_for_long(400_000, collections)
        assert _cycles() < 100_000
        assert _full() > full


def test_long_collection_is_postponed() -> None:
    """The collection runs once the new objects are a multiple of those in the last collection."""
    times = count(0, 2 * GC_PAUSE_MAX)
    with GcControl(lambda: next(times)) as collections:
        full = _full()
        collections.collect()
        looks = 2 * GC_GROWTH_FACTOR * GC_PAUSE_MAX // ADDED_NANOS
        for _ in range(looks - 1):
            collections.collect()
        assert _full() == full + 1
        collections.collect()
        assert _full() == full + 2


def test_gc_settings_are_restored() -> None:
    before, callbacks = gc.get_threshold(), list(gc.callbacks)
    with GcControl():
        assert gc.get_threshold() != before
    assert gc.get_threshold() == before
    assert gc.callbacks == callbacks
