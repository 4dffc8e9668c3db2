"""The nine parts of MIT's view service lab, by name, on a real process; and stricter tests.

They test the service of this project, or another one: `pytest -m viewservice --impl
module:factory`, where `factory(folder, seed)` is a context manager that returns `ViewServers`.
Tests beyond the lab need `AttackedViewServers` and are skipped otherwise.

The lab has one test of nine parts, each of which continues from the end of the previous one. Here
each part has a name, and its test runs the earlier parts first if necessary. In all of them every
returned view is checked against the pings that were really sent (`Watch`).
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

import pytest
from support import WATCHDOG, ci_or_full

Needs = Callable[..., None]
View = tuple[int, str, str]
"""(number, primary, backup); "" if there is none."""

pytestmark = [pytest.mark.viewservice, pytest.mark.processes, pytest.mark.real_timeouts]

NO_SERVER = ""


class Clerk(Protocol):
    """A server from the view service's perspective, which only sees its pings."""

    def ping(self, number: int) -> View:
        """Send a ping with the view number that the server acts on, 0 after its start, and return
        the current view. A server only pings a number when it has all data of that view.

        A ping of 0 after one with a number means that the server has restarted and lost its data.
        This does not apply to a server that became a member since its last ping and cannot know it
        yet.
        """

    def get(self) -> View:
        """Return the current view. This does not count as a ping."""


class ViewServers(Protocol):
    """A view service in a process of its own, which has received no pings yet."""

    interval: float
    """Seconds between two pings of a server."""
    dead_pings: int
    """Intervals without a ping after which a server is considered dead."""

    def clerk(self, name: str) -> Clerk:
        """Return a server with this name, connected to the service."""


class AttackedViewServers(ViewServers, Protocol):
    """Additional methods for tests beyond the lab, each of which is skipped if its methods are
    missing."""

    def cut(self, name: str) -> None:
        """Drop all messages between this clerk and the service. Its ping blocks, or fails after a
        timeout."""

    def heal(self, name: str) -> None:
        """Deliver messages again. Those dropped before stay lost."""

    promotes_only_who_pinged_the_view: bool
    """Present and true if a backup is only promoted after it has pinged the view's number itself.
    """

    def stop(self) -> None:
        """Stop the service with SIGSTOP."""

    def wake(self) -> None:
        """Continue the service with SIGCONT."""


class Watch:
    """Three clerks in one object, which checks all returned views.

    A view may follow another one only if its number is the next one, its primary was a member
    before, and the previous primary had acknowledged the previous view by a ping. With one exchange
    at a time no view can be missed: before it is replaced it must be acknowledged, and the response
    to that is seen here.
    """

    def __init__(self, lab: ViewServers) -> None:
        self.lab = lab
        self.last: View = (0, NO_SERVER, NO_SERVER)
        self.clerks = {name: lab.clerk(name) for name in ("one", "two", "three")}
        self._observer = lab.clerk("observer")  # a clerk that never pings is not a server
        self._pinged: set[tuple[str, int]] = set()

    def ping(self, name: str, number: int) -> View:
        self._pinged.add((name, number))
        return self.seen(self.clerks[name].ping(number))

    def get(self) -> View:
        return self.seen(self._observer.get())

    def has_pinged(self, name: str, number: int) -> bool:
        return (name, number) in self._pinged

    def seen(self, view: View) -> View:
        """Check a returned view."""
        before, self.last = self.last, view
        if view == before:
            return view
        (old, *members), (new, primary, backup) = before, view
        assert new == old + 1, f"from {before} to {view}: the number must be the next"
        assert NO_SERVER != primary != backup, view
        if old > 0:
            assert primary in members, f"from {before} to {view}: a primary from outside"
            known = self.has_pinged(members[0], old)
            assert known, f"from {before} to {view}: its primary has not pinged {old}"
        return view

    def reach(self, expected: View, step: Callable[[], object], intervals: int) -> None:
        """Repeat a step, an interval apart, until the view is as expected."""
        for _ in range(intervals):
            step()
            if self.get() == expected:
                return
            self.pace()
            if self.get() == expected:  # an additional step may be one too many
                return
        pytest.fail(f"after {intervals} intervals: {self.last}, not {expected}")

    def stay(self, step: Callable[[], object], intervals: int) -> None:
        """Repeat a step, an interval apart; the view must not change."""
        expected = self.get()
        for _ in range(intervals):
            step()
            assert self.get() == expected
            self.pace()

    def pace(self) -> None:
        """Wait for one interval. The service measures time, so it must really pass."""
        time.sleep(self.lab.interval)


# --- the lab's nine parts ------------------------------------------------------------------------


def first_primary(watch: Watch) -> None:
    """The sender of the first ping becomes primary; before that there is none."""
    assert watch.get() == (0, NO_SERVER, NO_SERVER)
    watch.reach((1, "one", NO_SERVER), lambda: watch.ping("one", 0), within(watch))


def first_backup(watch: Watch) -> None:
    """The next server becomes backup."""

    def step() -> None:
        watch.ping("one", 1)
        watch.ping("two", 0)

    watch.reach((2, "one", "two"), step, within(watch))


def backup_takes_over(watch: Watch) -> None:
    """The primary stops pinging; its backup becomes a primary without a backup."""
    watch.ping("one", 2)
    watch.reach((3, "two", NO_SERVER), lambda: watch.ping("two", 2), within(watch))


def restarted_server_becomes_backup(watch: Watch) -> None:
    """The former primary returns without data."""
    watch.ping("two", 3)

    def step() -> None:
        watch.ping("one", 0)
        watch.ping("two", 3)

    watch.reach((4, "two", "one"), step, within(watch))


def idle_third_server_becomes_backup(watch: Watch) -> None:
    """The primary stops pinging while a third server is idle: both others move up, in one change of
    view."""
    watch.ping("two", 4)

    def step() -> None:
        watch.ping("three", 0)
        watch.ping("one", 4)

    watch.reach((5, "one", "three"), step, within(watch))


def restarted_primary_is_dead(watch: Watch) -> None:
    """The primary restarts so quickly that no ping is missing: it is considered dead
    nevertheless."""
    watch.ping("one", 5)
    for _ in range(within(watch)):
        watch.ping("one", 0)
        watch.ping("three", 5)
        if watch.get()[1] != "one":
            break
        watch.pace()
    assert watch.get()[:2] == (6, "three")


def dead_backup_is_removed(watch: Watch) -> None:
    """Only the primary pings, and learns that it is alone."""
    for _ in range(3 * watch.lab.dead_pings):
        watch.ping("three", watch.get()[0])
        watch.pace()
    assert watch.get()[1:] == ("three", NO_SERVER)


def waits_for_acknowledgement(watch: Watch) -> None:
    """The primary never acknowledges the view and dies: the view stays, possibly forever.

    Its backup must not be promoted, because the primary may have served requests in that view.
    """
    number = watch.get()[0]

    def step() -> None:
        watch.ping("one", 0)
        watch.ping("three", number)

    watch.reach((number + 1, "three", "one"), step, 3 * watch.lab.dead_pings)
    watch.stay(lambda: watch.ping("one", number + 1), 3 * watch.lab.dead_pings)
    watch.stay(lambda: watch.ping("two", 0), 3)


def uninitialised_server_is_not_promoted(watch: Watch) -> None:
    """Every server is present, then only one without data: it must not become primary."""
    for _ in range(3):
        watch.ping("one", watch.get()[0])
        watch.ping("two", 0)
        watch.ping("three", watch.get()[0])
        watch.pace()
    assert "two" not in watch.get(), "it holds no part in the view, and no data"
    for _ in range(within(watch)):
        watch.ping("two", 0)
        assert watch.get()[1] != "two"
        watch.pace()


def within(watch: Watch) -> int:
    """Intervals in which every change that the lab waits for must have happened."""
    return 2 * watch.lab.dead_pings


PARTS = (
    first_primary,
    first_backup,
    backup_takes_over,
    restarted_server_becomes_backup,
    idle_third_server_becomes_backup,
    restarted_primary_is_dead,
    dead_backup_is_removed,
    waits_for_acknowledgement,
    uninitialised_server_is_not_promoted,
)


class Course:
    """The service that all parts share, and the number of completed parts."""

    def __init__(self, lab: ViewServers) -> None:
        self.watch = Watch(lab)
        self._next = 0

    def through(self, part: int) -> None:
        """Run all parts up to this one. A failed part is not repeated."""
        while self._next <= part:
            current, self._next = PARTS[self._next], self._next + 1
            try:
                current(self.watch)
            except BaseException:
                self._next = len(PARTS) + 1
                raise
        if self._next > len(PARTS):
            pytest.fail("a part before this one failed")


@pytest.fixture(scope="module")
def course(lasting_lab: Any) -> Course:
    return Course(lasting_lab)


@pytest.mark.parametrize("part", range(len(PARTS)), ids=[part.__name__ for part in PARTS])
def test_part(course: Course, part: int) -> None:
    """The nine parts in order."""
    course.through(part)


# --- beyond the lab ------------------------------------------------------------------------------


def with_backup(lab: ViewServers) -> Watch:
    """View 2: one server is primary, two is its backup and has the data."""
    watch = Watch(lab)
    watch.ping("one", 0)
    watch.ping("one", 1)
    watch.ping("two", 0)
    watch.ping("one", 2)
    watch.ping("two", 2)
    assert watch.get() == (2, "one", "two")
    return watch


def test_isolated_primary(lab: AttackedViewServers, needs: Needs) -> None:
    """A server pings, but nothing arrives: it is considered dead after `dead_pings` intervals, and
    not before.

    When the link heals it learns who is primary now.
    """
    needs("cut", "heal")
    watch = with_backup(lab)
    received = time.monotonic()
    watch.ping("one", 2)
    lab.cut("one")
    with ThreadPoolExecutor(1) as pool:
        try:
            back = pool.submit(watch.clerks["one"].ping, 2)
            watch.reach((3, "two", NO_SERVER), lambda: watch.ping("two", 2), within(watch))
            assert time.monotonic() - received >= lab.dead_pings * lab.interval
            watch.ping("two", 3)
            assert not back.done()
        finally:
            lab.heal("one")
        assert watch.seen(back.result())[:2] in ((3, "two"), (4, "two"))
    watch.ping("two", 3)
    watch.ping("one", 0)
    assert watch.get() == (4, "two", "one")


def test_isolated_backup(lab: AttackedViewServers, needs: Needs) -> None:
    """The same for a backup, which is removed and accepted again."""
    needs("cut", "heal")
    watch = with_backup(lab)
    lab.cut("two")
    watch.reach((3, "one", NO_SERVER), lambda: watch.ping("one", 2), within(watch))
    watch.ping("one", 3)
    lab.heal("two")
    watch.reach((4, "one", "two"), lambda: watch.ping("two", 0), within(watch))


def test_service_that_slept_declares_no_server_dead(lab: AttackedViewServers, needs: Needs) -> None:
    """The service is stopped for twice the time after which a server is considered dead, and then
    has received no pings.

    This was its own fault. The servers' pings arrive one after the other, and the view must stay.
    """
    needs("stop", "wake")
    watch = with_backup(lab)
    lab.stop()
    try:
        for _ in range(2 * lab.dead_pings):
            watch.pace()
    finally:
        lab.wake()

    def step() -> None:
        watch.ping("one", 2)
        watch.ping("two", 2)

    watch.stay(step, lab.dead_pings)
    assert watch.last == (2, "one", "two")
    watch.reach(
        (3, "two", NO_SERVER), lambda: watch.ping("two", 2), within(watch)
    )  # the service can still


def test_backup_without_data_is_not_promoted(lab: AttackedViewServers, needs: Needs) -> None:
    """The primary acknowledges the view, but dies before its backup confirms that it has the data.

    This is stricter than the lab, where the primary acknowledges too late.
    """
    needs("promotes_only_who_pinged_the_view")
    watch = Watch(lab)
    watch.ping("one", 0)
    watch.ping("one", 1)
    watch.ping("two", 0)
    watch.ping("one", 2)
    watch.stay(lambda: watch.ping("two", 0), within(watch))
    assert watch.last == (2, "one", "two")
    watch.ping("two", 2)
    assert watch.get() == (3, "two", NO_SERVER)


def test_last_server_is_not_replaced(lab: ViewServers) -> None:
    """The only server with the data dies; another one joins, and must not serve without data."""
    watch = Watch(lab)
    watch.ping("one", 0)
    watch.ping("one", 1)
    for _ in range(lab.dead_pings + 1):
        watch.pace()
    watch.stay(lambda: watch.ping("two", 0), 5)
    assert watch.last == (1, "one", NO_SERVER)


def test_numbers_never_skip(lab: ViewServers) -> None:
    """Three servers restart repeatedly, without a pause: every view is checked.

    In each view one member restarts once both have the data, so that the other one can continue.
    """
    watch = Watch(lab)
    rng = random.Random(1)
    restarted = ("", 0)
    deadline = time.monotonic() + WATCHDOG
    while (view := watch.get())[0] <= ci_or_full(50, 1000):
        number, *members = view
        name = rng.choice(tuple(watch.clerks))
        settled = all(watch.has_pinged(member, number) for member in members)
        if name in members and settled and restarted[1] < number:
            restarted = (name, number)
        if name not in members or restarted == (name, number):
            watch.ping(name, 0)
        else:
            watch.ping(name, rng.choice((number, max(1, number - 1))))
        assert time.monotonic() < deadline, f"it stands still at {view}"
