"""Probes: the small requests with which a client finds out why a request has no response.

Time alone says nothing, since the request or its response may be large and the link slow. So the
client repeats a request only on evidence, which these probes collect:

* *Has the leader changed?* A read goes to the other replicas. One that answers it leads.
* *Was the request or its response lost?* A probe of the same mode follows it on its connection. A
  replica answers the requests of a mode in order, so an answer to the probe proves the loss.
* *Can the replica be reached at all?* `GetTime` goes over the control connection, where it does not
  wait behind large messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from engine.kv import commands
from engine.kv.client.pending_requests import InFlightFrame
from engine.kv.messages import READ, WRITE, ClientRequest
from engine.record import Record
from engine.replica.client_messages import Forward
from engine.sansio import SECOND, Nanos, Send, control, peer

PROBE_AFTER: Nanos = SECOND // 10
"""Time without a response after which the client sends probes. It is also how long a probe to
another replica may take before it is repeated."""
INTERVAL_MIN: Nanos = SECOND // 50
INTERVAL_MAX: Nanos = SECOND
"""Limits of the time between two probes of a kind, which grows with the age of the request."""
CONTROL_AFTER: Nanos = SECOND // 4
UNREACHABLE_AFTER: Nanos = 2 * SECOND
"""Times without any message from a replica after which the control connection is used, and after
which the replica counts as unreachable. Opening that connection takes six round trips."""
PENDING_MAX = 256


def probe_request(mode: int, number: int) -> ClientRequest:
    """Return a probe of this mode."""
    probe = commands.WRITE_PROBE if mode == WRITE else commands.READ_PROBE
    return ClientRequest(mode, commands.pack_frame(number, probe))


class Probe(Record):
    """A probe that was sent to `address`, and that this replica may have to pass to its leader."""

    address: str
    mode: int
    is_forwarded: bool


class Probes:
    """The unanswered probes of a `ClientCore`, and the times of the next ones."""

    def __init__(self, new_number: Callable[[], int]) -> None:
        self._new_number = new_number
        self.pending: dict[int, Probe] = {}
        self.due_at: Nanos = 0
        """Earliest time for `send_due`."""
        self.heard_at: dict[str, Nanos] = {}
        """Time of the last message from each replica."""
        self._asked_at: dict[str, Nanos] = {}

    def send(self, probe: Probe) -> Send:
        """Record a probe, and return its message."""
        number = self._new_number()
        self.pending[number] = probe
        if len(self.pending) > PENDING_MAX:
            del self.pending[next(iter(self.pending))]
        request = probe_request(probe.mode, number)
        return Send(peer(probe.address), Forward(request) if probe.is_forwarded else request)

    def send_due(
        self, now: Nanos, overdue: list[InFlightFrame], servers: Iterable[str], ping: object
    ) -> list[Send]:
        """Return the probes that are due for the `overdue` frames, of which the first is the
        oldest. `ping` is the message for control connections."""
        self.due_at = now + min(max(INTERVAL_MIN, (now - overdue[0].sent_at) // 8), INTERVAL_MAX)
        followers: dict[Probe, None] = {}
        for frame in overdue:
            if now >= frame.follow_at:
                frame.follow_at = now + min(now - frame.sent_at, INTERVAL_MAX)
                followers[Probe(frame.address, frame.requests[0].mode, frame.is_forwarded)] = None
        sends = [self.send(probe) for probe in followers]
        if self.silence(overdue[0], now) >= CONTROL_AFTER:
            sends.append(Send(control(overdue[0].address), ping))
        for server in servers:
            asked_at = self._asked_at.get(server, 0)
            is_free = self.heard_at.get(server, 0) >= asked_at or now >= asked_at + PROBE_AFTER
            if server != overdue[0].address and is_free:
                self._asked_at[server] = now
                sends.append(self.send(Probe(server, READ, False)))
        return sends

    def cancel_forwarding(self) -> None:
        """Ignore the answers to the probes that followers were asked to forward."""
        self.pending = {n: probe for n, probe in self.pending.items() if not probe.is_forwarded}

    def silence(self, frame: InFlightFrame, now: Nanos) -> Nanos:
        """Return for how long nothing has arrived from the replica that `frame` was sent to."""
        return now - max(frame.sent_at, self.heard_at.get(frame.address, 0))
