"""Batch of Redis requests to one shard that the leader runs together. A batch has either only reads
or only write requests. The changes of all its write requests are combined into one write to the
log."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.commands import OK, SESSION_EXPIRED
from engine.kv.containers import STREAM
from engine.kv.state.sessions import EXPIRED, FULL, NEW, REPEATED, STALE
from engine.kv.state.state_machine import REJECTED_RESPONSES
from engine.redis.datatypes.command import WouldBlockError
from engine.redis.executor.deliveries import find_pops, put_back
from engine.redis.executor.requests import CONFIRMS, PASSED_ON, READS, Request, Result
from engine.redis.executor.tasks import TaskRunner
from engine.redis.executor.waiters import Waiters
from engine.sansio import Nanos

BATCH_BYTES = 1 << 20
"""Total size of changes and replies at which a batch of Redis commands accepts no further command.
"""

_pack = msgpack.Packer().pack


class Batch:
    """Batch of Redis requests to one shard. It runs requests from `queue` until the queue is empty,
    the batch is full, or `clock` reaches `deadline`.

    `time` is the reading of the clock that the shard's replicas share through the log. `waiters`
    holds the shard's blocked commands; it is None for a batch of reads.
    """

    def __init__(
        self,
        runner: TaskRunner,
        queue: deque[Request],
        waiters: Waiters | None,
        time: Nanos,
        clock: Callable[[], Nanos],
        deadline: Nanos,
    ) -> None:
        self.space, self._runner, self.queue, self._waiters = runner.space, runner, queue, waiters
        self._time, self._clock, self._deadline = time, clock, deadline
        self.taken: list[Request] = []
        """Requests that this batch has run. If it has writes, they are answered only once its
        changes have been applied."""
        self.settled: list[Request] = []
        """Requests that were answered without running, because the store's duplicate detection
        shows them to be repeated or outdated, or because their client session has expired or finds
        no room in the session table."""
        self.rewritten: list[Request] = []
        """Blocking requests whose arguments changed when they began to wait, such as an XREAD whose
        `$` was replaced by an ID. Their gateways must be sent the new arguments."""
        self._has_run = False
        self._latest: dict[bytes, Request] = {}
        """Last request of each session that this batch has answered."""
        self._returned_bytes = 0
        self._steps = self._run()

    def advance(self) -> bool:
        """Run the batch until it is complete or has to wait for a Lua script, and return whether it
        is complete. Either way, its uncommitted changes are taken out of the shard's state before
        this returns."""
        try:
            next(self._steps)
        except StopIteration:
            return True
        finally:
            self.space.suspend()
        return False

    def cancel(self) -> None:
        self._steps.close()

    def effects(self, growth_counts: bool) -> commands.Command:
        """Return the store command that applies this completed batch of Redis commands. It holds
        their changes, their replies, and the revisions of the keys that they used, which must still
        be the same when it is applied.

        With `growth_counts`, the command states how many bytes it adds, for the quota check.
        Elements that are put back after an undelivered pop are not counted, so they are restored
        even in a full store.
        """
        space = self.space
        guards = list(space.guards), list(space.guards.values())
        answers = [(one.session, one.sequence, one.answer) for one in self.taken]
        growth = max(0, space.growth() - self._returned_bytes) if growth_counts else 0
        writes = space.writes()
        return commands.EFFECTS, guards, space.counts, writes, answers, space.messages, growth

    @property
    def _is_full(self) -> bool:
        if self.space.size + self._runner.size >= BATCH_BYTES:
            return True
        return self._has_run and self._clock() >= self._deadline

    def _run(self) -> Generator[None, None, None]:
        waiters = self._waiters
        if waiters is not None and waiters.ready:
            yield from self._serve_waiters(waiters)
        while self.queue and not self._is_full:
            request = self.queue.popleft()
            if request.kind != READS and self._is_settled(request):
                continue
            self.taken.append(request)
            try:
                yield from self._run_tasks(request)
            except WouldBlockError as blocked:
                assert waiters is not None
                self._wait(waiters, self.taken.pop(), blocked)

    def _is_settled(self, request: Request) -> bool:
        """Return whether a write request must not run, because it is a repetition or outdated, or
        because its client session has expired or finds no room in the session table. In that case,
        also set its answer."""
        state = self.space.state
        found = state.sessions.peek(request.session, request.sequence, self._time)
        latest = self._latest.get(request.session)
        if latest is not None and found == NEW and request.sequence <= latest.sequence:
            found = STALE
        if found == NEW:
            rows = state.sessions.rows
            if request.session in rows or len(rows) < state.limits.sessions:
                return False
            found = FULL
        if found == REPEATED:
            request.answer = state.sessions.answer(request.session)
        elif found == EXPIRED:
            request.answer = _pack((SESSION_EXPIRED, self._time - state.sessions.horizon))
        else:
            request.answer = _pack(REJECTED_RESPONSES[found])
        self.settled.append(request)
        return True

    def _run_tasks(self, request: Request) -> Generator[None, None, None]:
        waiters, tasks = self._waiters, request.tasks
        results: list[Result] = []
        if waiters is not None and PASSED_ON in request.scripts:
            self._put_back(waiters, request)
        has_waiters = bool(waiters)
        for task in tasks:
            if results and self._is_full:
                break
            mark = self.space.savepoint() if has_waiters else ()
            steps = self._runner.run(task, request.scripts, request.kind, request.names)
            results.append((yield from steps))
            self._has_run = True
            if has_waiters and waiters is not None:
                waiters.wake(self.space.written_since(mark))
                if waiters.ready:
                    yield from self._serve_waiters(waiters)
        self._answer(request, results)
        if waiters is not None and waiters.ready and not tasks:
            yield from self._serve_waiters(waiters)

    def _answer(self, request: Request, results: list[Result]) -> None:
        is_confirmed = CONFIRMS in request.scripts and request.kind != READS
        pops = find_pops(request.tasks, results) if is_confirmed else ()
        results += [None] * (len(request.tasks) - len(results))
        request.answer = _pack((OK, results, pops) if pops else (OK, results))
        request.has_pops, self._latest[request.session] = bool(pops), request

    def _put_back(self, waiters: Waiters, request: Request) -> None:
        """Undo the pops, such as LPOP, whose replies never reached their Redis clients, and wake
        the `waiters` that are blocked on the restored keys.

        The pops are those of the request that preceded `request` in the same gateway session. The
        field `PASSED_ON` of `request` says which of their replies the gateway did write to a
        client.
        """
        space, session, passed_on = self.space, request.session, request.scripts[PASSED_ON]
        sessions, latest = space.state.sessions, self._latest.get(session)
        if latest is not None:
            answer = latest.answer if latest.sequence == request.sequence - 1 else b""
        else:
            is_last = sessions.peek(session, request.sequence - 1, self._time) == REPEATED
            answer = sessions.answer(session) if is_last else b""
        mark, size = space.savepoint(), space.size
        put_back(space, answer, passed_on)
        self._returned_bytes += space.size - size
        waiters.wake(space.written_since(mark))

    def _wait(self, waiters: Waiters, request: Request, blocked: WouldBlockError) -> None:
        if blocked.words is not None and list(blocked.words) != list(request.tasks[0][3][0]):
            database, resp3, slot, _, watched = request.tasks[0]
            request.tasks = [(database, resp3, slot, [blocked.words], watched)]
            request.words = blocked.words
            self.rewritten.append(request)
        request.names = [self.space.prefix + key for key in blocked.keys]
        request.condition = _pack((request.names, blocked.condition)) if blocked.condition else b""
        waiters.add(request, blocked.kind)

    def _serve_waiters(self, waiters: Waiters) -> Generator[None, None, None]:
        """Retry the blocked commands whose keys have been written, in the order of their arrival.
        They run before any other command can take their elements."""
        space = self.space
        while waiters.ready:
            name = next(iter(waiters.ready))
            del waiters.ready[name]
            kind, unmet = space.kind_of_name(name), set[bytes]()
            for request in waiters.of(name):
                if request.condition and request.condition in unmet:
                    continue
                if request.awaited not in (kind, STREAM):  # XREADGROUP fails if its stream is gone
                    if kind is None:
                        break
                    continue
                if self._is_full:
                    waiters.ready = {name: None} | waiters.ready
                    return
                if not self._is_settled(request):
                    mark, task = space.savepoint(), request.tasks[0]
                    try:
                        result = yield from self._runner.run(task, {}, request.kind, request.names)
                    except WouldBlockError:
                        unmet.add(request.condition)
                        continue
                    self._answer(request, [result])
                    self._has_run = True
                    self.taken.append(request)
                    waiters.wake([one for one in space.written_since(mark) if one != name])
                    kind = space.kind_of_name(name)
                waiters.remove(request)
