"""Wrappers that make the production coordinator and workers stop at named points, for `engine mr
chaos`.

At each point, the process sends a packet to the `engine mr chaos` process and waits for its answer.
So a signal can arrive at exactly that point, however short the job is. All processes of a run share
one socket, so packets must be short. The answer comes through a pipe that is sent along with the
packet. The last packet carries a file with the result of the job.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any

from engine.errors import EngineError
from engine.mapreduce import client, messages, runners
from engine.mapreduce.apps.stream import Stream
from engine.mapreduce.environments import coordinator, forked_environment, inline_environment
from engine.mapreduce.environments.job_environment import JobEnvironment
from engine.mapreduce.execution import worker, worker_start
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.execution.forked_worker import run_tasks
from engine.mapreduce.execution.python_executor import PythonExecutor
from engine.mapreduce.execution.stream_executor import StreamExecutor
from engine.mapreduce.execution.task_runner import make_executor
from engine.mapreduce.inputs.input_files import is_local
from engine.mapreduce.job import Job, job_counters, restore_counters
from engine.mapreduce.loading import program_copy
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.request import NotForWorkers, Request, Summary
from engine.mapreduce.transports import start_with_socket_pairs, start_with_zeromq
from engine.runtime.packets import (
    send_packet,
)
from engine.runtime.system import unnamed_file
from engine.runtime.workers.descriptors import list_descriptors
from engine.sansio import Event, Received, Send, Write
from engine.testing.kill_tests.job_chaos.accesses import record_accesses
from engine.testing.kill_tests.job_chaos.fault_plan import PUBLISH_POINTS, SOCKET_PAIRS, ZEROMQ
from engine.testing.kill_tests.job_chaos.native_accesses import install_filter
from engine.testing.kill_tests.job_chaos.variation import (
    Variation,
    VariedWorker,
    keep_hash_seed,
    set_clock_and_random,
)

SETTINGS = "_ENGINE_JOB_CHAOS"
"""Name of the environment variable that passes the settings of a test run to its workers."""
DEFINITION = "definition"
"""Name of the file in a run's folder through which the coordinator reports the identity of the
job's code and inputs (`JobRun.definition`). They may be too large for a packet."""
FALLBACK = "fallback"
"""Name of the file in a run's folder through which the coordinator reports why it ran a step
without workers (`JobRun.fallback`)."""
LISTENER = "listener"
"""Key of the packet that carries the descriptor for a `NativeRecorder`."""
TEXT_MAX = 4000
"""Maximum number of characters of an error's message, and of its traceback, that the coordinator
reports to the test."""

_TRANSPORTS = {ZEROMQ: start_with_zeromq, SOCKET_PAIRS: start_with_socket_pairs}
_allow_inline, _worker_main = runners._allow_inline, worker.main


@cache
def _channel(descriptor: int) -> socket.socket:
    return socket.socket(fileno=descriptor)


def _send(channel: int, packet: dict[str, Any], descriptor: int) -> None:
    send_packet(_channel(channel), json.dumps(packet).encode(), [descriptor])


def _reach(point: str, amount: int = 1, **details: Any) -> None:
    """Tell the test process that `amount` tasks have passed `point`, a named place at which it may
    inject a fault. Then wait until it lets this process continue."""
    settings = json.loads(os.environ[SETTINGS])
    packet = {"point": point, "step": settings["step"], "pid": os.getpid(), "amount": amount}
    answer, theirs = os.pipe()
    _send(settings["channel"], packet | details, theirs)
    os.close(theirs)
    os.read(answer, 1)
    os.close(answer)


def _prepare_process(folder: str, variation: Variation | None) -> None:
    """Prepare this process for a test run, before it imports the job. With a `variation`, install
    its virtual clock and random seed. Without one, start recording in `folder` which files and
    servers the job's own code uses."""
    if variation is None:
        record_accesses(folder)
    else:
        set_clock_and_random(variation)


# --- coordinator ---------------------------------------------------------------------------------


def run_coordinator(
    request: Request, channel: int, variation: Variation | None, transport: str
) -> None:
    """Run a job's coordinator in this process, and report its success or error to the test process.
    This patches modules, so the process must exit afterwards."""

    folder = os.path.dirname(request.out)

    def run_step(step: Request, output: OutputDirectory, resume: bool, start: float) -> Summary:
        settings = {"channel": channel, "step": step.step[0], "variation": variation}
        os.environ[SETTINGS] = json.dumps(settings | {"folder": folder})
        assert step.workers is not None
        return runners._run_on_workers(
            step, output, resume, start, step.workers, _TRANSPORTS[transport]
        )

    def allow_inline(step: Request, error: NotForWorkers) -> None:
        _allow_inline(step, error)
        with open(os.path.join(folder, FALLBACK), "w", encoding="ascii") as file:
            json.dump(error.cause, file)
        _reach(FALLBACK)

    os.set_inheritable(channel, True)
    vars(runners).update(run_local=run_step, _allow_inline=allow_inline)
    vars(worker)["main"] = run_zeromq_worker
    vars(coordinator)["CoordinatorEnvironment"] = _ZeroMQEnvironment
    vars(forked_environment).update(
        ForkedEnvironment=_SocketPairEnvironment, run_tasks=run_socket_pair_worker
    )
    vars(inline_environment).update(
        InlineEnvironment=_InlineEnvironment, make_executor=_make_executor
    )
    if variation is not None:
        keep_hash_seed(variation.hash_seed)
    elif (listener := install_filter()) is not None:
        _send(channel, {LISTENER: True}, listener)
        os.close(listener)
    _prepare_process(folder, variation)
    _hide_descriptors()
    result: dict[str, Any] = {"error": None}
    try:
        client.run(request)
    except EngineError as error:
        detail = "\n".join(getattr(error, "__notes__", ()))[-TEXT_MAX:]
        result = {"error": str(error)[:TEXT_MAX], "exit_code": error.exit_code, "detail": detail}
    with unnamed_file("result") as file:
        file.write(json.dumps(result).encode())
        file.flush()
        file.seek(0)
        _send(channel, {}, file.fileno())


def _hide_descriptors() -> None:
    """Hide the test's own files and sockets from the engine's check of whether workers can be
    forked from the coordinator."""
    own = set(list_descriptors())
    vars(program_copy)["list_descriptors"] = lambda: [
        one for one in list_descriptors() if one not in own
    ]


class _CoordinatorPoints(JobEnvironment):
    """Mixin that makes a coordinator's environment stop at the points where the test may inject a
    fault."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        extra = dict(self.plan.planned.extra)
        definition: dict[str, Any] = {"": (extra.get("source"), extra.get("modules"))}
        for entry in self.plan.inputs:
            if is_local(entry.path) or not entry.is_stream:
                definition[entry.path] = entry.identity
        folder = json.loads(os.environ[SETTINGS])["folder"]
        with open(os.path.join(folder, DEFINITION), "w", encoding="ascii") as file:
            json.dump(definition, file)
        _reach("plan journaled", is_stream=isinstance(self.plan.job, Stream))

    def poll(self, frames: int, size: int) -> list[Event]:
        events = super().poll(frames, size)  # type: ignore[safe-super]
        reports = [event.message for event in events if isinstance(event, Received)]
        if count := sum(isinstance(report, messages.Scanned) for report in reports):
            _reach("split reported", count)
        return events

    def write(self, writes: Sequence[Write]) -> int:
        ticket = super().write(writes)
        records = [write.record for write in writes]
        runs = [record for record in records if isinstance(record, messages.RunAccepted)]
        if runs:
            empty = sum(messages.Counters(*run.counters).empty_tasks for run in runs)
            _reach("run journaled", sum(len(run.tasks) for run in runs) - empty)
        if count := sum(isinstance(record, messages.OutputAccepted) for record in records):
            _reach("part journaled", count)
        return ticket

    def send(self, sends: Iterable[Send]) -> None:
        for send in sends:
            super().send([send])  # type: ignore[safe-super]
            if isinstance(send.message, messages.Reduce):
                _reach("partition assigned")

    def crash_point(self, name: str) -> None:
        if name in PUBLISH_POINTS:
            _reach(name)


class _ZeroMQEnvironment(_CoordinatorPoints, coordinator.CoordinatorEnvironment):
    pass


class _SocketPairEnvironment(_CoordinatorPoints, forked_environment.ForkedEnvironment):
    def crash_point(self, name: str) -> None:
        # A job that is resumed after its last task starts no workers, but a fault may wait for
        # one. It gets an idle worker that the scheduler does not know, as it does with ZeroMQ.
        if name == PUBLISH_POINTS[0] and not self._children:
            self.spawn(0)
            self._events.pop()  # its `Join`
        super().crash_point(name)


class _InlineEnvironment(_CoordinatorPoints, inline_environment.InlineEnvironment):
    pass


# --- workers -------------------------------------------------------------------------------------


def run_zeromq_worker(node: int, address: str, arguments: tuple[Any, ...]) -> None:
    _prepare_worker(node)
    _worker_main(node, address, arguments)


def run_socket_pair_worker(channel: int, page_file: int, node: int, threads: int) -> None:
    _prepare_worker(node)
    run_tasks(channel, page_file, node, threads)


def _prepare_worker(node: int) -> None:
    """Make this worker stop at the points for faults, and apply the conditions of the experiment,
    if the run is one."""
    settings = json.loads(os.environ[SETTINGS])
    os.set_inheritable(settings["channel"], False)
    _reach("worker started", node=node)
    variation = Variation(*settings["variation"]) if settings["variation"] else None
    _prepare_process(settings["folder"], variation)
    vars(worker_start)["make_executor"] = _make_executor


def _make_executor(config: messages.JobConfig, page: memoryview, job: Job) -> Executor:
    settings = json.loads(os.environ[SETTINGS])
    executor = make_executor(config, page, job)
    if settings["variation"] is not None:
        VariedWorker(Variation(*settings["variation"]), settings["step"], executor)
    _add_points(executor)
    if isinstance(executor, PythonExecutor):
        _ignore_counters_of_combine(executor)
    return executor


def _add_points(executor: Executor) -> None:
    scan, commit, reduce = executor.scan, executor.commit, executor.reduce
    write_part = executor._write_part

    def scan_at_points(task: messages.Map) -> messages.Scanned:
        _reach("split received")
        before = executor._bytes
        report = scan(task)
        # How many splits after the end of a stream are read depends on the timing.
        is_surplus = task.chunk_bytes and task.start and executor._bytes == before
        _reach("split read", split=None if is_surplus else task.task)
        return report

    def commit_at_point() -> messages.Committed | None:
        if (report := commit()) is not None:
            _reach("run written", len(report.attempts))
        return report

    def write_at_point(*arguments: Any) -> Any:
        _reach("runs opened")
        return write_part(*arguments)

    def reduce_at_point(task: messages.Reduce) -> messages.Reduced:
        report = reduce(task)
        _reach("part written")
        return report

    vars(executor).update(
        scan=scan_at_points,
        commit=commit_at_point,
        _write_part=write_at_point,
        reduce=reduce_at_point,
    )


def _ignore_counters_of_combine(executor: PythonExecutor) -> None:
    """Discard what `combine` adds to the job's counters. It may be called any number of times, so
    these counts would differ between runs."""
    combine = executor._combine

    def combine_uncounted(function: Callable[..., Any]) -> None:
        before = job_counters(executor.job).copy()
        combine(function)
        restore_counters(executor.job, before)

    vars(executor)["_combine"] = combine_uncounted
    if isinstance(executor, StreamExecutor):
        executor.counted_commands.remove("combine")
