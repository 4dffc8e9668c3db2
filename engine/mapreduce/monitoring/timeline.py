"""Timeline of a job: which worker ran which task when, and with what outcome.

A worker runs its tasks one after another, so an attempt begins when it was sent or when the worker
has reported the one before, whichever is later. Times are seconds since the start of the job. When
there are too many spans, neighbours of the same kind are merged, so the size is bounded.
"""

from __future__ import annotations

from collections.abc import Iterable

from engine.record import Record

SPANS_MAX = 1000
"""Number of bars (spans) to which a timeline is reduced by merging neighbours. Up to twice as many
accumulate before the next merge."""


class Span(Record):
    """Time that a worker has spent on one attempt, or on several that were merged."""

    step: int
    node: int
    kind: str
    """What the worker did: "map", "commit" (writing a run file) or "reduce"."""
    task: int
    """Number of the split or partition. If several spans were merged, it is that of the first."""
    start: float
    end: float
    outcome: str
    """One of "running", "uncommitted", "done", "failed", "lost" (its worker died) and "discarded"
    (nothing failed, but another copy has won or the job has ended)."""
    backup: bool = False
    """True if the attempt is a speculative copy: it began while another worker was running the same
    task."""
    tasks: int = 1


class Timeline:
    """Spans of all steps of a job. Attempts are identified by their numbers within a step."""

    def __init__(self) -> None:
        self.open: dict[int, Span] = {}
        """Spans of the current attempts, by number."""
        self._queues: dict[int, list[int]] = {}
        """For each worker, the attempts that it was sent and has not reported yet. It is running
        the first of them."""
        self._free_at: dict[int, float] = {}
        """Time of the last report of each worker."""
        self._durations: dict[tuple[int, str], list[float]] = {}
        """Seconds of the tasks that are done, by step and kind."""
        self._closed: list[Span] = []
        self._merge_at = 2 * SPANS_MAX

    def start(self, number: int, span: Span) -> None:
        """Record that the attempt `number` was sent to a worker at the time `span.start`."""
        self.open[number] = span
        self._queues.setdefault(span.node, []).append(number)

    def reported(self, number: int, now: float) -> None:
        """Record that a worker has finished working on an attempt. Whether its result is accepted
        is only known at `close`."""
        span = self.open.get(number)
        if span is not None and span.outcome == "running":
            self.open[number] = self._until(span, now)._replace(outcome="uncommitted")
            self._queues[span.node].remove(number)
            self._free_at[span.node] = now

    def committed(self, numbers: Iterable[int], now: float) -> None:
        """Record that a worker has written the output of the map attempts `numbers` to disk. The
        time since it finished the last of them becomes a bar of the kind "commit" in the timeline.
        """
        for number in numbers:
            self.reported(number, now)
        spans = [self.open[number] for number in numbers if number in self.open]
        if spans and (start := self._free_at[spans[0].node]) < now:
            first = spans[0]
            self._add(Span(first.step, first.node, "commit", first.task, start, now, "done"))
            self._free_at[first.node] = now

    def close(self, number: int, now: float, outcome: str) -> None:
        """Record the final outcome of an attempt. If its worker had not started it yet, the attempt
        gets no bar in the timeline."""
        span = self.open.pop(number, None)
        if span is None:
            return
        if span.outcome == "running":
            queue = self._queues[span.node]
            if queue[0] != number:
                queue.remove(number)
                return
            span = self._until(span, now)
            del queue[0]
            self._free_at[span.node] = now
        if outcome == "done":
            self._durations.setdefault((span.step, span.kind), []).append(span.end - span.start)
        if span.end > span.start or outcome != "discarded":
            self._add(span._replace(outcome=outcome))

    def forget(self, node: int) -> None:
        """Remove all spans of a worker from the timeline. It must have no running attempts."""
        self._closed = [span for span in self._closed if span.node != node]
        self._queues.pop(node, None)
        self._free_at.pop(node, None)

    def spans(self, now: float) -> list[Span]:
        """Return the timeline's bars, each the time that a worker has spent on a task, in the order
        of their starts. Those that are still running end `now`."""
        running = [self._until(self.open[q[0]], now) for q in self._queues.values() if q]
        waiting = [span for span in self.open.values() if span.outcome != "running"]
        if len(waiting) > SPANS_MAX:
            waiting = merge_spans(waiting)
        return sorted(self._closed + waiting + running, key=lambda span: span.start)

    def task_seconds(self, step: int) -> dict[str, list[float]]:
        """Return five durations for each kind of task in a step: the minimum, the three quartiles
        and the maximum."""
        found = {}
        for (number, kind), seconds in self._durations.items():
            if number == step:
                seconds.sort()
                found[kind] = [round(seconds[(len(seconds) - 1) * n // 4], 4) for n in range(5)]
        return found

    def _until(self, span: Span, now: float) -> Span:
        return span._replace(start=max(span.start, self._free_at.get(span.node, 0.0)), end=now)

    def _add(self, span: Span) -> None:
        self._closed.append(span)
        if len(self._closed) > self._merge_at:
            self._closed = merge_spans(self._closed)
            self._merge_at = len(self._closed) + SPANS_MAX


def merge_spans(spans: list[Span]) -> list[Span]:
    """Reduce the number of bars in a timeline by merging those of one worker and kind of task that
    begin in the same interval of time.

    The intervals are as short as `SPANS_MAX` allows. Bars with different outcomes are never merged,
    so a failure stays visible.
    """
    duration = max(span.end for span in spans) or 1.0
    intervals = SPANS_MAX
    while len(spans) > SPANS_MAX and intervals:
        merged: dict[tuple[object, ...], Span] = {}
        for span in spans:
            interval = int(span.start * intervals / duration)
            key = (span.step, span.node, span.kind, span.outcome, span.backup, interval)
            if (first := merged.get(key)) is not None:
                start, end = min(first.start, span.start), max(first.end, span.end)
                span = first._replace(start=start, end=end, tasks=first.tasks + span.tasks)
            merged[key] = span
        spans = list(merged.values())
        intervals //= 2
    return spans
