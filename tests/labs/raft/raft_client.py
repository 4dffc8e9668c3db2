"""Clients of a lab's Raft group: many concurrent calls of the client library in one thread."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic, monotonic_ns
from typing import Any

from support import scaled_timeout

from engine.errors import OutcomeUnknown, RefusedError
from engine.replica.client import LeaderCache, LeaderCall
from engine.replica.client_messages import Rejected, Submit
from engine.runtime.environment import SocketEnvironment
from engine.sansio import SECOND, LinkChanged

SUBMIT_SECONDS = 10.0


class OnceCall(LeaderCall):
    """Call like the labs' `Submit`: one request to one server, which fails if that server rejects
    it."""

    def _handle_rejection(self, now: int, message: Rejected) -> None:
        if not message.unknown:
            self.fail(RefusedError(message.reason))
            return
        super()._handle_rejection(now, message)


class Submitted:
    """A command that a client has submitted. `place` is its number among the commands of the
    log."""

    def __init__(self, body: bytes, call: LeaderCall) -> None:
        self.body, self.call = body, call
        self.begun, self.ended = monotonic(), 0.0

    @property
    def is_done(self) -> bool:
        return self.call.outcome is not None

    @property
    def place(self) -> int:
        """Return the command number, or 0 if it was not acknowledged."""
        outcome = self.call.outcome
        return int(outcome.answer) if outcome is not None and outcome.error is None else 0

    @property
    def error(self) -> Exception | None:
        return self.call.outcome.error if self.call.outcome is not None else None

    @property
    def unknown(self) -> bool:
        """Return whether the command may have been executed, or may still be."""
        return isinstance(self.error, OutcomeUnknown)


class Clerk:
    """Clients of a group. `servers` are the endpoints for clients."""

    def __init__(self, servers: Sequence[str]) -> None:
        self.servers = list(servers)
        self._environment = SocketEnvironment()
        self._up: set[str] = set()
        self._number = 0
        self._going: list[Submitted] = []
        self._known: dict[tuple[int, ...], LeaderCache] = {}
        self.done: list[Submitted] = []
        """Acknowledged commands."""

    def submit(self, body: bytes, among: Sequence[int]) -> Submitted:
        """Submit a command to these servers only; `turn` advances the call. A single server gets it
        once."""
        key = tuple(among)
        if key not in self._known:
            self._known[key] = LeaderCache([self.servers[at] for at in among])
            self._known[key].connected = self._up
        known = self._known[key]
        self._number += 1
        seconds = scaled_timeout(SUBMIT_SECONDS)
        kind = LeaderCall if len(among) > 1 else OnceCall
        call = kind(known, Submit(self._number, body), int(seconds * SECOND))
        submitted = Submitted(body, call)
        self._going.append(submitted)
        return submitted

    def busy(self) -> bool:
        return bool(self._going)

    def turn(self) -> None:
        """Pass received events to all calls and send their messages."""
        environment: Any = self._environment
        events = environment.poll(4096, 1 << 24)
        for event in events:
            if type(event) is LinkChanged:
                (self._up.add if event.up else self._up.discard)(event.link.principal)
        now = monotonic_ns()
        for submitted in self._going:
            call = submitted.call
            call.step(now, events)
            environment.send(call.ready().sends)
            if call.outcome is not None:
                submitted.ended = monotonic()
                self.done += [submitted] if submitted.place else []
        self._going = [one for one in self._going if not one.is_done]

    def close(self) -> None:
        self._environment.close()
