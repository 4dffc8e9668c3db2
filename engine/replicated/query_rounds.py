"""Scheduling of queries on a replica of a class.

Once ReadIndex has confirmed a query, it waits for the `QueryRunner` in another process, while the
replica's event loop goes on. This is still linearizable, because a confirmed read may see any later
state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import redirect_stdout
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

import msgpack  # type: ignore[import-untyped]

from engine.kv.commands import is_probe
from engine.kv.server.request_handler import Frames, KvRequestHandler
from engine.kv.validation import unpack_frame, well_formed_read
from engine.raft.node import NO_NODE
from engine.replica.client_messages import Rejected
from engine.replicated.calls import QUERY_PREFIX
from engine.replicated.query_process import SLOW_QUERY, LogOutput, QueryRunner
from engine.sansio import NEVER, SECOND, Link, Nanos, earliest

if TYPE_CHECKING:
    from engine.kv.server.slowlog import InFlight
    from engine.replica.replica_process import ReplicaProcess
    from engine.replicated.state_machine import ClassStateMachine

REPEATED_QUERY = "the query was answered meanwhile"
UNWANTED_QUERY = "a query was ended, since its client no longer waited"
RUNNING_QUERY = "a slow query was running on the leader, which runs one at a time"
UNWANTED_AFTER: Nanos = 8 * SECOND
"""A running query is killed if its client has not resent it for this long. A client that is still
waiting resends it at least every 3.8 s, once its probes are answered."""
PROBES_HELD_FOR: Nanos = 2 * SECOND


class QueryRequestHandler(KvRequestHandler):
    """Request handler of the key/value store, extended to run the queries of a replicated class in
    a forked process."""

    state_machine: ClassStateMachine

    def __init__(
        self, machine: ClassStateMachine, quarantine: Callable[[str], None], queries: QueryRunner
    ) -> None:
        super().__init__(machine, quarantine)
        self._queries = queries
        self._output = redirect_stdout(LogOutput())
        self._rounds: deque[tuple[tuple[InFlight, Nanos], Frames]] = deque()
        """Batches of query requests that are not answered yet, the oldest first. Each comes with
        the leadership check (ReadIndex) that allowed it to run and the time at which that check
        ended, for the log of slow requests."""
        self._is_running = False
        """True while the query process is running the first batch in `_rounds`."""
        self._held_until: Nanos = NEVER
        """Time until which no new ReadIndex round is started while a batch of queries runs, so that
        new reads accumulate into one batch."""
        self._wanted_at: Nanos = 0
        """Last time at which a client was known to want the running batch of queries: when it
        started, or when one of its queries was resent."""
        self._answered: tuple[set[Link], list[bytes]] = set(), []
        """Clients and slow queries of the last batch that had slow queries. Those clients may have
        resent them before the answer arrived, and such copies must not run again."""

    def reason_to_wait(self) -> str:
        """Return the reason why calls cannot be carried out at present; "" if they can."""
        raise NotImplementedError

    def _answer_reads(self) -> None:
        queries, others = self._split_reads(self._confirmed_reads)
        if has_queries := bool(queries):
            links = {link for link, _ in queries}
            self._rounds.append(((self.slowlog.read_round, self.slowlog.now), queries))
            self._confirmed_reads = others
            if self._is_running:
                self._explain_wait(links)
            if self._is_running and _requests_in(queries) & _requests_in(self._rounds[0][1]):
                self._wanted_at = self.replica.environment.now()
            elif links & self._answered[0]:
                self._reject_repeated()
                self._answered[0].difference_update(links)
        if self._confirmed_reads or not has_queries:
            super()._answer_reads()
        elif self._is_running:
            self._read_round_active = False
        else:
            self._held_until = self.replica.environment.now() + SLOW_QUERY
        self._run_next()

    def _split_reads(self, reads: Frames) -> tuple[Frames, Frames]:
        """Return the reads that go to the query process, and the others. A client's probe stays
        behind its query, since an earlier answer would make the client repeat the query."""
        now = self.replica.environment.now()
        waiting = {
            link
            for (_, confirmed_at), frames in self._rounds
            for link, frame in frames
            if now - confirmed_at < PROBES_HELD_FOR and QUERY_PREFIX in frame
        }
        queries, others = [], []
        for link, frame in reads:
            if QUERY_PREFIX in frame or (link in waiting and is_probe(frame)):
                queries.append((link, frame))
                waiting.add(link)
            else:
                others.append((link, frame))
        return queries, others

    def _explain_wait(self, links: set[Link]) -> None:
        """If the current batch of queries is slow, notify the clients at `links` that their queries
        are waiting behind it. They can then name this reason if they time out."""
        raft, (_, confirmed_at) = self.replica.raft, self._rounds[0][0]
        if self.replica.environment.now() - confirmed_at >= SLOW_QUERY:
            for link in links:
                self.send(link, Rejected(raft.node_id, (), RUNNING_QUERY, raft.leader, False))

    def _run_next(self) -> None:
        while self._rounds and not self._is_running:
            frames = [frame for _, frame in self._rounds[0][1]]
            if not frames:
                self._rounds.popleft()
                continue
            if reason := self.reason_to_wait():
                self.reply_rejected(self._rounds.popleft()[1], reason, NO_NODE, unknown=False)
                continue
            try:
                self._queries.start(self.state_machine, frames)
            except OSError:
                # No child can be forked, so run the query here, with a full check for changes.
                with self._output:
                    self._answer_queries([self.state_machine.read(frames[0])])
            else:
                self._set_running(True)
                self._wanted_at = self.replica.environment.now()
        if not self._is_running:
            self._release_reads()

    def _set_running(self, is_running: bool) -> None:
        sockets, self._is_running = cast("ReplicaProcess", self.replica).sockets, is_running
        if is_running:
            sockets.watch(self._queries)
        else:
            sockets.unwatch(self._queries)

    def _release_reads(self) -> None:
        if self._held_until != NEVER:
            self._held_until, self._read_round_active = NEVER, False

    def _answer_queries(self, answers: list[bytes]) -> Frames:
        """Send `answers`, one per request message, to the clients whose messages come first in the
        current batch of queries. Remove those messages from the batch, and return them."""
        (read_round, frames), slowlog = self._rounds[0], self.slowlog
        batch, frames[:] = frames[: len(answers)], frames[len(answers) :]
        self.outcomes["reads"] += len(batch)
        count, now = self._answer("read_requests", batch, answers), self.replica.environment.now()
        current, (slowlog.read_round, slowlog.now) = (slowlog.read_round, slowlog.now), read_round
        slowlog.on_reads_ended(batch, answers, now, count)
        slowlog.read_round, slowlog.now = current
        self.read_batching.on_replies_sent(len(batch), len(self._pending_reads), now)
        return batch

    def _finish_round(self) -> None:
        self._set_running(False)
        answers, slow = self._queries.finish()
        answered = self._answer_queries(answers) if answers else []
        if slow:
            self._answered = {link for link, _ in answered}, slow
            self._reject_repeated()
        self._run_next()

    def _reject_repeated(self) -> None:
        """Reject waiting frames that are resent copies of a slow query which has just been
        answered. If a client has really called the query again, it resends the rejected frame."""
        links, slow = self._answered
        repeated = self._remove(lambda link, frame: link in links and _has_any(frame, slow))
        self.reply_rejected(repeated, REPEATED_QUERY, self.replica.raft.leader, unknown=False)

    def _end_all(self) -> None:
        """Kill the running query and reject all waiting ones; clients resend those they need."""
        self._set_running(False)
        self._queries.end_copy()
        waiting = self._remove(lambda *_: True)
        self.reply_rejected(waiting, UNWANTED_QUERY, self.replica.raft.leader, unknown=False)
        self._run_next()

    def _remove(self, is_meant: Callable[[Link, bytes], bool]) -> Frames:
        """Remove the waiting query requests for which `is_meant(connection, message)` is true, and
        return them. Requests that are already running stay."""
        removed = []
        first_waiting = 1 if self._is_running else 0
        for _, frames in islice(self._rounds, first_waiting, None):
            removed += [one for one in frames if is_meant(*one)]
            frames[:] = [one for one in frames if not is_meant(*one)]
        return removed

    def on_disconnect(self, link: Link) -> None:
        super().on_disconnect(link)
        if self._is_running and any(one == link for one, _ in self._rounds[0][1]):
            self._end_all()

    @property
    def has_responses(self) -> bool:
        return super().has_responses or (self._is_running and self._queries.is_ready())

    @property
    def next_wakeup(self) -> Nanos | None:
        wakeup = super().next_wakeup
        return wakeup if self._held_until == NEVER else earliest(wakeup, self._held_until)

    def periodic_events(self, now: Nanos) -> list[Any]:
        if self._is_running:
            if self._queries.is_ready():
                self._finish_round()
            elif now - self._wanted_at > UNWANTED_AFTER:
                self._end_all()
            if now >= self._held_until:
                self._release_reads()
        return super().periodic_events(now)


def _requests_in(frames: Frames) -> set[tuple[Link, bytes]]:
    """Return (client connection, encoded request) for each request in the well-formed frames of
    reads among `frames`."""
    messages = [(link, unpack_frame(frame)) for link, frame in frames if not is_probe(frame)]
    return {
        (link, msgpack.packb(request))
        for link, message in messages
        if well_formed_read(message)
        for request in message[1:]
    }


def _has_any(frame: bytes, queries: list[bytes]) -> bool:
    return any(query in frame for query in queries)
