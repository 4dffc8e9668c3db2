"""One run of a job: starts its coordinator, sends the planned signals, and resumes it after a kill.

The coordinator is forked from this process, which has one thread and never imports the job; if it
needs another hash seed, it is a new interpreter. It leads a process group, and only members of that
group get signals. The group's ID cannot be reused before the coordinator is reaped.
"""

from __future__ import annotations

import gc
import json
import os
import select
import signal
import socket
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any, NoReturn

from engine.errors import EngineError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.outputs.output_committer import STEPS, OutputDirectory
from engine.mapreduce.request import Request
from engine.record import Record
from engine.runtime.child_setup import become_child
from engine.runtime.interpreter import HASH_SEED, Interpreter, has_hash_seed, import_name
from engine.runtime.packets import (
    receive_with_descriptors,
)
from engine.runtime.system import signal_group, unnamed_file
from engine.runtime.termination import flush_streams
from engine.runtime.workers.process_starters import pack, unpack
from engine.terminal import print_text
from engine.testing.kill_tests.job_chaos.fault_plan import COORDINATOR, KILL, ZEROMQ, Fault
from engine.testing.kill_tests.job_chaos.hooks import (
    DEFINITION,
    FALLBACK,
    LISTENER,
    TEXT_MAX,
    run_coordinator,
)
from engine.testing.kill_tests.job_chaos.native_accesses import NativeRecorder
from engine.testing.kill_tests.job_chaos.variation import Variation

EXIT_SECONDS = 10.0
"""Time limit for the killed processes of a run to exit."""
WAIT_SECONDS_MAX = 60.0
BUFFER_BYTES = 1 << 17


class Hit(Record):
    """A planned fault that was really injected, with the process that it hit."""

    fault: Fault
    seconds: float
    """Seconds from the start of the run until the fault was injected."""
    process: str
    pid: int


class RunTimedOut(Exception):
    """A run has not ended within its time limit."""


class JobRun:
    """One run of a job under test, with its planned faults. It creates `folder`, which receives the
    job's output in `out` and its processes' messages in `log`."""

    def __init__(
        self,
        request: Request,
        folder: str,
        faults: Iterable[Fault] = (),
        variation: Variation | None = None,
        transport: str = ZEROMQ,
    ) -> None:
        self.folder, self.variation, self.transport = folder, variation, transport
        self.request = request._replace(out=os.path.join(folder, "out"))
        self.pending = list(faults)
        self.hits: list[Hit] = []
        self.error: EngineError | None = None
        """Error with which the job has ended."""
        self.splits: defaultdict[int, set[int]] = defaultdict(set)
        """The splits that were read, by step."""
        self.definition: dict[str, Any] = {}
        """What the job was run on, to detect changes between runs: the identity of each input by
        its path, and under "" the checksums of the job's code."""
        self.fallback = ""
        """Reason why a step could not be sent to workers (`NotForWorkers`) and ran in the
        coordinator's process; empty if that did not happen."""
        self.steps = 1
        self.has_only_commands = True
        """True if every step of the job is a `Stream`, which runs external commands."""
        self.started_at = self.seconds = 0.0
        self.recorder: NativeRecorder | None = None
        self.sees_programs = False
        """True if the accesses of C libraries and child programs were recorded."""
        self._passed: Counter[tuple[int, str]] = Counter()
        self._pid = 0
        self._workers: dict[int, tuple[int, int]] = {}
        """(step, node) of the workers of this coordinator that were not killed, by pid."""
        self._inline_step = 0
        """The last step that this coordinator has run without workers."""
        self._paused: dict[int, float] = {}
        """Time at which each paused process is due to be resumed, by process ID."""
        self._held: tuple[Fault, int] | None = None
        """A fault for a worker that is due before any worker has started, and the pipe on which the
        coordinator waits meanwhile."""

    @property
    def is_running(self) -> bool:
        return self._pid != 0

    def fileno(self) -> int:
        return self._channel.fileno()

    # --- processes ---

    def start(self) -> None:
        """Create the run's folder and start its coordinator."""
        os.mkdir(self.folder)
        self.started_at = monotonic()
        self._start_coordinator(self.request)

    def _start_coordinator(self, request: Request) -> None:
        self._channel, theirs = socket.socketpair()
        # On macOS the default holds few packets, and a full buffer may refuse a descriptor.
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self._channel.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        parent = os.getpid()
        seed = HASH_SEED if self.variation is None else self.variation.hash_seed
        flush_streams()
        with _uninterrupted(), theirs:
            if request.app not in BUILT_IN and not has_hash_seed(seed):
                pid = self._spawn_coordinator(request, theirs.fileno(), seed)
            elif not (pid := os.fork()):
                _become_coordinator(
                    request, parent, theirs.detach(), self.variation, self.transport
                )
            self._pid, self._inline_step = pid, 0

    def _spawn_coordinator(self, request: Request, channel: int, seed: int) -> int:
        with unnamed_file("call") as call:  # the inputs may be too many for a command line
            call.write(pack(request, self.variation, self.transport))
            call.seek(0)
            entry = import_name(_enter_coordinator)
            process = Interpreter(entry, (call.fileno(), channel), (os.getpid(),), seed)
        process.close()
        return process.pid

    def stop(self) -> None:
        """Kill all processes of the run, and wait until they have exited."""
        if not self._pid:
            return
        with _uninterrupted(), self._channel:
            with suppress(ProcessLookupError):  # macOS, if it has exited
                os.kill(self._pid, signal.SIGKILL)  # it may not lead its group yet
            signal_group(self._pid, signal.SIGKILL)
            self._channel.settimeout(EXIT_SECONDS)
            with suppress(TimeoutError):
                # The channel ends with the last process.
                while descriptors := receive_with_descriptors(self._channel)[1]:
                    os.close(descriptors[0])
            os.waitpid(self._pid, 0)
            self._pid = 0
            if self.recorder is not None:
                self.sees_programs = not self.recorder.is_blind
                self.recorder.close()
                self.recorder = None
        self._workers.clear()
        self._paused.clear()
        if self._held is not None:
            os.close(self._held[1])
            self._held = None
        self.seconds = monotonic() - self.started_at

    def abandon(self) -> None:
        """Kill an unfinished run and release its output folders. This also removes the job's
        socket, which is outside the run's folder if that has a long path."""
        self.stop()
        for step in ("", *(os.path.join(STEPS, str(n)) for n in range(1, self.steps + 2))):
            OutputDirectory(os.path.join(self.request.out, step)).release()

    def _send_signal(self, pid: int, number: int) -> bool:
        """Send a signal if the process belongs to this run; return whether it does."""
        with suppress(ProcessLookupError):
            if os.getpgid(pid) == self._pid:
                os.kill(pid, number)
                return True
        return False

    def end_pauses(self, now: float) -> float:
        """Resume the processes whose pause is over. Return the time at which the next pause ends,
        or infinity."""
        for pid in [pid for pid, end in self._paused.items() if end <= now]:
            del self._paused[pid]
            self._send_signal(pid, signal.SIGCONT)
        return min(self._paused.values(), default=float("inf"))

    # --- points ---

    def receive(self) -> None:
        """Handle one event from the run's processes: one has reached a point for faults, the job
        has a result, or all have ended."""
        data, descriptors = receive_with_descriptors(self._channel)
        packet = json.loads(data) if data else self._crash()
        if "point" in packet:
            self._on_point(packet, descriptors[0])
            return
        if LISTENER in packet:
            self.recorder = NativeRecorder(descriptors[0], self.folder)
            return
        if data:
            with open(descriptors[0], "rb") as result:
                packet = json.load(result)
        self.stop()
        if packet["error"] is not None:
            self.error = EngineError(packet["error"])
            self.error.exit_code = packet["exit_code"]
            if packet["detail"]:
                self.error.add_note(packet["detail"])

    def _crash(self) -> dict[str, Any]:
        with open(os.path.join(self.folder, "log"), "rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - TEXT_MAX))
            detail = log.read().decode(errors="replace")
        return {
            "error": "The coordinator ended without a result.",
            "exit_code": 1,
            "detail": detail,
        }

    def _on_point(self, packet: dict[str, Any], pipe: int) -> None:
        step, point, pid = packet["step"], packet["point"], packet["pid"]
        if "node" in packet:
            self._workers[pid] = step, packet["node"]
        if packet.get("split") is not None:
            self.splits[step].add(packet["split"])
        if "is_stream" in packet:
            self.steps = step
            self.has_only_commands &= packet["is_stream"]
            if step == 1:
                with open(os.path.join(self.folder, DEFINITION), "rb") as file:
                    self.definition = json.load(file)
        if point == FALLBACK:
            self._inline_step = step
            with open(os.path.join(self.folder, FALLBACK), "rb") as file:
                self.fallback = json.load(file)
        self._passed[step, point] += packet["amount"]
        passed = self._passed[step, point]
        here = (one for one in self.pending if (one.step, one.point) == (step, point))
        fault = next((one for one in here if one.count <= passed), None)
        if fault is None or (fault.target != COORDINATOR and step == self._inline_step):
            _answer(pipe)
        elif fault.target == COORDINATOR or pid != self._pid:
            self._inject(fault, pid)
            _answer(pipe)
        else:
            self._held = fault, pipe
        if self._held is not None:
            self._inject_held(*self._held)

    def _inject_held(self, fault: Fault, pipe: int) -> None:
        """Inject a fault that was waiting for a worker to start, and wake the coordinator, which
        waits at `pipe`. If the fault's pipeline step still has no worker, the coordinator keeps
        waiting."""
        workers = [pid for pid, (step, _) in self._workers.items() if step == fault.step]
        if any(self._inject(fault, pid) for pid in reversed(workers)) or workers:
            self._held = None
            _answer(pipe)

    def _inject(self, fault: Fault, pid: int) -> bool:
        """Kill or pause the process `pid` as the fault says, and return whether the signal was
        sent. A killed coordinator is restarted to resume the job."""
        number = signal.SIGKILL if fault.kind == KILL else signal.SIGSTOP
        if pid not in (self._pid, *self._workers) or not self._send_signal(pid, number):
            return False
        name = COORDINATOR if pid == self._pid else f"worker {self._workers[pid][1]}"
        self.pending.remove(fault)
        self.hits.append(Hit(fault, round(monotonic() - self.started_at, 3), name, pid))
        if fault.kind != KILL:
            self._paused[pid] = monotonic() + fault.pause_ms / 1000
        elif pid != self._pid:
            del self._workers[pid]
        else:
            self.stop()
            self._start_coordinator(self.request._replace(resume=True))
        return True


def _enter_coordinator(call: int, channel: int, parent: int) -> NoReturn:
    """Run the coordinator; entry function of a new interpreter."""
    with open(call, "rb") as file:
        request, fields, transport = unpack(file.read())
    gc.enable()
    variation = Variation(*fields) if fields else None
    _become_coordinator(Request(*request), parent, channel, variation, transport)


def _become_coordinator(
    request: Request, parent: int, channel: int, variation: Variation | None, transport: str
) -> NoReturn:
    try:
        os.setpgid(0, 0)
        become_child("engine: coordinator", parent, None)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        log = os.open(os.path.join(os.path.dirname(request.out), "log"), flags, 0o666)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(log, 1)
        os.dup2(log, 2)
        run_coordinator(request, channel, variation, transport)
    except BaseException:
        print_text(traceback.format_exc(), stderr=True)
    finally:
        flush_streams()
        os._exit(0)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _answer(pipe: int) -> None:
    """Wake the process that waits on this pipe, by writing a byte. Closing the pipe is not enough,
    since a forked process may hold a copy of it."""
    with suppress(BrokenPipeError):
        os.write(pipe, b"!")
    os.close(pipe)


def run_all(runs: list[JobRun], at_once: int = 1, timeout: float = float("inf")) -> None:
    """Start the runs, `at_once` at a time, and serve them until all have ended. Raises RunTimedOut
    if one takes longer than `timeout`."""
    waiting = runs[::-1]
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, coordinators are reaped at once
    try:
        while (running := [run for run in runs if run.is_running]) or waiting:
            if waiting and len(running) < at_once:
                waiting.pop().start()
                continue
            now, oldest = monotonic(), running[0]
            if now >= oldest.started_at + timeout:
                raise RunTimedOut(f"{os.path.basename(oldest.folder)} ran for over {timeout:.0f} s")
            wake_at = min(oldest.started_at + timeout, *(run.end_pauses(now) for run in running))
            # Recorders come first, since a run's event may close its recorder.
            recorders = [run.recorder for run in running if run.recorder]
            sources: list[NativeRecorder | JobRun] = [*recorders, *running]
            for source in select.select(sources, [], [], min(wake_at - now, WAIT_SECONDS_MAX))[0]:
                source.receive()
    finally:
        for run in runs:
            if run.is_running:
                run.abandon()
