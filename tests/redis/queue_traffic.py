"""Celery, RQ and BullMQ at work while their servers fail, for the tests and for the benchmark.

Each library has one producer and several workers, which nothing restarts. Their only settings are a
file in their working directory, as in the manual. The programs `queue_*` take the arguments ROLE
and TAG, a hash tag for all keys or "".

* `produce` answers each line of its input. For a number it enqueues that job, and prints
  `acknowledged`. For `recover` it does the library's maintenance, which would otherwise come up to
  an hour later, and prints `left N`: the jobs that the server still had. It prints `refused` if the
  library raises an error.
* `work` prints `received N PORT` when a job reaches one of its sockets (BullMQ: when it starts),
  and `done N`. A job that finds the file `hold` renames it to `held`, prints `holding N`, and runs
  until that is removed. RQ prints `waiting` when it has sent a blocking command.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import mode
from threading import Event, Lock, Thread
from time import monotonic
from typing import Protocol

import psutil

from engine.waiting import pause, wait_until

PROGRAMS = Path(__file__).parent / "programs"
MANUAL = Path(__file__).parents[2] / "docs" / "store" / "queues.md"
LIBRARIES = {
    "Celery": ("queue_celery.py", "celeryconfig.py"),
    "RQ": ("queue_rq.py", "rq_settings.py"),
    "BullMQ": ("queue_bullmq.js", "connection.js"),
}
"""The program of each library, and its file of settings."""
WORKERS = (2, 6, 2)
"""Workers of each library. One of RQ waits for about 18 replies for each job."""
FAST_SECONDS, SLOW_SECONDS = 0.02, 2.0
"""Time between two jobs; the longer one applies while the producer is two jobs for each worker
ahead."""

Interpreter = Callable[[str], tuple[list[str], dict[str, str]]]
"""Function from the suffix of a program to its command and environment."""


def manual_snippets(ports: Sequence[int], secret: str = "") -> list[str]:
    """Return the manual's settings for these Sentinels: those of `LIBRARIES`, then of redis-py.
    Without the secret of a user, the part for users and TLS is left out."""
    section = MANUAL.read_text().partition("## Several addresses")[2].partition("\n## ")[0]
    section = re.sub(
        r"db(\d)(\D+)6379", lambda m: f"127.0.0.1{m[2]}{ports[int(m[1]) - 1]}", section
    )
    blocks = re.findall(r"^```\w+\n(.*?)^```$", section.replace("SECRET", secret), re.M | re.S)
    return blocks if secret else [re.split("(#|//) With users", block)[0] for block in blocks]


class Traffic:
    """The processes of one library, and their reports."""

    def __init__(
        self,
        name: str,
        settings: str,
        workers: int,
        tag: str,
        folder: Path,
        interpreter: Interpreter,
    ) -> None:
        self.name, self.folder = name, folder
        program, settings_file = LIBRARIES[name]
        self.acknowledged: set[int] = set()
        self.refused = 0
        self.received: dict[int, int] = {}
        """Port from which each job has reached a worker."""
        self.done: Counter[int] = Counter()
        self.done_at: list[float] = []
        self.newest_done = [0] * workers
        """Highest number of a job that each worker has done."""
        self.is_waiting = [False] * workers
        self.held = 0
        self.is_producing = False
        self.requested = 0
        self._producer_lock, self._reports_lock, self._closed = Lock(), Lock(), Event()

        folder.mkdir(exist_ok=True)
        (folder / settings_file).write_text(settings)
        command, environment = interpreter(Path(program).suffix)
        paths = filter(None, [environment.get("PYTHONPATH"), str(PROGRAMS), str(folder)])
        self._environment = {**environment, "PYTHONPATH": os.pathsep.join(paths)}
        self._command = lambda role: [*command, PROGRAMS / program, role, tag]
        self._producer = self._start("produce")
        self._workers = [self._start("work") for _ in range(workers)]
        self._threads = [Thread(target=self._read, args=[index]) for index in range(workers)]
        self._threads.append(Thread(target=self._produce))
        for thread in self._threads:
            thread.start()

    def _start(self, role: str) -> subprocess.Popen[bytes]:
        with open(self.folder / "log", "a") as log:
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            return subprocess.Popen(
                self._command(role), bufsize=0, cwd=self.folder, env=self._environment, **streams
            )

    @property
    def processes(self) -> list[subprocess.Popen[bytes]]:
        return [self._producer, *self._workers]

    def replace_producer(self) -> None:
        """Start a new producer, which connects to the present leader."""
        with self._producer_lock:
            self._producer.kill()
            self._producer.communicate()
            self._producer = self._start("produce")

    def _read(self, worker: int) -> None:
        for line in open(self._workers[worker].stdout.fileno(), closefd=False):
            with self._reports_lock:
                self.is_waiting[worker] = line == "waiting\n"
                match line.split():
                    case ["received", number, port]:
                        self.received[int(number)] = int(port)
                    case ["holding", number]:
                        self.held = int(number)
                    case ["done", number]:
                        self.done[int(number)] += 1
                        self.done_at.append(monotonic())
                        self.newest_done[worker] = max(self.newest_done[worker], int(number))

    def _request(self, line: object) -> str:
        with suppress(BrokenPipeError):  # `Queues.wait` reports that the producer has ended
            self._producer.stdin.write(f"{line}\n".encode())
        return self._producer.stdout.readline().decode()

    def _produce(self) -> None:
        backlog = 2 * len(self._workers)
        latest = deque([0] * backlog, backlog)
        due = 0.0
        while not self._closed.wait(FAST_SECONDS):
            with self._producer_lock:
                if self.is_producing and (max(self.newest_done) >= latest[0] or monotonic() > due):
                    self.requested += 1
                    if self._request(self.requested) == "acknowledged\n":
                        self.acknowledged.add(self.requested)
                        latest.append(self.requested)
                    else:
                        self.refused += 1
                    due = monotonic() + SLOW_SECONDS

    def is_answered(self) -> bool:
        return not self._producer_lock.locked()

    def missing(self) -> set[int]:
        """Return the acknowledged jobs that are not done."""
        return {number for number in self.acknowledged.copy() if number not in self.done}

    def recover(self) -> bool:
        """Do the library's maintenance once, and return whether the server had no job left."""
        with self._producer_lock:
            return self._request("recover") == "left 0\n"

    def close(self) -> None:
        self._closed.set()
        for process in self.processes:
            with suppress(psutil.NoSuchProcess):
                parent = psutil.Process(process.pid)
                parent.suspend()  # so that it starts no further child
                for one in [*parent.children(recursive=True), parent]:
                    with suppress(psutil.NoSuchProcess):
                        one.kill()
        for thread in self._threads:
            thread.join()
        for process in self.processes:
            process.communicate()

    def __str__(self) -> str:
        missing = sorted(self.missing())
        return (
            f"{self.name}: {len(self.acknowledged)} acknowledged, {self.refused} refused, "
            f"{self.done.total()} runs of {len(self.done)} jobs; missing: {missing}, of which "
            f"no worker has received {[job for job in missing if job not in self.received]}"
        )


# --- faults ---------------------------------------------------------------------------------------


class Servers(Protocol):
    """Three hosts, with the methods of `TemporaryStore`."""

    @property
    def redis_ports(self) -> Mapping[int, int]: ...
    def kill(self, *hosts: int) -> object: ...
    def pause(self, *hosts: int) -> object: ...
    def heal(self) -> None: ...


Fault = Callable[[Servers, int], object]
"""Function of the servers and of the host that the workers use."""


def kill_own(servers: Servers, own: int) -> None:
    servers.kill(own)


def silence_own(servers: Servers, own: int) -> None:
    servers.pause(own)


def lose_majority(servers: Servers, own: int) -> None:
    servers.kill(*servers.redis_ports.keys() - {own})


class Queues:
    """The traffic of all libraries. A wait raises AssertionError after `timeout` seconds, and if a
    process has ended."""

    def __init__(self, traffics: Sequence[Traffic], timeout: float) -> None:
        self.traffics, self._timeout = traffics, timeout

    def wait(self, condition: Callable[[Traffic], object], what: str, poll: float = 0.02) -> None:
        def holds() -> bool:
            for one in self.traffics:
                codes = [process.poll() for process in one.processes]
                assert set(codes) == {None}, f"a process of {one.name} has ended: {codes}"
            pending[:] = [one for one in pending if not condition(one)]
            return not pending

        pending = list(self.traffics)
        is_met = wait_until(holds, self._timeout, poll)
        assert is_met, "\n".join([f"timed out, waiting for {what}", *map(str, pending)])

    def work(self, jobs: int = 0) -> None:
        """Produce until each worker has done a new job, and each library `jobs` in all."""
        before = {one: one.requested for one in self.traffics}

        def has_worked(one: Traffic) -> bool:
            one.is_producing = min(one.newest_done) <= before[one] or len(one.done) < jobs
            return not one.is_producing

        self.wait(has_worked, f"jobs of every worker, and {jobs} in all")
        self.wait(Traffic.is_answered, "the producers")

    def _set_producing(self, is_producing: bool) -> None:
        for one in self.traffics:
            one.is_producing = is_producing

    @contextmanager
    def holding_jobs(self) -> Iterator[int]:
        """Keep one job of each library running during the block, while the others go on. Yields
        the port from which these jobs came."""
        for one in self.traffics:
            one.held = 0
            (one.folder / "hold").touch()
        self._set_producing(True)
        self.wait(lambda one: one.held, "a running job")
        yield mode([one.received[one.held] for one in self.traffics])
        for one in self.traffics:
            (one.folder / "held").unlink()

    def survive(
        self, servers: Servers, fault: Fault, outage: float = 0, *, when_waiting: bool = False
    ) -> None:
        """Inject a fault while jobs run. It lasts for `outage` seconds, or else until every worker
        does jobs again. With `when_waiting`, the other workers wait for a job at that moment."""
        with self.holding_jobs() as port:
            (own,) = [host for host, one in servers.redis_ports.items() if one == port]
            if when_waiting:
                self._set_producing(False)
                (rq,) = [one for one in self.traffics if one.name == "RQ"]  # which is the slowest
                self.wait(lambda _: rq.is_waiting.count(False) == 1, "waiting workers")
            fault(servers, own)
            self._set_producing(True)
        if outage:
            pause(outage)
        else:
            self.work()
            self._set_producing(True)  # for the pops that a silent host still has
        servers.heal()
        self.work()


@contextmanager
def running_queues(
    settings: Sequence[str],
    folder: Path,
    interpreter: Interpreter,
    timeout: float,
    workers: Sequence[int] = WORKERS,
    tag: str = "",
) -> Iterator[Queues]:
    """Run the libraries during the block, each with its text of `settings`."""
    with ExitStack() as stack:
        traffics = []
        for name, text, count in zip(LIBRARIES, settings, workers, strict=False):
            traffics.append(Traffic(name, text, count, tag, folder / name, interpreter))
            stack.callback(traffics[-1].close)
        yield Queues(traffics, timeout)
