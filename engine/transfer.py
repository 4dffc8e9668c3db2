"""Pipelined transfer of large data, without I/O.

The receiver requests the data in parts, several at a time, and the sender answers in order on the
same connection. A late part is not requested again, since the link may only be slow. Instead the
receiver sends a *probe*, a request with a small answer. A part counts as lost only once a later
request or probe has been answered.
"""

from __future__ import annotations

from engine.sansio import NEVER, Nanos

WINDOW_BYTES = 4 << 20
"""Maximal number of bytes that a `Download` requests beyond those that it has received in order. It
fills a link of 400 Mbit/s with a round trip of 80 ms."""
PIPELINED_BYTES_MIN = 1 << 15
"""Length of the first part from which a `Download` requests several parts at a time."""
PROBE_OFFSET = 1 << 62
"""Offset from which the requests of a `Download` are probes."""


class Window:
    """Number of requests to keep in flight. It fills the link, but queues parts for only about one
    round trip, because other messages wait behind them."""

    def __init__(self) -> None:
        self.size = 2
        self._fastest: Nanos = NEVER

    def on_answer(self, took: Nanos, in_flight: int) -> None:
        """Adapt `size` to the time that a request took. `in_flight` is the number of requests that
        were unanswered when it was sent, including itself."""
        self._fastest = min(self._fastest, took)
        if took <= 2 * self._fastest:
            self.size = min(self.size + 1, max(self.size, 2 * in_flight))
        else:
            self.size = max(2, min(self.size, 2 * self._fastest * in_flight // took + 1))


class Download:
    """Receiver's side of the transfer of a byte string, whose parts are requested by their offsets.

    It ends after `size` bytes, or at an empty part. All parts but the last have the length of the
    first one, unless that is below `PIPELINED_BYTES_MIN`. A probe is sent after each silence of
    `probe_after`.
    """

    def __init__(self, probe_after: Nanos, size: int = PROBE_OFFSET) -> None:
        self.size, self.received = size, 0
        self.probe_at: Nanos = NEVER
        self._probe_after, self._window = probe_after, Window()
        self._part_bytes = self._sent = 0
        self._pending: dict[int, tuple[int, Nanos, int]] = {}
        """Unanswered requests by offset, as (ordinal number, time, requests in flight then)."""
        self._early: dict[int, bytes] = {}
        """Parts that follow a missing one, by offset."""

    @property
    def is_complete(self) -> bool:
        return self.received >= self.size

    def due_requests(self, now: Nanos) -> list[int]:
        """Return the offsets to request now. One from `PROBE_OFFSET` on is a probe, which must be
        answered with that offset too."""
        if self.is_complete:
            return []
        wanted = range(self.received, self.received + 1)
        if self._part_bytes >= PIPELINED_BYTES_MIN:
            end = min(self.size, self.received + max(1, WINDOW_BYTES - self._part_bytes + 1))
            wanted = range(self.received, end, self._part_bytes)
        offsets = [one for one in wanted if one not in self._pending and one not in self._early]
        del offsets[max(0, self._window.size - len(self._pending)) :]
        for offset in offsets:
            self._sent += 1
            self._pending[offset] = self._sent, now, len(self._pending) + 1
        if not offsets and now >= self.probe_at:
            offsets.append(PROBE_OFFSET + self._sent)
        if offsets:
            self.probe_at = now + self._probe_after
        return offsets

    def on_answer(self, now: Nanos, offset: int, data: bytes) -> list[bytes]:
        """Handle the answer to the request for `offset`, and return the parts that now continue the
        data."""
        if offset >= PROBE_OFFSET:
            self._forget_up_to(offset - PROBE_OFFSET)
        elif offset in self._pending:
            ordinal, asked_at, in_flight = self._pending[offset]
            self._forget_up_to(ordinal)
            self._early[offset], self._part_bytes = data, self._part_bytes or len(data)
            self._window.on_answer(now - asked_at, in_flight)
        parts = []
        while (part := self._early.pop(self.received, None)) is not None:
            parts.append(part)
            self.received += len(part)
            if not part:
                self.size = self.received
        return parts

    def on_connect(self) -> None:
        """Handle a new connection to the sender: the unanswered requests are lost."""
        self._pending.clear()

    def _forget_up_to(self, ordinal: int) -> None:
        self._pending = {key: one for key, one in self._pending.items() if one[0] > ordinal}
