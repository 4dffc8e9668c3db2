"""The twelve tests of MIT's lock service lab, by name, on real processes; and stricter ones.

They test the servers of this project, or others: `pytest -m lockservice --impl module:factory`,
where `factory(folder, seed)` is a context manager that returns `LockServers`. The servers may write
to the test's folder; equal seeds should give equal faults. Tests beyond the lab need
`AttackedLockServers` and are skipped otherwise.

The lab's tests wait for fixed times; these wait for the expected event.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Protocol

import pytest
from support import WATCHDOG, ci_or_full, eventually

Needs = Callable[..., None]

pytestmark = [pytest.mark.lockservice, pytest.mark.processes, pytest.mark.real_timeouts]

SILENCE = ci_or_full(0.8, 2.0)
"""Seconds for which a client receives nothing after the primary executed its request and died; 2 s
in the lab."""
LIMBO = ci_or_full(1.5, 2.0)
"""The same where other clients must act in the meantime."""
BEFORE, AFTER = ci_or_full(150, 5000), ci_or_full(100, 2000)
"""Operations of each client before and after a server dies, where the lab has 2 s each."""


class Clerk(Protocol):
    """A client, used by one thread at a time. It repeats a request until it gets a response."""

    def lock(self, name: str) -> bool:
        """Try to lock, without waiting. Returns True if the lock was free and is now held, False if
        it was held."""

    def unlock(self, name: str) -> bool:
        """Unlock. Returns True if the lock was held, by any client, and False if it was free."""


class LockServers(Protocol):
    """A primary and a backup in processes of their own, both running and without locks."""

    def clerk(self) -> Clerk:
        """Return a new client, which can reach both servers and has found the primary."""

    def kill_primary(self) -> None:
        """Kill the primary with SIGKILL and wait for its end. It is never restarted."""

    def kill_backup(self) -> None:
        """Kill the backup in the same way."""

    def dying(self, clerk: Clerk, silence: float) -> threading.Event:
        """Kill the primary when it has executed this clerk's next request. Returns at once, with an
        event that is set after the kill.

        The response is dropped before the kill. The clerk sees neither the response nor the end of
        its connection until `silence` seconds after the kill. All others see it at once.
        """


class AttackedLockServers(LockServers, Protocol):
    """Additional methods for tests beyond the lab, each of which is skipped if its methods are
    missing."""

    def bad_weather(self) -> None:
        """Make all links unreliable: requests are 0 to 26 ms late, and a tenth of requests and
        responses is lost."""

    def lost_in_bad_weather(self) -> int:
        """Return the number of messages lost since then."""

    def dies_by_itself(self, point: str) -> None:
        """Make the primary kill itself when it passes a crash point for the N-th time. Called
        before the first clerk, with `POINT:N`; the points are those of `POINTS`."""

    def primary_alive(self) -> bool:
        """Return whether the primary's process is running."""

    def stop_primary_amid(self, request: Callable[[], object]) -> None:
        """Call `request`, which sends a clerk's request, and stop the primary with SIGSTOP when it
        has forwarded that request but not yet received the backup's acknowledgement."""

    def wake_primary(self) -> None:
        """Continue the primary with SIGCONT."""


# --- the lab's twelve ----------------------------------------------------------------------------


def test_basic(lab: LockServers) -> None:
    """Lock and unlock one lock and two locks, twice in a row."""
    clerk = lab.clerk()
    assert clerk.lock("a") is True
    assert clerk.unlock("a") is True
    assert clerk.lock("a") is True
    assert clerk.lock("b") is True
    assert clerk.unlock("a") is True
    assert clerk.unlock("b") is True
    assert clerk.lock("a") is True
    assert clerk.lock("a") is False
    assert clerk.unlock("a") is True
    assert clerk.unlock("a") is False


def test_primary_fail_1(lab: LockServers) -> None:
    """The backup has the state of all completed operations."""
    clerk = lab.clerk()
    some_of_each(clerk)
    lab.kill_primary()
    what_is_left(clerk)


def test_primary_fail_2(lab: LockServers) -> None:
    """A lock whose response was lost is answered by the backup with the original result, and stays
    held."""
    first, second = lab.clerk(), lab.clerk()
    assert first.lock("a") is True
    assert first.lock("b") is True
    assert call_while_primary_dies(lab, second, lambda: second.lock("c")) is True
    assert first.lock("c") is False
    assert second.unlock("c") is True
    assert first.lock("c") is True


def test_primary_fail_3(lab: LockServers) -> None:
    """The holder requests its lock again; the response is lost; the lock is still held."""
    first = lab.clerk()
    assert first.lock("a") is True
    assert first.lock("b") is True
    assert call_while_primary_dies(lab, first, lambda: first.lock("b")) is False


def test_primary_fail_4(lab: LockServers) -> None:
    """The same with a request of another client."""
    first, second = lab.clerk(), lab.clerk()
    assert first.lock("a") is True
    assert first.lock("b") is True
    assert call_while_primary_dies(lab, second, lambda: second.lock("b")) is False


def test_primary_fail_5(lab: LockServers) -> None:
    """An unlock without effect whose response is lost has no effect later."""
    first, second = lab.clerk(), lab.clerk()
    assert first.lock("a") is True
    assert first.lock("b") is True
    assert first.unlock("b") is True
    assert call_while_primary_dies(lab, first, lambda: first.unlock("b")) is False
    assert second.lock("b") is True


def test_primary_fail_6(lab: LockServers) -> None:
    """An unlock of another client's lock whose response is lost returns its original result."""
    first, second = lab.clerk(), lab.clerk()
    assert first.lock("a") is True
    assert first.unlock("a") is True
    assert second.unlock("a") is False
    assert first.lock("b") is True
    assert call_while_primary_dies(lab, second, lambda: second.unlock("b")) is True
    assert first.lock("b") is True


def test_primary_fail_7(lab: LockServers) -> None:
    """A retried unlock does not release a lock that another client acquired meanwhile."""
    second = lab.clerk()
    fail_7(lab, second, second)


def test_primary_fail_8(lab: LockServers) -> None:
    """A retried unlock that returned False does not release another client's lock either."""
    fail_8(lab)


def test_backup_fail(lab: LockServers) -> None:
    """The primary continues alone, with the state of all completed operations."""
    clerk = lab.clerk()
    some_of_each(clerk)
    lab.kill_backup()
    what_is_left(clerk)


def test_many(lab: LockServers) -> None:
    """Two clients use ten locks each, and the primary dies meanwhile.

    In the lab, each lock finally has the state in the client's record. Here every response is
    checked too.
    """
    workers = [Worker(lab.clerk(), number, private=10) for number in range(2)]
    during_load(workers, lab.kill_primary)
    agree(workers)


def test_concurrent_counts(lab: LockServers) -> None:
    """Two clients use one lock, and the primary dies: the numbers of successful locks and unlocks
    are equal, or differ by one."""
    workers = [Worker(lab.clerk(), number, shared=True) for number in range(2)]
    during_load(workers, lab.kill_primary)
    balance(workers)


# --- helpers --------------------------------------------------------------------------------------


def some_of_each(clerk: Clerk) -> None:
    assert clerk.lock("a") is True
    assert clerk.lock("b") is True
    assert clerk.unlock("b") is True
    assert clerk.lock("c") is True
    assert clerk.lock("c") is False
    assert clerk.lock("d") is True
    assert clerk.unlock("d") is True
    assert clerk.lock("d") is True


def what_is_left(clerk: Clerk) -> None:
    assert clerk.lock("a") is False
    assert clerk.unlock("a") is True
    assert clerk.unlock("b") is False
    assert clerk.lock("b") is True
    assert clerk.unlock("c") is True
    assert clerk.unlock("d") is True


def call_while_primary_dies(lab: LockServers, clerk: Clerk, request: Callable[[], bool]) -> bool:
    """Return the result of a request during which the primary dies."""
    dead = lab.dying(clerk, SILENCE)
    result = request()
    assert dead.wait(WATCHDOG), "the primary is alive: nothing was tested"
    return result


@contextmanager
def unreported_death(
    lab: LockServers, clerk: Clerk, request: Callable[[], bool]
) -> Iterator[Future[bool]]:
    """The primary has executed a request and died, but the clerk does not know it yet.

    This must still be the case at the end of the block; otherwise its operations came too late.
    """
    dead = lab.dying(clerk, LIMBO)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(request)
        assert dead.wait(WATCHDOG), "the primary is alive: nothing was tested"
        yield result
        assert not result.done(), "the silence was too short, or the others too slow"


def fail_7(lab: LockServers, second: Clerk, third: Clerk) -> None:
    """In the lab the second clerk is also the third."""
    first = lab.clerk()
    assert first.lock("a") is True
    assert first.unlock("a") is True
    assert second.unlock("a") is False
    assert first.lock("b") is True
    with unreported_death(lab, third, lambda: third.unlock("b")) as result:
        assert first.lock("b") is True
    assert result.result() is True
    assert first.unlock("b") is True


def fail_8(lab: LockServers) -> None:
    first, second = lab.clerk(), lab.clerk()
    assert first.lock("a") is True
    assert first.unlock("a") is True
    with unreported_death(lab, second, lambda: second.unlock("a")) as result:
        assert first.lock("a") is True
    assert result.result() is False
    assert first.unlock("a") is True


class Worker:
    """A client that locks and unlocks at random in a thread of its own until it is stopped.

    Other clients do not use its private locks, so it knows each expected result. For the shared
    lock it counts successful operations.
    """

    def __init__(self, clerk: Clerk, number: int, private: int = 0, shared: bool = False) -> None:
        self.clerk = clerk
        self.held = {f"client {number} lock {index}": False for index in range(private)}
        self.locks = self.unlocks = self.operations = 0
        self._names = [*self.held, *(["shared"] if shared else [])]
        self._rng = random.Random(number)
        self._stop = threading.Event()

    def run(self) -> None:
        while not self._stop.is_set():
            name = self._rng.choice(self._names)
            locks = self._rng.random() < 0.5
            changed = self.clerk.lock(name) if locks else self.clerk.unlock(name)
            if name in self.held:
                what = "lock" if locks else "unlock"
                expected = self.held[name] != locks
                assert changed == expected, f"{what} {name}: {changed}, held: {self.held[name]}"
                self.held[name] = locks
            else:
                self.locks += locks and changed
                self.unlocks += not locks and changed
            self.operations += 1

    def stop(self) -> None:
        self._stop.set()


@contextmanager
def working(workers: Sequence[Worker]) -> Iterator[None]:
    """Run the workers during the block, and raise their errors at its end."""
    with ThreadPoolExecutor(len(workers)) as pool:
        running = [pool.submit(worker.run) for worker in workers]
        try:
            yield
        finally:
            for worker in workers:
                worker.stop()
            for future in running:
                future.result()


def more_work(workers: Sequence[Worker], operations: int) -> None:
    """Wait until each worker has completed so many more operations."""
    goals = [worker.operations + operations for worker in workers]
    eventually(
        lambda: all(w.operations >= goal for w, goal in zip(workers, goals, strict=True)),
        description="clients that go on",
    )


def during_load(workers: Sequence[Worker], fault: Callable[[], None]) -> None:
    """Run the workers, cause a fault while all are active, and check that they continue."""
    with working(workers):
        more_work(workers, BEFORE)
        fault()
        more_work(workers, AFTER)


def agree(workers: Sequence[Worker]) -> None:
    """Check that each private lock has the state in its client's record, as seen by the other
    client."""
    for worker, other in zip(workers, reversed(workers), strict=True):
        held = {name: other.clerk.lock(name) is False for name in worker.held}
        assert held == worker.held
    assert len({held for worker in workers for held in worker.held.values()}) == 2, "all alike"


def balance(workers: Sequence[Worker]) -> None:
    """Check that no successful operation of the shared lock was lost or doubled."""
    locks, unlocks = sum(w.locks for w in workers), sum(w.unlocks for w in workers)
    assert locks > 0, "the lock was never acquired"
    assert locks - unlocks in (0, 1), (locks, unlocks)
    assert workers[0].clerk.unlock("shared") is (locks != unlocks)


# --- beyond the lab ------------------------------------------------------------------------------

POINTS = ("drained", "stepped", "sent", "turned")
"""Steps of one loop iteration of a server: it has received requests, decided, sent, and finished.
"""


@pytest.mark.parametrize("scenario", ["fail_7", "fail_8"])
def test_primary_fails_on_a_lossy_network(
    lab: AttackedLockServers, needs: Needs, scenario: str
) -> None:
    """The difficult cases again, with delayed and lost messages on all links.

    The clerk whose request ends the primary has sent nothing before, so the dropped response is its
    own.
    """
    needs("bad_weather", "lost_in_bad_weather")
    lab.bad_weather()
    if scenario == "fail_7":
        fail_7(lab, lab.clerk(), lab.clerk())
    else:
        fail_8(lab)


def test_many_clients_on_a_lossy_network(lab: AttackedLockServers, needs: Needs) -> None:
    """Clients retry all the time, and the primary dies: every operation is executed exactly
    once."""
    needs("bad_weather", "lost_in_bad_weather")
    lab.bad_weather()
    workers = [Worker(lab.clerk(), number, private=3, shared=True) for number in range(4)]
    with working(workers):
        more_work(workers, ci_or_full(8, 100))
        lab.kill_primary()
        more_work(workers, ci_or_full(8, 100))
    assert lab.lost_in_bad_weather() > 10
    agree(workers)
    balance(workers)


@pytest.mark.parametrize("point", POINTS)
def test_primary_dies_at(lab: AttackedLockServers, needs: Needs, point: str) -> None:
    """The primary is killed between any two steps while clients work: results are the same as
    without the fault."""
    needs("dies_by_itself", "primary_alive")
    lab.dies_by_itself(f"{point}:{ci_or_full(100, 1000)}")
    workers = [Worker(lab.clerk(), number, private=10, shared=True) for number in range(2)]
    with working(workers):
        eventually(lambda: not lab.primary_alive(), description="the death of the primary")
        more_work(workers, AFTER)
    agree(workers)
    balance(workers)


def test_backup_fails_under_load(lab: LockServers) -> None:
    """The primary continues alone, with the operations that it forwarded without an
    acknowledgement."""
    workers = [Worker(lab.clerk(), number, private=10, shared=True) for number in range(2)]
    during_load(workers, lab.kill_backup)
    agree(workers)
    balance(workers)


def test_stopped_primary_retires(lab: AttackedLockServers, needs: Needs) -> None:
    """A primary that was stopped for longer than its clients' timeout has been replaced, and must
    notice.

    It continues in the worst state: with a forwarded request that lacks the backup's
    acknowledgement, so that the backup, too, seems to have failed; and with another request in its
    socket, for a lock that the backup has given to another client.
    """
    needs("stop_primary_amid", "wake_primary")
    first, second = lab.clerk(), lab.clerk()
    assert second.lock("c") is True
    with ThreadPoolExecutor(2) as pool:
        pending: list[Future[bool]] = []
        lab.stop_primary_amid(lambda: pending.append(pool.submit(first.lock, "a")))
        try:
            assert not pending[0].done(), "it was answered before the primary was stopped"
            assert pending[0].result() is True
            waiting = pool.submit(second.lock, "b")
            assert first.lock("b") is True
            assert not waiting.done()
        finally:
            lab.wake_primary()
        assert waiting.result() is False, "a lock with two holders"
    third = lab.clerk()
    assert third.lock("a") is False
    assert third.lock("b") is False
    assert third.unlock("c") is True
