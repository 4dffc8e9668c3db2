"""Slow log: requests that took long, and what they waited for, like the SLOWLOG of Redis.

Writes that arrive together share a log entry, and reads share a read-index round. So only arrival
times are recorded for each batch, and a few more times for each entry or round. When a batch is
complete, one comparison shows whether it was slow, and only then its frames are decoded.
The same times fill the latency histograms, with one addition for each arrival time.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from codecs import getincrementaldecoder
from collections import deque
from collections.abc import Sequence
from itertools import islice

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import count_requests
from engine.kv import commands
from engine.kv.validation import UNPACK_ERRORS
from engine.replica.client_messages import SlowRequest
from engine.runtime.histogram import DurationHistogram
from engine.sansio import SECOND, Link, Nanos

SLOW_AFTER: Nanos = SECOND // 10
"""Requests that take longer, from arrival to response, are slow."""
SLOWLOG_MAX = 32
KEY_BYTES = 64
"""Length at which logged keys are cut."""
TIME_RESOLUTION: Nanos = SECOND // 10_000
"""Resolution of arrival times: requests that arrive within this interval share one timestamp."""

QUEUE, DISK, MAJORITY, APPLYING = "earlier requests", "its disk", "a majority", "applying"
DONE, NOT_DONE, UNKNOWN = "done", "not done", "unknown"
UNKNOWN_VERB = "?"
"""Verb of a request that cannot be decoded."""

Frames = Sequence[tuple[Link, bytes]]


class Arrivals:
    """Arrival times of the frames (batches of requests) in a queue: `counts[n]` frames had arrived
    by `times[n]`."""

    def __init__(self) -> None:
        self.counts: list[int] = []
        self.times: list[Nanos] = []

    def add(self, count: int, now: Nanos) -> None:
        """Record that the queue has grown to `count` frames (batches of requests) by the time
        `now`."""
        if self.times and (count == self.counts[-1] or now - self.times[-1] < TIME_RESOLUTION):
            self.counts[-1] = count
        elif count:
            self.counts.append(count)
            self.times.append(now)


class InFlight:
    """Timing of a batch of request frames that share one log entry or one read-index round. The
    frames may be answered in several parts.

    `arrivals` has their arrival times, and `sent_at` is when the batch was proposed. `synced_at` is
    when a batch of writes reached this replica's disk, or 0 before that.
    """

    def __init__(self, arrivals: Arrivals, sent_at: Nanos) -> None:
        self.arrivals, self.sent_at = arrivals, sent_at
        self.index = 0
        self.synced_at: Nanos = 0
        self.done_count = 0
        """Number of frames (batches of requests) that have been answered."""

    def arrived_at(self, n: int) -> Nanos:
        """Return the arrival time of a frame that is not answered yet; `n` = 0 is the first such
        frame."""
        times = self.arrivals.times
        position = bisect_right(self.arrivals.counts, self.done_count + n)
        return times[position] if position < len(times) else self.sent_at

    def count_before(self, time: Nanos) -> int:
        """Return how many frames (batches of requests) arrived before `time` and are not answered
        yet."""
        position = bisect_left(self.arrivals.times, time)
        return max(0, self.arrivals.counts[position - 1] - self.done_count) if position else 0

    def count_latencies(
        self, histogram: DurationHistogram, answers: Sequence[bytes], requests: int, now: Nanos
    ) -> Nanos:
        """Add the latencies of the frames that are now answered to `histogram`, and return the
        longest. `answers` has one item for each frame. `requests` is the total number of requests
        in them, or -1 if it is unknown."""
        times, counts = self.arrivals.times, self.arrivals.counts
        if len(times) == 1 and requests >= 0:
            histogram.observe(longest := now - times[0], requests)
            return longest
        start, done, size = 0, self.done_count, len(answers)
        # The whole batch is answered, and each frame has one request.
        if not done and times and requests == size == counts[-1]:
            for n, end in enumerate(counts):
                histogram.observe(now - times[n], end - start)
                start = end
            return now - times[0]
        # Frames that were queued again have no arrival time.
        for count, time in zip((*counts, done + size), (*times, self.sent_at), strict=True):
            if (end := count - done) > start:
                histogram.observe(now - time, count_requests(answers[start:end]))
                start = end
        return now - self.arrived_at(0)


class SlowLog:
    """Log of the most recent slow requests, and their total number. `now` is the start time of the
    current loop iteration."""

    def __init__(self, threshold: Nanos = SLOW_AFTER) -> None:
        self.threshold = threshold
        self.now: Nanos = 0
        self.writes, self.reads = Arrivals(), Arrivals()
        """Arrival times of the write frames and the read frames that are still queued."""
        self.entry, self.read_round = InFlight(Arrivals(), 0), InFlight(Arrivals(), 0)
        """Timing of the log entry and of the read-index round that are in flight."""
        self.entries: deque[tuple[Nanos, SlowRequest]] = deque(maxlen=SLOWLOG_MAX)
        """The logged slow requests, each with the time at which it ended. Their `ago_ms` is filled
        in when the log is read."""
        self._logged_requests: deque[tuple[bytes, int]] = deque(maxlen=SLOWLOG_MAX)
        """Session and sequence of the logged requests, to recognize retries."""
        self.count = 0
        """Number of slow requests, including retries."""
        self.write_durations, self.read_durations = DurationHistogram(), DurationHistogram()
        """Latencies of all answered requests."""

    def on_arrivals(self, writes: int, reads: int) -> None:
        """Record how many frames (batches of requests) of `writes` and of `reads` are queued now.
        Those that are new count as having arrived now."""
        self.writes.add(writes, self.now)
        self.reads.add(reads, self.now)

    def entry_proposed(self) -> None:
        """Record that all waiting writes were proposed as an entry."""
        self.entry, self.writes = InFlight(self.writes, self.now), Arrivals()

    def read_round_started(self) -> None:
        """Record that a read-index round for all waiting reads has started."""
        self.read_round, self.reads = InFlight(self.reads, self.now), Arrivals()

    def on_entry_progress(self, index: int, synced_index: int) -> None:
        """Record the `index` of the log entry whose writes are being timed. If `synced_index` has
        just reached it, also record the current time as the moment at which the entry was on this
        replica's disk."""
        entry = self.entry
        entry.index = index
        if not entry.synced_at and synced_index >= index:
            entry.synced_at = self.now

    def on_writes_ended(
        self,
        frames: Frames,
        answers: Sequence[bytes] | None,
        synced_index: int,
        now: Nanos,
        requests: int = -1,
    ) -> None:
        """Record the latencies of writes that have ended, and log them if they were slow. `answers`
        is None if their outcome is unknown. `requests` is the number of requests in the frames, or
        -1 if the caller does not know it."""
        if answers is None:
            longest = now - self.entry.arrived_at(0)
        else:
            longest = self.entry.count_latencies(self.write_durations, answers, requests, now)
        if longest > self.threshold:
            ended = UNKNOWN if answers is None else DONE
            self._log(self.entry, frames, answers, self._write_waits(synced_index), ended, now)
        self.entry.done_count += len(frames)

    def on_reads_ended(
        self, frames: Frames, answers: Sequence[bytes] | None, now: Nanos, requests: int = -1
    ) -> None:
        """Record the latencies of answered reads, and log slow reads, also rejected ones. `answers`
        is None if the reads were rejected. `requests` is the number of requests in the frames, or
        -1 if the caller does not know it."""
        if answers is None:
            longest = now - self.read_round.arrived_at(0)
        else:
            longest = self.read_round.count_latencies(self.read_durations, answers, requests, now)
        if longest > self.threshold:
            ended = NOT_DONE if answers is None else DONE
            waits = {MAJORITY: self.now - self.read_round.sent_at}
            self._log(self.read_round, frames, answers, waits, ended, now)
        self.read_round.done_count += len(frames)

    def recent(self, now: Nanos) -> tuple[SlowRequest, ...]:
        """Return the logged requests, the newest last."""
        return tuple([entry._replace(ago_ms=_ms(now - time)) for time, entry in self.entries])

    # --- waiting times ----------------------------------------------------------------------------

    def _write_waits(self, synced_index: int) -> dict[str, Nanos]:
        """Return how long the writes waited for the disk and for a majority. An entry that was
        committed before it was on our own disk did not wait for the disk."""
        entry = self.entry
        synced_at = entry.synced_at or (self.now if synced_index >= entry.index else entry.sent_at)
        return {DISK: synced_at - entry.sent_at, MAJORITY: self.now - synced_at}

    # --- log entries ------------------------------------------------------------------------------

    def _log(
        self,
        in_flight: InFlight,
        frames: Frames,
        answers: Sequence[bytes] | None,
        waits: dict[str, Nanos],
        ended: str,
        now: Nanos,
    ) -> None:
        """Add one record to the slow log for those requests in `frames` that took longer than the
        threshold.

        The record has their count and the details of the first one that is not a retry of an
        already logged request; if all are retries, no record is added. Malformed frames, which have
        an empty answer, and the probes of clients are not counted.
        """
        late_positions = range(min(in_flight.count_before(now - self.threshold), len(frames)))
        slow = [position for position in late_positions if answers is None or answers[position]]
        slow = [position for position in slow if not commands.is_probe(frames[position][1])]
        count = count_requests([frames[position][1] for position in slow])
        self.count += count
        with_requests = (position for position in slow if count_requests((frames[position][1],)))
        for position in islice(with_requests, SLOWLOG_MAX):
            link, frame = frames[position]
            session, sequence, verb, key = first_request(frame)
            if not session or (session, sequence) not in self._logged_requests:
                break
        else:
            return
        self._logged_requests.append((session, sequence))
        arrived_at = in_flight.arrived_at(position)
        waits = {QUEUE: in_flight.sent_at - arrived_at, **waits, APPLYING: now - self.now}
        cause = max(waits, key=lambda cause: waits[cause])
        self.entries.append((now, SlowRequest(
            self.count, 0, _ms(now - arrived_at), verb, key[:KEY_BYTES], len(key) > KEY_BYTES,
            client_name(link), session[-4:].hex(), cause, ended, count - 1,
        )))  # fmt: skip


def format_key(key: bytes, cut: bool) -> str:
    """Format a key as printable text, with unprintable bytes escaped. If `cut` is set, the key was
    truncated, and "…" is appended."""
    decoder = getincrementaldecoder("utf-8")("backslashreplace")
    text = decoder.decode(key.replace(b"\\", b"\\\\"), final=not cut)
    escaped = "".join(map(_escape, text))
    return f"{escaped}…" if cut else escaped


def _escape(character: str) -> str:
    if character.isprintable():
        return character
    if "\x80" <= character <= "\xff":  # \xNN stands for a byte that is not UTF-8
        return f"\\u{ord(character):04x}"
    return repr(character)[1:-1]


def _ms(nanos: Nanos) -> int:
    return nanos * 1000 // SECOND


def first_request(frame: bytes) -> tuple[bytes, int, str, bytes]:
    """Return (session, sequence, verb, key) of the first request in a frame. Missing or malformed
    parts get default values."""
    try:
        request = msgpack.unpackb(frame, use_list=False, max_ext_len=0)[1]
    except (*UNPACK_ERRORS, IndexError, KeyError):
        request = ()
    session, sequence = b"", 0
    if type(request) is not tuple:
        request = ()
    elif len(request) > 1 and type(request[0]) is bytes and type(request[1]) is int:  # a write
        session, sequence, *request = request
        session = session[: commands.SESSION_BYTES]
    op, *arguments = request or (None,)
    row = commands.OPERATIONS.get(op) if type(op) is int else None
    return session, sequence, row.name if row else UNKNOWN_VERB, _key(arguments)


def _key(arguments: Sequence[object]) -> bytes:
    """Return the key to show in the slow log for a command with these arguments: its first
    argument, or the first key in a transaction; b"" if it has none."""
    for argument in arguments:
        if type(argument) is bytes:
            return argument
        if type(argument) is not tuple:
            break
        for part in argument:
            if type(part) is tuple:
                return next((item for item in part if type(item) is bytes), b"")
    return b""


def client_name(link: Link) -> str:
    """Return the authenticated name of a client, or else its role and number."""
    if link.node < 0:
        return link.principal or f"{link.role} behind a follower"
    return link.principal or (f"{link.role} {link.node}" if link.node else link.role)
