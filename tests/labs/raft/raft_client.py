"""Clients of a lab's Raft group: many concurrent calls of the client library in one core."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from engine.errors import RefusedError
from engine.replica.client import LeaderCache, LeaderCall
from engine.replica.client_messages import Rejected, Submit
from engine.sansio import SECOND, Event, LinkChanged, Nanos, Ready

SUBMIT_TIMEOUT = 10 * SECOND
"""Timeout of a call, which expires in the cases that stop all servers."""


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


class Clerk:
    """Clients of a group, as an `engine.sansio.Core`. `servers` are the endpoints for clients."""

    def __init__(self, servers: Sequence[str]) -> None:
        self.servers = list(servers)
        self._up: set[str] = set()
        self._number = 0
        self._going: list[Submitted] = []
        self._known: dict[tuple[int, ...], LeaderCache] = {}
        self.done: list[Submitted] = []
        """Acknowledged commands."""

    def submit(self, body: bytes, among: Sequence[int]) -> Submitted:
        """Submit a command to these servers only. A single server gets it once."""
        key = tuple(among)
        if key not in self._known:
            self._known[key] = LeaderCache([self.servers[at] for at in among])
            self._known[key].connected = self._up
        known = self._known[key]
        self._number += 1
        kind = LeaderCall if len(among) > 1 else OnceCall
        call = kind(known, Submit(self._number, body), SUBMIT_TIMEOUT)
        submitted = Submitted(body, call)
        self._going.append(submitted)
        return submitted

    def busy(self) -> bool:
        return bool(self._going)

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        for event in events:
            if type(event) is LinkChanged:
                (self._up.add if event.up else self._up.discard)(event.link.principal)
        for submitted in self._going:
            submitted.call.step(now, events)

    def ready(self) -> Ready:
        parts = [submitted.call.ready() for submitted in self._going]
        self.done += [one for one in self._going if one.place]
        self._going = [one for one in self._going if not one.is_done]
        wake_at = min((part.wake_at for part in parts if part.wake_at is not None), default=None)
        return Ready(sends=tuple(send for part in parts for send in part.sends), wake_at=wake_at)

    def check(self) -> None:
        """Do nothing: calls have no invariants."""

    def check_acknowledged(self, command_at: Callable[[int], bytes | None]) -> None:
        """Check that the log has each acknowledged command under the number that its client got."""
        for one in self.done:
            found = command_at(one.place)
            assert found == one.body, f"{one.body!r} was acknowledged as {one.place}: {found!r}"
