"""Injects faults into clients' requests and records the errors that follow, without any I/O.

A native client (`Store`, `AsyncStore`) retries a write until its timeout, so a lost reply alone
causes no error in the program. To avoid waiting for that timeout, the injector answers the retry
with "session expired", as the store would after a very long outage. A client without a timeout
would never see this error. So a run first causes a real outage, to find out whether the program
ever gives up.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Any

from engine.testing.chaos.client_faults import aim, events, native, windows
from engine.testing.chaos.client_faults.leases import Lease, Leases
from engine.testing.chaos.client_faults.program import Program
from engine.testing.chaos.client_faults.requests import GRANT, RELEASE, Client, Reply, Request
from engine.testing.chaos.proxy.links import REPLY, REQUEST
from engine.testing.chaos.proxy.zmtp import Message

TTL_SECONDS_MAX = 30.0
"""Longest lease TTL for which a fault waits until the lease expires, unless the run raises the
limit."""
RECENT_SECONDS = 0.1
"""Minimum time that a native client waits before it retries a request."""
_LOSSES = (aim.LOST_REPLY, aim.LOST_REQUEST)
_SIGNALS = (aim.KILL_BEFORE, aim.KILL_AFTER, aim.PAUSE)


class Injector:
    """State machine that passes, drops, holds or changes each message between clients and the
    store.

    The caller sets the time with `advance` before every other call, and passes in all messages of
    the clients' connections. It then empties `outbox`, whose entries are (client, direction, bytes
    to send). None in place of the bytes means that the connection must be reset.
    """

    def __init__(self, seed: int, program: Program) -> None:
        self.outbox: deque[tuple[Client, int, bytes | None]] = deque()
        self.events: list[events.ClientEvent] = []
        self.window: windows.Window | None = None
        self.request_count = 0
        self._aim, self._leases, self._program = aim.Aim(seed), Leases(), program
        self._clients: set[Client] = set()
        self._processes: dict[Client, Any] = {}
        """Cache of `Program.process_of`."""
        self._calls = native.Calls()
        self._now, self._seconds_max = 0.0, inf
        self._gives_up = True
        """True if `Store` and `AsyncStore` clients are assumed to have a timeout, and so to give up
        on a write eventually. In a run with the fault `outage:after`, it is False until a client
        has really given up."""
        self._replica_fault = ""

    # --- commands of the harness -----------------------------------------------------------------

    def draw_faults(self, kinds: Sequence[str], seconds_max: float) -> None:
        """Inject random faults of these kinds from now on.

        Outages, and waits for a lease to expire, have default time limits. A larger `seconds_max`
        replaces them.
        """
        self._aim.kinds, self._seconds_max = kinds, seconds_max
        self._gives_up = aim.OUTAGE_AFTER not in kinds

    def arm(self, kind: str, prefix: bytes) -> None:
        """Inject one fault into the next request that it applies to and whose key has this
        prefix."""
        self._aim.armed.append((kind, prefix))

    def armed_kinds(self) -> list[str]:
        return [kind for kind, _ in self._aim.armed]

    def follow_program(self, pid: int) -> None:
        self._program.follow(pid)
        self._processes.clear()

    def begin_outage(self) -> None:
        """Drop all requests and replies until `heal` is called."""
        self._end_window()
        self._record("outage")
        self.window = windows.Outage("outage")

    def set_replica_fault(self, description: str) -> None:
        """Name the fault that the replicas are under, so that clients' errors are attributed to it
        from now on. Pass "" once the store has recovered."""
        self._replica_fault = description
        if self.window and not description:
            self.window.on_store_recovered(self._now)

    def heal(self) -> None:
        self._aim.kinds, self._aim.armed = (), []
        self._end_window()

    def status(self) -> tuple[int, bool]:
        """Return the number of requests so far, and whether a lasting fault such as an outage is
        active."""
        return self.request_count, self.window is not None

    def events_from(self, first: int, count: int) -> list[tuple[Any, ...]]:
        return [*map(tuple, self.events[first : first + count])]

    # --- input -----------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Set the current time, and end the active fault if it has run out or has had its
        effect."""
        self._now, window = now, self.window
        if isinstance(window, windows.Outage) and window.target and window.is_abandoned(now):
            self._give_up(window.target)
        if window and window.is_over(now):
            self._end_window()

    def connect(self, peer: int, *, is_redis: bool) -> Client:
        client: Client
        if is_redis:
            from engine.testing.chaos.client_faults.redis import RedisClient

            client = RedisClient(peer)
        else:
            client = native.NativeClient(peer, self._calls)
        self._clients.add(client)
        return client

    def on_message(self, client: Client, direction: int, message: Message) -> None:
        if client not in self._clients:
            return
        if direction == REQUEST:
            self._on_request(client, message)
        else:
            self._on_reply(client, message)

    def on_closed(self, client: Client, *, by_client: bool) -> None:
        if by_client:
            for request in self._remove(client):
                if request.cause:  # otherwise the program may just have ended
                    self._give_up(request)
        else:
            self._on_broken(client, self._replica_fault or events.NO_FAULT)

    # --- requests --------------------------------------------------------------------------------

    def _on_request(self, client: Client, message: Message) -> None:
        requests = client.requests_in(message)
        new = [one for one in requests if one.client is None and not one.is_settled]
        self.request_count += len(new)
        for request in requests:
            if request.client and self._replica_fault:
                request.cause = request.cause or self._replica_fault
            request.client, request.sent_at = client, self._now
        for request in new:
            if request.session:
                if previous := self._calls.sessions.get(request.session):
                    self._give_up(previous)  # a session has one write at a time
                self._calls.sessions[request.session] = request
        self.advance(self._now)
        if self._is_aiming():
            for request in new:
                if not request.first_part and self._choose(request, self._fitting(client, request)):
                    self._inject(client, request)
                    break
        lost = [at for at, one in enumerate(requests) if one.fault == aim.LOST_REQUEST]
        if client in self._clients:
            raw = native.without_effect(message, lost) if lost else message.raw
            window = self.window
            decision = window.on_requests(client, requests, self._now) if window else windows.PASS
            self._relay(client, REQUEST, raw, decision, requests)

    def _is_aiming(self) -> bool:
        return not self.window and bool(self._aim.kinds or self._aim.armed)

    def _fitting(self, client: Client, request: Request) -> list[str]:
        """Return the kinds of faults that can hit a request."""
        kinds = [aim.RESET, aim.OUTAGE_AFTER if request.session else aim.OUTAGE_BEFORE]
        if request.is_write and (client.is_redis or (request.session and self._gives_up)):
            kinds += _LOSSES
        is_about_lease = request.lease_use == GRANT or self._leases.used_by(request)
        if self._held_by(client) and not (is_about_lease and request.lease_use == RELEASE):
            kinds.append(aim.PAUSE)
            if request.is_write and request.key and not is_about_lease:
                kinds.append(aim.LATE_WRITE)
        kinds += [aim.KILL_BEFORE, aim.KILL_AFTER] if request.is_write else [aim.KILL_BEFORE]
        kinds = [*filter(self._aim.has, kinds)]
        return [kind for kind in kinds if kind not in _SIGNALS or self._process_of(client)]

    def _choose(self, request: Request, fitting: Sequence[str]) -> bool:
        request.fault = self._aim.choose(request, fitting)
        if request.fault:
            request.cause = f"{request.fault} at {request}"
            self._record(request.cause)
        return bool(request.fault)

    def _inject(self, client: Client, request: Request) -> None:
        """Start the fault that was chosen for a request. Faults that act on the reply start later,
        when the reply arrives."""
        kind, now = request.fault, self._now
        if kind == aim.RESET or (kind == aim.LOST_REQUEST and client.is_redis):
            self._break(client, request.cause)
        elif kind in (aim.OUTAGE_AFTER, aim.OUTAGE_BEFORE):
            ends_at = now + max(windows.OUTAGE_SECONDS, self._seconds_max)
            outage = windows.Outage if request.session or client.is_redis else windows.ReadOutage
            self.window = outage(request.cause, ends_at, request)
        elif kind == aim.LATE_WRITE:
            self.window = windows.LateWrite(request, self._held_by(client), self._leases, now)
        elif kind == aim.PAUSE:
            self._program.pause(self._process_of(client))
            self.window = windows.LeaseExpiry(request.cause, self._held_by(client), now)
        elif kind == aim.KILL_BEFORE:
            self._kill(request.cause)

    def _held_by(self, client: Client) -> list[Lease]:
        return self._leases.held_by(client, self._now, max(TTL_SECONDS_MAX, self._seconds_max))

    def _process_of(self, client: Client) -> Any:
        if client not in self._processes:
            self._processes[client] = self._program.process_of(client)
        return self._processes[client]

    # --- replies ---------------------------------------------------------------------------------

    def _on_reply(self, client: Client, message: Message) -> None:
        replies, watch = client.replies_in(message), client.watch_in(message)
        requests, window, decision = [one.request for one in replies], self.window, windows.PASS
        if window and (replies or watch):
            decision = window.on_replies(replies, self._now)
        for reply in replies:
            self._follow_lease(client, reply)
        waiting = [one for one in requests if not one.is_settled]
        lost = [one for one in waiting if one.fault in _LOSSES]
        if fatal := next((one for one in waiting if one.fault == aim.KILL_AFTER), None):
            self._kill(fatal.cause)
        elif watch and self._ends(watch):
            if client.is_redis:
                self._break(client, watch.cause)
            else:
                self.outbox.append((client, REPLY, native.as_compacted(message)))
        elif lost and client.is_redis:
            self._break(client, lost[0].cause, lost)
        elif decision == windows.DROP or not all(one.answers_dropped for one in lost):
            self._relay(client, REPLY, message.raw, windows.DROP, requests)
            for request in waiting:
                request.answers_dropped += 1
                if client.is_redis:  # it cannot ask again
                    self._give_up(request)
        else:
            self._deliver(client, message, requests)

    def _ends(self, watch: Request) -> bool:
        """Return whether an injected fault ends this watch, so that the client must not get its
        next events. The watch may be chosen for that fault during this call."""
        if not watch.fault and self._is_aiming() and self._choose(watch, [aim.END_WATCH]):
            self._record(watch.cause, events.ENDED_WATCH)
        return bool(watch.fault)

    def _deliver(self, client: Client, message: Message, requests: list[Request]) -> None:
        lost = [at for at, one in enumerate(requests) if one.fault in _LOSSES]
        for at in lost:
            self._give_up(requests[at])
        for request in requests:
            if client.is_redis and message.raw.startswith(b"-UNKNOWN"):
                self._give_up(request)
            request.is_settled = True
        raw = native.with_expired_sessions(message, lost) if lost else message.raw
        self._relay(client, REPLY, raw, windows.PASS, requests)

    def _follow_lease(self, client: Client, reply: Reply) -> None:
        request = reply.request
        is_unknown_to_holder = request.fault in _LOSSES and request.lease_use == GRANT
        if request.fault == aim.LOST_REQUEST or request.is_settled or is_unknown_to_holder:
            return
        if lease := self._leases.on_reply(client, reply, self._now):
            cause = lease.cause or request.cause or self._replica_fault or events.NO_FAULT
            self._record(cause, events.LOST_LEASE)

    # --- effects ---------------------------------------------------------------------------------

    def _relay(
        self, client: Client, direction: int, raw: bytes, decision: int, requests: list[Request]
    ) -> None:
        window = self.window
        if decision == windows.PASS and not (window and client in window.broken):
            self.outbox.append((client, direction, raw))
        elif window:
            for request in requests:
                request.cause = request.cause or window.cause
            if decision == windows.BREAK:
                self._break(client, window.cause)
            elif decision == windows.HOLD:
                window.held.setdefault(client, []).append(raw)
            elif client.is_redis:
                window.broken.add(client)

    def _end_window(self) -> None:
        window, self.window = self.window, None
        if window is None:
            return
        self._program.resume()
        if isinstance(window, windows.ReadOutage) and not window.attempts_left:
            self._record(window.cause, events.BROKEN_CONNECTION)
        for lease in self._leases.by_id.values():
            if lease.expires_at <= self._now and not lease.owner.is_redis:
                lease.cause = lease.cause or window.cause
        for client in window.broken:
            self._break(client, window.cause)
        for client, messages in window.held.items():
            if client in self._clients:
                self.outbox += [(client, REQUEST, raw) for raw in messages]

    def _kill(self, cause: str) -> None:
        """Kill the program and drop its connections. Its pending requests do not count as
        errors."""
        clients = [*filter(self._process_of, self._clients)]
        self._program.kill()
        self._record(cause, events.KILL)
        self._leases.by_id.clear()
        for client in clients:
            for request in self._remove(client):
                request.is_settled = True
            self.outbox.append((client, REPLY, None))

    def _break(self, client: Client, cause: str, answered: Sequence[Request] = ()) -> None:
        self._on_broken(client, cause, answered)
        self.outbox.append((client, REPLY, None))

    def _on_broken(self, client: Client, cause: str, answered: Sequence[Request] = ()) -> None:
        is_subscribed = client.is_subscribed and client in self._clients
        waiting = [*answered, *self._remove(client)]
        if waiting or is_subscribed:
            self._record(cause, events.BROKEN_CONNECTION, is_hidden=not client.is_redis)
        for request in waiting:
            request.cause = cause if client.is_redis else request.cause or cause
            if client.is_redis:
                self._give_up(request)

    def _remove(self, client: Client) -> list[Request]:
        """Forget a connection, and return the requests that wait on it."""
        if client not in self._clients:
            return []
        self._clients.remove(client)
        self._processes.pop(client, None)
        known = dict.fromkeys([*client.unanswered(), *self._calls.sessions.values()])
        waiting = [one for one in known if one.client is client and not one.is_settled]
        # Ignore a native client's older reads: it has already retried them as new `Request`s.
        since = -inf if client.is_redis else self._now - RECENT_SECONDS
        return [one for one in waiting if one.session or one.sent_at >= since]

    def _give_up(self, request: Request) -> None:
        """Record that a client has stopped waiting for a request. A write that has no answer yet
        counts as an unknown outcome."""
        call = request.first_part or request
        if request.is_write and not (request.is_settled or call.is_counted):
            call.is_counted = True
            self._record(
                request.cause or self._replica_fault or events.NO_FAULT, events.UNKNOWN_OUTCOME
            )
            self._gives_up |= bool(request.session)
        request.is_settled = True

    def _record(self, fault: str, error: str = "", *, is_hidden: bool = False) -> None:
        self.events.append(events.ClientEvent(self._now, fault, error, is_hidden))
