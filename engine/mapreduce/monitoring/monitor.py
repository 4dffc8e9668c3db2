"""Monitor: records what happens in a job, for the status page and the report.

Passed as `Request.monitor`, it sees the inputs and outputs of the scheduler in every step of a
pipeline, and changes nothing. `status` returns plain data of bounded size, whose keys are
documented in `docs/jobs/running.md`. It is used by one thread, that of the job.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from time import monotonic, thread_time, time
from typing import TYPE_CHECKING, Any

from engine.mapreduce import messages
from engine.mapreduce.monitoring.progress_meter import ProgressMeter, accepted_reports
from engine.mapreduce.monitoring.timeline import Span, Timeline
from engine.mapreduce.monitoring.worker_usage import WorkerUsage
from engine.mapreduce.scheduling.attempts import MAP, REDUCE
from engine.mapreduce.scheduling.failure_tracker import describe_exit
from engine.sansio import Event, ProcessExited, Ready, Received

if TYPE_CHECKING:
    from engine.mapreduce.request import Summary

PUBLISH_SECONDS = 0.25
"""Interval at which the status is passed to the listener, such as the status page. It is also
passed whenever a task is sent."""
PUBLISH_SHARE = 0.02
"""Largest fraction of a core that may be spent on building the status for the listener."""
PUBLISH_BURST_SECONDS = 0.05
"""CPU time that status updates may use in a burst, before `PUBLISH_SHARE` slows them down."""
ERRORS_MAX = 50
SAMPLES_MAX = 50
COUNTERS_MAX = 1000
DEAD_WORKERS_MAX = 64
RATES_MAX = 240
TEXT_MAX = 8000
"""Characters of an error message or a traceback that are kept in the status."""

Status = dict[str, Any]


class Monitor:
    """Observer of one job or pipeline. `listener` receives the status several times a second."""

    def __init__(self, job: str, output: str, on: str = "") -> None:
        self.listener: Callable[[Status], None] | None = None
        self._started_at = monotonic()
        self._ended_after: float | None = None
        self._fields: Status = {
            "format": "engine job status 1",
            "job": job,
            "output": output,
            "on": "spark" if on.startswith(("spark", "sc:")) else "local",
            "started_at": round(time(), 3),
            "phase": "running" if on.startswith(("spark", "sc:")) else "starting",
            "step": 1,
            "step_count": 1,
            "fraction": 0.0,
            "seconds_left": None,
            "bytes_done": 0,
            "bytes_total": 0,
            "mb_per_second": 0.0,
            "summary": None,
            "error": None,
            "warnings": [],
        }
        self._meter: ProgressMeter | None = None
        self._bytes_read: Callable[[], int] = int
        self._steps: list[Status] = []
        self._totals: Status = {}
        """Deaths, skipped records and counters from the final summary. Once they are set, the
        status shows them instead of the sums over the steps."""
        self._timeline = Timeline()
        self._workers: dict[int, Status] = {}
        self._usage = WorkerUsage()
        self._errors: deque[Status] = deque(maxlen=ERRORS_MAX)
        self._samples: list[str] = []
        self._read: list[tuple[float, int]] = [(0.0, 0)]
        """Up to `RATES_MAX` samples of (seconds, input bytes read until then), for the chart of the
        throughput."""
        self._read_interval = PUBLISH_SECONDS
        self._published_at = self._busy_until = -PUBLISH_SECONDS

    @property
    def has_begun(self) -> bool:
        """Return whether the job has got past planning, so that its scheduler has started."""
        return bool(self._steps)

    def _now(self) -> float:
        return monotonic() - self._started_at if self._ended_after is None else self._ended_after

    # --- the job's loop ---

    def begin_step(
        self,
        meter: ProgressMeter,
        bytes_read: Callable[[], int],
        is_local: Callable[[int, int], bool],
    ) -> None:
        """Start to observe a job, or the next step of a pipeline.

        `bytes_read` and `is_local` are the methods of that step's `JobEnvironment`.
        """
        self._meter, self._bytes_read = meter, bytes_read
        step, self._fields["step_count"] = meter.plan.request.step
        self._fields["step"] = step
        self._usage.begin_step(step, is_local)
        name = type(meter.plan.job).__name__
        self._steps.append({"step": step, "name": name, "start": round(self._now(), 3)})
        self._update_step()
        self._add_rate(self._now())

    def observe(self, events: Sequence[Event], ready: Ready) -> None:
        """Update the status after one iteration of the scheduler, from the `events` that the
        scheduler has received and the actions (`ready`) that it has decided on."""
        now = self._now()
        exits: dict[int, str] = {}
        for event in events:
            if isinstance(event, Received):
                self._on_message(now, event.link.node, event.message)
            elif isinstance(event, ProcessExited):
                exits[event.process] = describe_exit(event.code)
        for _, report in accepted_reports(events, ready):
            numbers = (
                report.attempts if isinstance(report, messages.Committed) else [report.attempt]
            )
            for number in numbers:
                self._timeline.close(number, now, "done")
            self._samples += report.samples[: SAMPLES_MAX - len(self._samples)]
        died = self._update_workers(now, exits)
        self._close_revoked(now, died, ready)
        if self._meter is not None and self._meter.scheduler.outcome is not None:
            self._discard_all(now)
        for link, message in ready.sends:
            if isinstance(message, messages.Map):
                self._start(now, link.node, message.attempt, MAP, message.task)
            elif isinstance(message, messages.Reduce):
                self._start(now, link.node, message.attempt, REDUCE, message.partition)
        # Workers exit soon after the outputs are published.
        if self._usage.is_due(now) or any(type(job.work) is messages.Publish for job in ready.jobs):
            self._sample_usage(now)
        if now - self._read[-1][0] >= self._read_interval:
            self._add_rate(now)
        # With --on inline, no iteration follows until the task that was just sent has ended.
        if ready.sends or now - self._published_at >= PUBLISH_SECONDS:
            self._publish(now)

    def end_step(self) -> None:
        """Record the final figures of the current job or pipeline step, and stop observing it."""
        now = self._now()
        self._discard_all(now)
        self._update_step()
        self._add_rate(now)
        self._sample_usage(now)
        self._usage.end_step()
        self._meter = None
        for worker in self._workers.values():
            worker["alive"] = False
        self._publish(now)

    def _sample_usage(self, now: float) -> None:
        self._usage.sample(now, [node for node, one in self._workers.items() if one["alive"]])

    def _discard_all(self, now: float) -> None:
        for number in reversed([*self._timeline.open]):
            self._timeline.close(number, now, "discarded")

    def _on_message(self, now: float, node: int, message: object) -> None:
        if isinstance(message, messages.Join):
            pid = message.pid or os.getpid()
            self._workers[node] = {"node": node, "pid": pid, "alive": False, "died_at": None}
            self._usage.add(now, node, pid)
        elif isinstance(message, messages.Scanned | messages.Reduced):
            self._timeline.reported(message.attempt, now)
        elif isinstance(message, messages.Committed):
            self._timeline.committed(message.attempts, now)
        elif isinstance(message, messages.Failed) and (
            message.attempt == 0 or message.attempt in self._timeline.open
        ):
            self._add_error(now, "task", node, message.text, message.detail)
            self._timeline.close(message.attempt, now, "failed")

    def _start(self, now: float, node: int, number: int, kind: str, task: int) -> None:
        assert self._meter is not None
        rivals = self._meter.scheduler.attempts.live_attempts(kind, task)
        backup = any(rival.number < number for rival in rivals)
        span = Span(self._fields["step"], node, kind, task, now, now, "running", backup)
        self._timeline.start(number, span)

    def _update_workers(self, now: float, exits: dict[int, str]) -> set[int]:
        """Ask the scheduler's pool which workers are alive, and update the status. Return the
        numbers of the workers that have died or stopped responding in this iteration."""
        assert self._meter is not None
        states, died = self._meter.scheduler.pool.workers, set()
        for node, worker in self._workers.items():
            state = states.get(node)  # None: a worker of an earlier step
            was_alive, worker["alive"] = worker["alive"], state is not None and state.usable
            if worker["alive"]:
                worker["died_at"] = None
            elif was_alive:
                died.add(node)
        for node in sorted(died):
            self._on_death(now, node, exits.get(node, ""))
        return died

    def _on_death(self, now: float, node: int, cause: str) -> None:
        assert self._meter is not None
        worker = self._workers[node]
        worker["died_at"] = round(now, 3)
        self._usage.on_death(node)
        what = f"died ({cause})" if cause else "stopped responding or exceeded a time limit"
        text = f"worker {node} (pid {worker['pid']}) {what}"
        for span in self._timeline.open.values():
            if span.node == node and span.outcome == "running":
                describe = self._meter.scheduler.config.describe_split
                task = describe(span.task) if span.kind == MAP else f"partition {span.task}"
                text += f" while it worked on {task}"
                break
        self._add_error(now, "death", node, text, "")
        dead = [number for number, one in self._workers.items() if one["died_at"] is not None]
        busy = {span.node for span in self._timeline.open.values()}
        for oldest in dead[:-DEAD_WORKERS_MAX]:
            if oldest not in busy and self._workers[oldest]["died_at"] < worker["died_at"]:
                del self._workers[oldest]
                self._timeline.forget(oldest)
                self._usage.forget(oldest)

    def _close_revoked(self, now: float, died: set[int], ready: Ready) -> None:
        """End the timeline's bars for attempts that the scheduler has given up, because their
        worker died or another copy of the task won."""
        assert self._meter is not None
        attempts, spans = self._meter.scheduler.attempts, self._timeline.open
        sent = sum(isinstance(send.message, messages.Map | messages.Reduce) for send in ready.sends)
        if len(spans) + sent <= len(attempts.current) - len(attempts.superseded):
            return
        live = attempts.current.keys() - attempts.superseded
        # The newest first, so that a split that waited behind another one counts as not begun.
        for number in sorted(spans.keys() - live, reverse=True):
            self._timeline.close(number, now, "lost" if spans[number].node in died else "discarded")

    def _add_error(self, now: float, kind: str, node: int | None, text: str, detail: str) -> None:
        error = {"kind": kind, "seconds": round(now, 3), "step": self._fields["step"], "node": node}
        self._errors.append(error | {"text": _shorten(text), "detail": _shorten(detail)})

    def _add_rate(self, now: float) -> None:
        earlier = sum(step["bytes_read"] for step in self._steps[:-1])
        self._read.append((now, earlier + self._bytes_read()))
        if len(self._read) > RATES_MAX:
            self._read = [*self._read[:-1:2], self._read[-1]]
            self._read_interval *= 2

    def _publish(self, now: float) -> None:
        """Pass the current status to the listener, unless status updates have used up their share
        of CPU time."""
        if self.listener is None or now < self._busy_until - PUBLISH_BURST_SECONDS / PUBLISH_SHARE:
            return
        started_at = thread_time()
        self.listener(self.status())
        self._published_at = now
        self._busy_until = max(now, self._busy_until) + (thread_time() - started_at) / PUBLISH_SHARE

    # --- the end of the job ---

    def finish(self, summary: Summary, result: Status) -> None:
        """Record that the job has succeeded; `result` is the summary as JSON."""
        self._ended_after = self._now()
        self._fields |= {"phase": "done", "fraction": 1.0, "seconds_left": None, "summary": result}
        self._fields |= {"warnings": list(summary.warnings), "output": summary.output}
        self._fields |= {"bytes_done": summary.bytes, "bytes_total": summary.bytes}
        self._fields["mb_per_second"] = result["mb_per_second"]
        self._totals = {"deaths": summary.deaths, "skipped": summary.skipped}
        self._totals["counters"] = summary.counters
        self._samples = list(dict.fromkeys([*self._samples, *summary.samples]))[:SAMPLES_MAX]

    def fail(self, error: BaseException) -> None:
        """Record that the job has ended with an exception, or was interrupted."""
        self._ended_after = now = self._now()
        if isinstance(error, KeyboardInterrupt):
            self._fields |= {"phase": "interrupted", "seconds_left": None}
            return
        text = _shorten(str(error) or type(error).__name__)
        self._fields |= {"phase": "failed", "seconds_left": None, "error": text}
        if all(one["text"] != text for one in self._errors):
            self._add_error(now, "job", None, text, "\n".join(getattr(error, "__notes__", ())))

    # --- status ---

    def _update_step(self) -> None:
        """Update the status with the progress and the counters of the job or pipeline step that is
        running."""
        meter = self._meter
        if meter is None:
            return
        estimate, progress = meter.estimate(monotonic()), meter.scheduler.status()
        job_state, left = meter.scheduler.job_state, estimate.seconds_left
        self._fields |= {
            # The job ends with `finish` or `fail`: further steps may follow this scheduler.
            "phase": self._fields["phase"] if meter.scheduler.outcome else estimate.phase,
            "fraction": round(estimate.fraction, 4),
            "seconds_left": None if left is None else round(left, 3),
            "bytes_done": estimate.bytes_done,
            "bytes_total": meter.bytes_total,
            "mb_per_second": round(estimate.bytes_per_second / 1e6, 3),
        }
        self._steps[-1] = self._steps[-1] | {
            "end": round(self._now(), 3),
            "splits": progress.tasks,
            "splits_done": progress.tasks_done,
            "partitions": progress.partitions,
            "partitions_done": progress.partitions_done,
            "partition_bytes": list(meter.partition_bytes),
            "bytes_read": self._bytes_read(),
            "task_seconds": self._timeline.task_seconds(self._fields["step"]),
            "records": job_state.counters().records,
            "skipped": job_state.skipped_count,
            "deaths": progress.deaths,
            "counters": _first_counters(job_state.job_counters()),
        }

    def status(self) -> Status:
        """Return the state of the job as data for JSON."""
        self._update_step()
        now = self._now()
        counters = Counter[str]()
        for step in self._steps:
            counters.update(step["counters"])
        rates = [
            [round(end, 3), round(max(0, after - before) / (end - start) / 1e6, 3)]
            for (start, before), (end, after) in zip(self._read, self._read[1:], strict=False)
            if end > start
        ]
        return self._fields | {
            "seconds": round(now, 3),
            "deaths": self._totals.get("deaths", sum(step["deaths"] for step in self._steps)),
            "skipped": self._totals.get("skipped", sum(step["skipped"] for step in self._steps)),
            "counters": _first_counters(self._totals.get("counters", counters)),
            "workers": [dict(self._workers[node]) for node in sorted(self._workers)],
            "processes": self._usage.as_json(),
            "steps": list(self._steps),
            "timeline": [_span_json(span) for span in self._timeline.spans(now)],
            "rates": rates,
            "errors": list(self._errors),
            "samples": [_shorten(sample) for sample in self._samples],
        }


def _span_json(span: Span) -> Status:
    return span._asdict() | {"start": round(span.start, 4), "end": round(span.end, 4)}


def _first_counters(counters: Mapping[str, int]) -> dict[str, int]:
    return {name: counters[name] for name in sorted(counters)[:COUNTERS_MAX]}


def _shorten(text: str) -> str:
    """Cut the middle out of a text that is longer than `TEXT_MAX` characters."""
    half = TEXT_MAX // 2
    return text if len(text) <= TEXT_MAX else f"{text[:half]} … {text[-half:]}"
