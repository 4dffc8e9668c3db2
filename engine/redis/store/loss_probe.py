"""Probe that finds out why a gateway's frames have no response.

A frame or its response may be large, and the link slow. So only the probe is repeated by a timer,
and only the probe searches for another leader. The frames are sent again if another replica answers
it, or if its answer shows that they are lost:

* A replica answers the native frames of one mode in order. So they are lost if the answer to a
  later frame of that mode arrives first.
* The executor answers at once, with the frames that it is still working on. It also renews them:
  see `OUTSTANDING` in `engine.redis.executor.requests`.

The probe may wait behind large messages. So its *echo*, a copy on the control connection, shows
whether the replica is alive.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import msgpack  # type: ignore[import-untyped]

from engine.kv.client.probes import probe_request
from engine.kv.commands import OK
from engine.kv.messages import EXECUTE, LOCAL, ClientRequest
from engine.redis.executor.requests import (
    OUTSTANDING,
    OUTSTANDING_ROW,
    READS,
    SUBSCRIPTIONS,
    pack_request,
)
from engine.redis.store.in_flight_frame import (
    FRAME_TIMEOUT,
    PROBE_AFTER,
    RENEW_AFTER,
    SHORT_FRAME_BYTES,
    InFlightFrame,
    Route,
)
from engine.sansio import NEVER, Nanos


class Owner(Protocol):
    """Part of the `Forwarder` that a probe uses."""

    echoes: dict[int, LossProbe]

    def next_number(self, route: Route) -> int: ...
    def frames_of(self, numbers: Iterable[int]) -> list[InFlightFrame]: ...
    def retry(self, frame: InFlightFrame, at: Nanos) -> None: ...
    def probe_later(self, frame: InFlightFrame, now: Nanos) -> None: ...


class LossProbe(InFlightFrame):
    """Probe for `frames`, which have the same route and mode, and were sent to the same `server`.
    Its echo has the number `echo_number`."""

    __slots__ = ("_forwarder", "_in_progress", "_numbers", "echo_number", "is_renewal", "server")

    def __init__(self, forwarder: Owner, frames: Sequence[InFlightFrame]) -> None:
        first = frames[0]
        super().__init__(first.route, forwarder.next_number(first.route), first.mode, b"", False)
        self._forwarder, self._numbers = forwarder, [frame.number for frame in frames]
        self.server, self.echo_number = first.target, forwarder.next_number(first.route)
        self.is_renewal = all(frame.may_wait for frame in frames)
        """True until the first send, if the frames are expected to wait. No echo is needed then."""
        self._in_progress: set[int] = set()
        for frame in frames:
            frame.probe = self.number

    @property
    def _watched(self) -> list[InFlightFrame]:
        """Return the frames that still wait for a response from `server`."""
        frames = self._forwarder.frames_of(self._numbers)
        return [one for one in frames if one.probe == self.number and one.target and one.retry_at]

    @property
    def resend_at(self) -> Nanos:
        return 0

    @property
    def ends_request(self) -> bool:
        return any(frame.ends_request for frame in self._watched)

    @property
    def is_obsolete(self) -> bool:
        return not self._watched

    def _pack(self, number: int, mode: int) -> bytes:
        if mode == EXECUTE:
            rows = b"".join([OUTSTANDING_ROW.pack(*one.outstanding) for one in self._watched])
            kind = SUBSCRIPTIONS if self.route.is_fixed else READS  # READS needs the shard
            return pack_request(number, kind, b"", 0, (), {OUTSTANDING: rows})
        return probe_request(mode, number).frame

    def refresh(self, now: Nanos) -> Nanos:
        self.frame, self.deadline = self._pack(self.number, self.mode), now + FRAME_TIMEOUT
        is_long = self.unrejected_sends and len(self.frame) > SHORT_FRAME_BYTES  # many waits
        return now + (RENEW_AFTER if is_long else PROBE_AFTER)

    def take_echo(self) -> ClientRequest | None:
        """Return the message for the control connection that goes with this send, if any."""
        is_renewal, self.is_renewal = self.is_renewal, False
        mode = EXECUTE if self.mode == EXECUTE else LOCAL
        return None if is_renewal else ClientRequest(mode, self._pack(self.echo_number, mode))

    def on_echo(self, response: bytes, now: Nanos) -> None:
        """Handle a response that shows `server` to be alive. Raises ValueError if malformed."""
        self.heard_at = now
        is_renewed = self.mode != EXECUTE or _in_progress(response) is not None
        for frame in self._watched:
            frame.on_alive(now, is_renewed=is_renewed)
            # A leader of the previous release keeps a wait or a pop only while it is repeated.
            if not is_renewed and frame.is_write and len(frame.frame) <= SHORT_FRAME_BYTES:
                frame.may_wait = True
                self._forwarder.retry(frame, now)

    def on_response(self, response: bytes, now: Nanos) -> bool:
        if self.mode != EXECUTE:
            return True
        if self.responder == self.server:
            self.on_echo(response, now)
            self._in_progress = _in_progress(response) or set()
        return bool(msgpack.unpackb(response)[1][0] == OK)

    def finish(self, error: bytes, now: Nanos) -> None:
        del self._forwarder.echoes[self.echo_number]
        for frame in self._watched:
            if error or frame.number in self._in_progress:
                self._forwarder.probe_later(frame, now)
            else:
                frame.heard_at = -NEVER  # a frame that is lost again and again gets no more time
                self._forwarder.retry(frame, now)


def _in_progress(response: bytes) -> set[int] | None:
    """Return the numbers of the frames that the executor is working on, according to its answer to
    a probe. Return None if it has not understood the probe."""
    match msgpack.unpackb(response):
        case [_, [status, [[*numbers]]]] if status == OK:
            return set(numbers)
    return None
