"""The ten tests of the labs' primary/backup service, by name, on real processes; and stricter ones.

    pytest -m pbservice                             this project's servers
    pytest -m pbservice --impl module:factory       other servers

`factory(folder, seed)` returns a context manager that gives `Servers`: a running view service, and
up to three servers, `s1` to `s3`, that a test starts, kills and attacks. A test that runs for a
fixed time under random load in the lab runs here for a number of operations or crashes.
"""

from __future__ import annotations

import random
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from time import monotonic
from typing import Any, Protocol

import pytest
from support import WATCHDOG, ci_or_full, eventually

pytestmark = [pytest.mark.pbservice, pytest.mark.processes, pytest.mark.real_timeouts]

DEAD_PINGS = 5
"""Intervals without a ping after which the view service considers a server dead."""
LONG = DEAD_PINGS + 2
"""Intervals after which every participant has noticed a change."""


class Clerk(Protocol):
    """A client, used by one thread at a time. It retries every operation until there is a response,
    and each takes effect once.

    TimeoutError after the clerk's timeout: the outcome is then unknown, and the tests do not use
    this clerk again.
    """

    def get(self, key: str) -> str:
        """Return the value, or "" if there is none."""

    def put(self, key: str, value: str) -> None: ...
    def append(self, key: str, value: str) -> None: ...


class Servers(Protocol):
    """Interface that the tests need of an implementation.

    Servers are named `s1`, `s2`, `s3`, the view service `views`; clerks have any name. There is a
    link between any two of them, which can be attacked, except for requests of the tests themselves
    (`view`). `clerk` and `requests` are called by any thread, the others by one.
    """

    interval: float
    """Seconds between two pings (0.1 in the labs). After five missing ones a server is considered
    dead."""

    def start(self, name: str) -> None:
        """Start a server without data. Returns when it accepts requests."""

    def kill(self, name: str) -> None:
        """Kill a server with SIGKILL and wait for its end."""

    def pause(self, name: str) -> None:
        """Stop a server with SIGSTOP. Messages to it stay in its sockets."""

    def resume(self, name: str) -> None:
        """Continue a server with SIGCONT."""

    def view(self) -> tuple[int, str, str]:
        """Return (number, primary, backup) of the view service's current view; "" if there is
        none."""

    def clerk(self, name: str, patience_seconds: float = WATCHDOG) -> AbstractContextManager[Clerk]:
        """Return a new client. It finds the servers through the view service and caches the
        primary. The name selects its links, and may be reused by a later client."""

    def unreliable(self, name: str, on: bool = True) -> None:
        """Make a server lose a tenth of all requests before processing them, and the responses to
        two tenths of the others."""

    def cut(self, source: str, destination: str) -> None:
        """Drop all messages from the source to the destination, requests and responses. The other
        direction works, and neither end notices. Either may be `*` for all participants."""

    def heal(self) -> None:
        """End all cuts. Messages that were dropped stay lost."""

    def delay(self, name: str, seconds: float) -> None:
        """Delay all requests to a server by so many seconds; 0 ends this."""

    def requests(self, source: str, destination: str) -> int:
        """Return the number of delivered requests; either name may be `*`."""


# --- waiting --------------------------------------------------------------------------------------


def view_is(lab: Servers, primary: str, backup: str) -> None:
    """Wait for a view with these members; the labs allow 1 to 1.5 s."""
    eventually(
        lambda: lab.view()[1:] == (primary, backup), description=f"view ({primary}, {backup})"
    )


def pings(lab: Servers, name: str, count: int) -> None:
    """Wait until the view service has received so many more pings of this server.

    This is how these tests let time pass: by the interval of the service.
    """
    enough = lab.requests(name, "views") + count
    eventually(
        lambda: lab.requests(name, "views") >= enough, description=f"{count} pings of {name}"
    )


def settled(lab: Servers, primary: str = "", backup: str = "") -> tuple[str, str]:
    """Wait until the view has two members (these, if named) and the backup has all data.

    A server that dies before that may legitimately lose all data. A ping of the primary proves that
    it knows the view, and a write acknowledged after that proves that its backup is ready.
    """
    view, received = (0, "", ""), 0

    def knows() -> bool:
        nonlocal view, received
        before, view = view, lab.view()
        if view != before:
            received = lab.requests(view[1], "views")
        wanted = (view[0], primary or view[1], backup or view[2])
        return view == wanted and view[2] != "" and lab.requests(view[1], "views") >= received + 3

    def ready() -> bool:
        eventually(knows, description=f"a primary and a backup ({primary}, {backup})")
        with lab.clerk("settler") as clerk:
            clerk.put("settled", str(view[0]))
        return lab.view() == view

    eventually(ready, description="a backup that holds all data")
    return view[1], view[2]


@contextmanager
def part(name: str) -> Iterator[None]:
    """A part of a lab's test, whose name is printed if it fails."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"in the part: {name}")
        raise


@contextmanager
def running(*clients: Callable[[threading.Event], Any]) -> Iterator[list[Future[Any]]]:
    """Run clients in threads of their own during the block, then stop them, wait, and raise their
    errors."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(client, stop) for client in clients]
        try:
            yield futures
        finally:
            stop.set()
            for future in futures:
                future.result()


@contextmanager
def healing(lab: Servers) -> Iterator[None]:
    """End all cuts and the delay of `s1` with the block, so that waiting clients can finish."""
    try:
        yield
    finally:
        lab.delay("s1", 0)
        lab.heal()


def two_servers(lab: Servers) -> None:
    """`s1` is primary and `s2` backup, and both have the data."""
    lab.start("s1")
    view_is(lab, "s1", "")
    lab.start("s2")
    settled(lab, "s1", "s2")


def three_servers(lab: Servers) -> None:
    """`s3` is idle."""
    two_servers(lab)
    lab.start("s3")
    pings(lab, "s3", 1)


def kill_primary(lab: Servers) -> str:
    """Kill the primary of two servers, wait until the other one has taken over, and return the dead
    one. On a busy computer a late ping may have swapped their roles."""
    primary, backup = settled(lab)
    lab.kill(primary)
    view_is(lab, backup, "")
    return primary


def cut_both(lab: Servers, one: str, other: str) -> None:
    lab.cut(one, other)
    lab.cut(other, one)


def appenders(lab: Servers, key: str, done: list[int]) -> list[Callable[[threading.Event], None]]:
    """Return clients that append `<client.number>` to a key, and count in `done`."""

    def client(number: int, stop: threading.Event) -> None:
        with lab.clerk(f"c{number}") as clerk:
            while not stop.is_set():
                clerk.append(key, f"<{number}.{done[number]}>")
                done[number] += 1

    return [partial(client, number) for number in range(len(done))]


def check_appends(value: str, counts: list[int]) -> None:
    """Check that the value consists of `<client.number>`, with all numbers of each client once and
    in order."""
    found = [(int(client), int(number)) for client, number in re.findall(r"<(\d+)\.(\d+)>", value)]
    assert "".join(f"<{client}.{number}>" for client, number in found) == value
    for client, count in enumerate(counts):
        own = [number for found_client, number in found if found_client == client]
        assert own == list(range(count)), f"client {client}"
    assert len(found) == sum(counts)


# --- the lab's tests -----------------------------------------------------------------------------


def test_basic_fail(lab: Servers) -> None:
    """A server starts, then a second one; the first one dies, then the second one."""
    with lab.clerk("c1") as clerk:
        with part("single primary, no backup"):
            lab.start("s1")
            view_is(lab, "s1", "")
            for key, value in (("111", "v1"), ("2", "v2"), ("1", "v1a"), ("1", "v1b")):
                clerk.put(key, value)
                assert clerk.get(key) == value
            clerk.append("ak", "hello")
            assert clerk.get("ak") == "hello"
            clerk.put("ak", "xx")
            clerk.append("ak", "yy")
            assert clerk.get("ak") == "xxyy"
            assert clerk.get("nothing") == ""
        with part("add a backup"):
            lab.start("s2")
            view_is(lab, "s1", "s2")
            clerk.put("3", "33")
            assert clerk.get("3") == "33"
            settled(lab, "s1", "s2")
            clerk.put("4", "44")
            assert clerk.get("4") == "44"
        with part("count RPCs to the view service"):
            before, began = lab.requests("*", "views"), monotonic()
            for number in range(100):
                clerk.put(f"xk{number}", str(number))
            intervals = (monotonic() - began) / lab.interval
            assert lab.requests("*", "views") - before <= 2 * intervals + 20
        with part("primary failure"):
            lab.kill("s1")
            view_is(lab, "s2", "")
            assert [clerk.get(key) for key in ("1", "3", "4")] == ["v1b", "33", "44"]
    with part("last server is killed: an empty one must not serve"):
        lab.kill("s2")
        lab.start("s3")
        pings(lab, "s3", LONG)
        with lab.clerk("c2", ci_or_full(1.0, 2.0)) as clerk, pytest.raises(TimeoutError):
            clerk.get("1")


def test_at_most_once(lab: Servers) -> None:
    """An unreliable server gets 100 appends and executes each once."""
    lab.start("s1")
    lab.unreliable("s1")
    view_is(lab, "s1", "")
    with lab.clerk("c1") as clerk:
        for number in range(100):
            clerk.append("counter", str(number))
        pending = lab.requests("c1", "s1")
        assert clerk.get("counter") == "".join(map(str, range(100)))
    assert pending > 100, "nothing was ever repeated: the test proved nothing"


def test_fail_put(lab: Servers) -> None:
    """The backup dies, and then the primary; puts that follow immediately succeed."""
    three_servers(lab)
    with lab.clerk("c1") as clerk:
        for key, value in (("a", "aa"), ("b", "bb"), ("c", "cc")):
            clerk.put(key, value)
            assert clerk.get(key) == value
        settled(lab, "s1", "s2")
        with part("backup"):
            lab.kill("s2")
            clerk.put("a", "aaa")
            assert clerk.get("a") == "aaa"
            settled(lab, "s1", "s3")
            assert clerk.get("a") == "aaa"
        with part("primary"):
            lab.kill("s1")
            clerk.put("b", "bbb")
            assert clerk.get("b") == "bbb"
            view_is(lab, "s3", "")
            assert [clerk.get(key) for key in "abc"] == ["aaa", "bbb", "cc"]


def concurrent_puts(lab: Servers, count: int) -> None:
    """Three clients put to two keys; then primary and backup, read one after the other, have equal
    values."""
    values: set[str] = {""}

    def client(number: int) -> None:
        rng = random.Random(number)
        with lab.clerk(f"c{number}") as clerk:
            for step in range(count):
                value = f"{number}.{step}"
                values.add(value)
                clerk.put(str(rng.randrange(2)), value)

    settled(lab)
    with running(*(lambda stop, number=number: client(number) for number in range(3))):
        pass
    with lab.clerk("reader") as clerk:
        before = [clerk.get(key) for key in "01"]
        assert set(before) <= values - {""}
        kill_primary(lab)
        assert [clerk.get(key) for key in "01"] == before


def test_concurrent_same(lab: Servers) -> None:
    """Concurrent puts to the same keys: primary and backup end with the same values."""
    two_servers(lab)
    concurrent_puts(lab, ci_or_full(300, 3000))


def test_concurrent_same_unreliable(lab: Servers) -> None:
    """The same with servers that lose requests and responses."""
    two_servers(lab)
    for name in ("s1", "s2"):
        lab.unreliable(name)
    concurrent_puts(lab, ci_or_full(20, 300))


def test_concurrent_same_append(lab: Servers) -> None:
    """Three clients append 50 times each to one key; no append is lost, doubled or out of order."""
    two_servers(lab)

    def client(number: int) -> None:
        with lab.clerk(f"c{number}") as clerk:
            for step in range(50):
                clerk.append("k", f"<{number}.{step}>")

    with running(*(lambda stop, number=number: client(number) for number in range(3))):
        pass
    with lab.clerk("reader") as clerk:
        before = clerk.get("k")
        check_appends(before, [50] * 3)
        kill_primary(lab)
        assert clerk.get("k") == before


def crash_again_and_again(
    lab: Servers, rounds: int, seed: int, progress: Callable[[], int]
) -> None:
    """Kill a server and restart it. The labs wait 1 s after each, this function until the view is
    complete."""
    rng = random.Random(seed)
    for _ in range(rounds):
        members = settled(lab)
        # Mostly a member of the view; but in the labs it may be the idle server.
        name = rng.choice([*members, *members, "s1", "s2", "s3"])
        before = progress()
        lab.kill(name)
        settled(lab)
        lab.start(name)
        pings(lab, name, 1)
        eventually(
            lambda before=before: progress() >= before + 10, description="progress of both clients"
        )


def test_repeated_crash(lab: Servers) -> None:
    """Servers crash and restart without data, while each client reads what it last put."""
    three_servers(lab)
    done = [0, 0]

    def client(number: int, stop: threading.Event) -> None:
        rng = random.Random(number)
        last: dict[str, str] = {}
        with lab.clerk(f"c{number}") as clerk:
            while not stop.is_set():
                key = f"{number}-{rng.randrange(10)}"
                if key in last:
                    assert clerk.get(key) == last[key]
                last[key] = str(rng.random())
                clerk.put(key, last[key])
                assert clerk.get(key) == last[key]
                done[number] += 1
                stop.wait(0.01)

    with running(lambda stop: client(0, stop), lambda stop: client(1, stop)):
        crash_again_and_again(lab, ci_or_full(4, 20), 1, lambda: min(done))
    with lab.clerk("last") as clerk:
        clerk.put("aaa", "bbb")
        assert clerk.get("aaa") == "bbb"


def test_repeated_crash_unreliable(lab: Servers) -> None:
    """The same with servers that lose requests and responses, and appends to one key."""
    three_servers(lab)
    for name in ("s1", "s2", "s3"):
        lab.unreliable(name)
    done = [0, 0]
    with running(*appenders(lab, "0", done)):
        crash_again_and_again(lab, ci_or_full(3, 20), 2, lambda: min(done))
    with lab.clerk("last") as clerk:
        check_appends(clerk.get("0"), done)
        clerk.put("aaa", "bbb")
        assert clerk.get("aaa") == "bbb"


def test_partition1(lab: Servers) -> None:
    """A primary that is cut off from the view service is replaced. It must not answer a later get
    from its own data."""
    two_servers(lab)
    with lab.clerk("c1") as old, lab.clerk("c2") as new:
        old.put("a", "1")
        assert old.get("a") == "1"
        cut_both(lab, "s1", "views")
        cut_both(lab, "c1", "views")  # it only sends to s1, like the labs' clerk
        lab.delay("s1", ci_or_full(2.0, 4.0))
        before = lab.requests("c1", "s1")
        with running(lambda stop: old.get("a")) as (stale,), healing(lab):
            view_is(lab, "s2", "")
            pings(lab, "s2", 2)
            assert lab.requests("c1", "s1") == before, "it was not delayed long enough"
            new.put("a", "111")
            assert new.get("a") == "111"
            eventually(lambda: lab.requests("c1", "s1") > before, description="the get to reach s1")
            pings(lab, "s2", LONG)
            assert not stale.done(), f"a former primary returned {stale.result()}"
            assert new.get("a") == "111"
        assert stale.result() == "111"


def test_partition2(lab: Servers) -> None:
    """The same after its former backup became primary, copied the data to another server, and
    died."""
    two_servers(lab)
    with lab.clerk("c1") as old, lab.clerk("c2") as new:
        old.put("a", "1")
        assert old.get("a") == "1"
        cut_both(lab, "s1", "views")
        cut_both(lab, "c1", "views")
        lab.delay("s1", ci_or_full(3.0, 5.0))
        before = lab.requests("c1", "s1")
        with running(lambda stop: old.get("a")) as (stale,), healing(lab):
            view_is(lab, "s2", "")
            lab.start("s3")
            settled(lab, "s2", "s3")
            new.put("a", "2")
            assert new.get("a") == "2"
            lab.kill("s2")
            assert lab.requests("c1", "s1") == before, "it was not delayed long enough"
            view_is(lab, "s3", "")
            eventually(lambda: lab.requests("c1", "s1") > before, description="the get to reach s1")
            pings(lab, "s3", LONG)
            assert not stale.done(), f"a former primary returned {stale.result()}"
            assert new.get("a") == "2"
        assert stale.result() == "2"


# --- stricter: at-most-once -----------------------------------------------------------------------


@pytest.mark.parametrize("backup", ["forwarded", "copied"])
def test_at_most_once_when_the_primary_dies_before_it_answers(lab: Servers, backup: str) -> None:
    """An append is executed, its response lost, and the primary killed: the backup recognizes the
    retry.

    `forwarded`: the backup received the append; `copied`: it joined later and received all data.
    """
    lab.start("s1")
    view_is(lab, "s1", "")
    if backup == "forwarded":
        lab.start("s2")
        settled(lab, "s1", "s2")
    with lab.clerk("c1") as clerk, lab.clerk("c2") as other:
        clerk.append("k", "<0.0>")
        lab.cut("s1", "c1")
        with running(lambda stop: clerk.append("k", "<0.1>")) as (append,), healing(lab):
            eventually(lambda: other.get("k") == "<0.0><0.1>", description="the append")
            if backup == "copied":
                lab.start("s2")
                settled(lab, "s1", "s2")
            assert not append.done()
            lab.kill("s1")
        clerk.append("k", "<0.2>")
        check_appends(other.get("k"), [3])


def test_at_most_once_while_primaries_die(lab: Servers) -> None:
    """Unreliable servers whose primary is killed while requests are in flight."""
    two_servers(lab)
    for name in ("s1", "s2"):
        lab.unreliable(name)
    done = [0, 0]
    with running(*appenders(lab, "k", done)):
        for _ in range(ci_or_full(2, 20)):
            primary = kill_primary(lab)
            before = min(done)
            eventually(
                lambda before=before: min(done) > before, description="progress of both clients"
            )
            lab.start(primary)
    with lab.clerk("last") as clerk:
        check_appends(clerk.get("k"), done)


# --- stricter: no service without data ------------------------------------------------------------


def serves_nothing(lab: Servers, server: str) -> None:
    """Data is lost or out of reach: no request may be answered."""
    pings(lab, server, LONG)
    with lab.clerk("asker", ci_or_full(1.0, 2.0)) as clerk, pytest.raises(TimeoutError):
        clerk.get("a")


def test_backup_without_data_is_not_promoted(lab: Servers) -> None:
    """The primary dies before it could send any data to its new backup."""
    lab.start("s1")
    with lab.clerk("c1") as clerk:
        clerk.put("a", "1")
    lab.cut("s1", "s2")
    lab.start("s2")
    view_is(lab, "s1", "s2")
    pings(lab, "s1", 3)
    lab.kill("s1")
    serves_nothing(lab, "s2")


@pytest.mark.parametrize("member", ["primary", "backup", "last"])
def test_restart_within_one_ping_interval(lab: Servers, member: str) -> None:
    """A server restarts without data before five pings are missing: this must be noticed."""
    lab.start("s1")
    with lab.clerk("c1") as clerk:
        clerk.put("a", "1")
        if member == "last":
            lab.kill("s1")
            lab.start("s1")
            serves_nothing(lab, "s1")
            return
        lab.start("s2")
        first, second = settled(lab, "s1", "s2")
        if member == "primary":
            first, second = second, first
        lab.kill(second)
        lab.start(second)
        settled(lab, first, second)
        lab.kill(first)
        view_is(lab, second, "")
        assert clerk.get("a") == "1"


# --- stricter: no stale reads ---------------------------------------------------------------------


class Watch:
    """A client appends 0, 1, 2 … to a key and another one reads it: every read contains all
    appends acknowledged before it began, in order, and nothing else."""

    def __init__(self, lab: Servers) -> None:
        self.lab = lab
        self.output = self.acknowledged = self.reads = 0

    @contextmanager
    def __call__(self) -> Iterator[None]:
        with running(self._write, self._read), healing(self.lab):
            yield
        with self.lab.clerk("last") as clerk:
            self._check(clerk.get("watched"), self.acknowledged)

    def goes_on(self) -> None:
        """Wait until both clients have completed several more operations."""
        enough = self.acknowledged + 10, self.reads + 10
        eventually(
            lambda: (self.acknowledged, self.reads) > enough, description="progress of both clients"
        )

    def _write(self, stop: threading.Event) -> None:
        with self.lab.clerk("writer") as clerk:
            while not stop.is_set():
                self.output += 1
                clerk.append("watched", f"{self.output},")
                self.acknowledged = self.output
                stop.wait(0.003)

    def _read(self, stop: threading.Event) -> None:
        with self.lab.clerk("reader") as clerk:
            while not stop.is_set():
                least = self.acknowledged
                self._check(clerk.get("watched"), least)
                self.reads += 1
                stop.wait(0.003)

    def _check(self, value: str, least: int) -> None:
        count = value.count(",")
        assert value == "".join(f"{number}," for number in range(1, count + 1))
        assert least <= count <= self.output, f"{count} appends, of {least} to {self.output}"


def test_paused_primary_has_requests_waiting(lab: Servers) -> None:
    """A primary is stopped until it is replaced; when it continues, requests wait in its
    sockets."""
    three_servers(lab)
    with lab.clerk("c1") as asker, lab.clerk("c2") as new, lab.clerk("c3") as writer:
        asker.put("a", "1")
        writer.append("b", "x")
        for name in ("c1", "c3"):
            cut_both(lab, name, "views")  # so that they only send to this server
        lab.pause("s1")
        before = [lab.requests(name, "s1") for name in ("c1", "c3")]
        clients = running(lambda s: asker.get("a"), lambda s: writer.append("b", "y"))
        with clients as (got, wrote), healing(lab):
            settled(lab, "s2", "s3")
            new.put("a", "2")
            new.append("b", "z")
            for name, count in zip(("c1", "c3"), before, strict=True):
                assert lab.requests(name, "s1") > count, "nothing waits for it"
            lab.resume("s1")
            pings(lab, "s1", LONG)
            assert not got.done(), f"a former primary returned {got.result()}"
            assert not wrote.done(), "a server that is no longer primary took a write"
        assert got.result() == "2"
        assert new.get("b") == "xzy"


def test_primaries_are_paused_again_and_again(lab: Servers) -> None:
    """Each primary is stopped until another one replaces it, and continues as a deposed primary."""
    three_servers(lab)
    watch = Watch(lab)
    with watch():
        for _ in range(ci_or_full(2, 20)):
            primary, backup = settled(lab)
            lab.pause(primary)
            eventually(
                lambda backup=backup: lab.view()[1] == backup, description="the backup to take over"
            )
            lab.resume(primary)
            watch.goes_on()


@pytest.mark.parametrize("member", ["primary", "backup"])
def test_mute_server(lab: Servers, member: str) -> None:
    """A member receives everything but cannot send: it is replaced, and no data is lost."""
    three_servers(lab)
    watch = Watch(lab)
    with watch():
        watch.goes_on()
        primary, backup = settled(lab)
        mute = primary if member == "primary" else backup
        lab.cut(mute, "*")
        eventually(lambda: mute not in lab.view(), description=f"a view without {mute}")
        settled(lab)
        watch.goes_on()
        lab.heal()
        settled(lab)
        watch.goes_on()


@pytest.mark.parametrize("member", ["primary", "backup"])
def test_deaf_server(lab: Servers, member: str) -> None:
    """A member can send but receives nothing: it looks alive, so the service may block until the
    link heals."""
    three_servers(lab)
    watch = Watch(lab)
    name = "s1" if member == "primary" else "s2"
    with watch():
        watch.goes_on()
        lab.cut("*", name)
        pings(lab, name, LONG)
        lab.heal()
        settled(lab)
        watch.goes_on()


CUT_OFF = [
    ("forwards", "kill"),
    ("acknowledgements", "heal"),
    ("forwards", "heal"),
    ("acknowledgements", "kill"),
]


@pytest.mark.parametrize(("lost", "end"), CUT_OFF[: ci_or_full(2, 4)])
def test_primary_cut_off_from_its_backup(lab: Servers, lost: str, end: str) -> None:
    """Both members reach the view service, but not each other: requests may block, but never return
    wrong results.

    `kill`: the primary dies in this state, so the backup must have every acknowledged operation.
    """
    three_servers(lab)
    watch = Watch(lab)
    with watch():
        watch.goes_on()
        lab.cut(*(("s1", "s2") if lost == "forwards" else ("s2", "s1")))
        pings(lab, "s1", LONG)
        if end == "kill":
            lab.kill("s1")
        lab.heal()
        settled(lab)
        watch.goes_on()
