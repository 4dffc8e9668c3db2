"""The twelve tests of MIT's labrpc, by name, on real processes and connections.

The lab has a network of channels and servers as objects in one process. Here the servers are
separate processes, and the network is real but can be disturbed; `Network` is the interface that
the tests need. The lab's numbers are kept. Where the lab knows that a request is lost, a real
caller receives nothing, so every call has a timeout.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from time import monotonic
from typing import Any, Protocol

import pytest
from labs.rpc.rpc_server import Junk, JunkReply, Pointer
from support import WATCHDOG, check_speed, ci_or_full, eventually

from engine.errors import UsageError

pytestmark = [pytest.mark.labrpc, pytest.mark.processes]

End = Any
"""Any object that the implementation uses for an end."""
BRIEF = 1.0
"""Timeout of a call that may not be answered."""


class Log(Protocol):
    """Requests that a server has handled: their arguments and number."""

    @property
    def numbers(self) -> Sequence[int]: ...
    @property
    def handled(self) -> int: ...


class Network(Protocol):
    """Servers, ends, and the faults of the network between them. Names are any short words.

    `call`, `end`, `forget` and `long_delays` are called by many threads concurrently, the other
    methods by one.

    A server has these handlers, which run concurrently:

        `number`   str                         the int in it
        `text`     int N                       `handler2-N`
        `sleep`    int N                       -N, after 20 s
        `pointer`  `rpc_server.Pointer(Junk)`  `JunkReply("pointer X")`, X being the field of Junk
        `value`    `rpc_server.Junk(X)`        `JunkReply("no pointer X")`
        `length`   str                         its length
        `letters`  int N                       N times `y`

    `adapter_labrpc.py` is an implementation, `rpc_server.py` its server.
    """

    def start(self, server: str) -> None:
        """Start a server with this name, which is new or was deleted."""

    def delete(self, server: str) -> None:
        """Stop a server at once, even while it handles requests. Its memory is lost."""

    def end(self, client: str, server: str) -> End:
        """Create a connection from a client to a running server. No pair of names is used twice
        while a server runs. The connection begins disabled."""

    def forget(self, end: End) -> None:
        """Close a connection that is not used any more."""

    def enable(self, end: End, enabled: bool) -> None:
        """Enable or disable a connection. Messages sent while it is disabled are lost, and not
        delivered later."""

    def call(self, end: End, handler: str, argument: Any, seconds: float) -> Any:
        """Return the handler's response, or None if there is none after `seconds` or certainly
        never will be: the caller must learn at once that its server has ended. The request is sent
        at most once. UsageError if there is no such handler for this argument."""

    def reliable(self, reliable: bool) -> None:
        """Set whether all connections are reliable, which is the default. Unreliable ones lose a
        tenth of requests and responses, and delay requests by up to 26 ms."""

    def long_delays(self, long: bool) -> None:
        """Set whether calls to a missing server fail only after up to 7 s (or `seconds`), instead
        of 0.1 s."""

    def long_reordering(self, reordering: bool) -> None:
        """Set whether two of three responses take 0.2 to 2.2 s, on all connections."""

    def count(self, server: str) -> int:
        """Return the number of requests that the network has delivered to a server."""

    def total_bytes(self) -> int:
        """Return the total size of the bodies of all sent requests and delivered responses."""

    def log(self, server: str) -> Log:
        """Return a server's own record. This does not count as a request."""


def made(lab: Network, client: str, server: str) -> End:
    """Return an enabled connection."""
    end = lab.end(client, server)
    lab.enable(end, True)
    return end


def call(lab: Network, end: End, handler: str, argument: Any) -> Any:
    """Make a call that must be answered."""
    return lab.call(end, handler, argument, WATCHDOG)


def at_once[T](work: Callable[[int], T], numbers: Iterable[int], threads: int = 20) -> list[T]:
    """Run `work` for each number in so many threads, and return the results."""
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, numbers))


def behind[T](work: Callable[[], T]) -> Future[T]:
    """Run `work` in a thread, which must end before the test does."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def pending(calls: Sequence[Future[Any]], seconds: float) -> bool:
    """Return whether all calls are still pending after the lab has let so much time pass."""
    return not wait(calls, seconds, FIRST_COMPLETED).done


def test_basic(lab: Network) -> None:
    lab.start("server99")
    end = made(lab, "end1-99", "server99")
    assert call(lab, end, "text", 111) == "handler2-111"
    assert call(lab, end, "number", "9099") == 9099


def test_types(lab: Network) -> None:
    lab.start("server99")
    end = made(lab, "end1-99", "server99")
    assert call(lab, end, "pointer", Pointer(Junk(7))) == JunkReply("pointer 7")
    assert call(lab, end, "value", Junk(8)) == JunkReply("no pointer 8")


@pytest.mark.real_timeouts
def test_disconnect(lab: Network) -> None:
    lab.start("server99")
    end = lab.end("end1-99", "server99")
    assert lab.call(end, "text", 111, BRIEF) is None
    lab.enable(end, True)
    assert call(lab, end, "number", "9099") == 9099
    # Beyond the lab: requests to a disabled server are never delivered.
    assert not lab.log("server99").numbers
    lab.enable(end, False)
    assert lab.call(end, "text", 112, BRIEF) is None
    lab.enable(end, True)
    assert call(lab, end, "text", 113) == "handler2-113"
    assert list(lab.log("server99").numbers) == [113]


def test_counts(lab: Network) -> None:
    lab.start("99")
    end = made(lab, "end1-99", "99")
    for number in range(17):
        assert call(lab, end, "text", number) == f"handler2-{number}"
    assert lab.count("99") == 17


def test_bytes(lab: Network) -> None:
    lab.start("99")
    end = made(lab, "end1-99", "99")
    for _ in range(17):
        assert call(lab, end, "length", "qwer" * 71) == 284
    first = lab.total_bytes()
    assert 4828 <= first <= 6000
    for _ in range(17):
        assert call(lab, end, "letters", 107) == "y" * 107
    assert 1800 <= lab.total_bytes() - first <= 2500


def test_concurrent_many(lab: Network) -> None:
    clients, calls = 20, 10
    lab.start("1000")

    def client(me: int) -> list[str]:
        end = made(lab, f"client-{me}", "1000")
        return [call(lab, end, "text", me * 100 + number) for number in range(calls)]

    for me, answers in enumerate(at_once(client, range(clients))):
        assert answers == [f"handler2-{me * 100 + number}" for number in range(calls)]
    assert lab.count("1000") == clients * calls


@pytest.mark.real_timeouts
def test_unreliable(lab: Network) -> None:
    """Each of 300 clients closes its connection at its end, so that fewer are connected at once."""
    clients = 300
    lab.start("1000")
    lab.reliable(False)

    def client(me: int) -> str | None:
        end = made(lab, f"client-{me}", "1000")
        answer: str | None = lab.call(end, "text", me * 100, BRIEF)
        lab.forget(end)
        return answer

    answers = at_once(client, range(clients))
    answered = [me for me, answer in enumerate(answers) if answer is not None]
    assert 0 < len(answered) < clients
    assert [answers[me] for me in answered] == [f"handler2-{me * 100}" for me in answered]
    # Beyond the lab: both kinds of loss occurred, and no request was executed twice.
    numbers = lab.log("1000").numbers
    assert len(answered) < len(numbers) == lab.count("1000") < clients
    assert len(set(numbers)) == len(numbers)
    assert set(numbers) > {me * 100 for me in answered}


def test_concurrent_one(lab: Network) -> None:
    calls = 20
    lab.start("1000")
    end = made(lab, "c", "1000")
    answers = at_once(lambda number: call(lab, end, "text", number), range(calls))
    assert answers == [f"handler2-{number}" for number in range(calls)]
    assert sorted(lab.log("1000").numbers) == list(range(calls))
    assert lab.count("1000") == calls


def in_time(limit: float, measure: Callable[[int], float]) -> int:
    """Return the number of measurements. A soak checks the shortest of three against the lab's
    limit."""
    took = [measure(number) for number in range(ci_or_full(1, 3))]
    check_speed(min(took), limit, "the shortest")
    return len(took)


@pytest.mark.real_timeouts
def test_regression1(lab: Network) -> None:
    """Calls that are lost on a disabled connection do not delay those made after it is enabled."""
    lab.start("1000")

    def measure(number: int) -> float:
        end = lab.end(f"c{number}", "1000")
        lost = [
            behind(lambda argument=n: lab.call(end, "text", argument, BRIEF))
            for n in range(100, 120)
        ]
        pending(lost, 0.1)
        began = monotonic()
        lab.enable(end, True)
        assert call(lab, end, "text", 99) == "handler2-99"
        took = monotonic() - began
        assert [waiting.result() for waiting in lost] == [None] * 20
        return took

    times = in_time(0.03, measure)
    assert list(lab.log("1000").numbers) == [99] * times
    assert lab.count("1000") == times


@pytest.mark.real_timeouts
def test_killed(lab: Network) -> None:
    """If a server ends while a handler runs, the caller gets an error at once."""

    def measure(number: int) -> float:
        server = f"server{number}"
        lab.start(server)
        end = made(lab, "c", server)
        waiting = behind(lambda: lab.call(end, "sleep", 99, WATCHDOG))
        eventually(
            lambda: list(lab.log(server).numbers) == [99], description="the handler to begin"
        )
        assert (
            call(lab, end, "text", 1) == "handler2-1"
        )  # beyond the lab: other calls are not affected
        assert pending([waiting], 1.1)
        lab.delete(server)
        began = monotonic()
        assert waiting.result() is None
        return monotonic() - began

    in_time(0.1, measure)


@pytest.mark.real_timeouts
def test_benchmark(lab: Network) -> None:
    """The time per call has no limit in the lab. It is printed, and `pytest -s` shows it."""
    calls = ci_or_full(ci=2_000, full=100_000)
    lab.start("server99")
    end = made(lab, "end1-99", "server99")
    began = monotonic()
    for number in range(calls):
        assert call(lab, end, "text", number) == f"handler2-{number}"
    print(
        f"\n{calls} calls, one after the other: {(monotonic() - began) / calls * 1e6:.0f} µs each"
    )
    assert lab.count("server99") == calls


@pytest.mark.real_timeouts
def test_long_delay_race(lab: Network) -> None:
    """Changes of the network while calls to a deleted server are pending do not delay other
    calls."""
    lab.start("server99")
    lab.start("other")
    end, other = made(lab, "end1-99", "server99"), made(lab, "end1-other", "other")
    lab.delete("server99")
    lab.long_delays(True)
    waiting = [behind(lambda: lab.call(end, "text", 99, 3))]
    began = monotonic()
    while monotonic() - began < 0.2:
        lab.long_delays(len(waiting) % 2 == 0)
        waiting.append(behind(lambda: lab.call(end, "text", 99, 3)))
        assert call(lab, other, "text", 1) == "handler2-1"
        pending(waiting[-1:], 0.01)
    lab.long_delays(False)
    assert [late.result() for late in waiting] == [None] * len(waiting)


# --- beyond the lab's twelve tests ----------------------------------------------------------------


def test_reordered_replies_reach_their_calls(lab: Network) -> None:
    """Concurrent calls on one connection get their own responses, in any order."""
    calls = 60
    lab.start("1000")
    end = made(lab, "c", "1000")
    lab.long_reordering(True)
    order = []

    def client(number: int) -> str:
        answer: str = call(lab, end, "text", number)
        order.append(number)
        return answer

    answers = at_once(client, range(calls), threads=calls)
    assert answers == [f"handler2-{number}" for number in range(calls)]
    assert order != list(lab.log("1000").numbers)


def test_late_replies_are_dropped(lab: Network) -> None:
    """A response that arrives after its call has timed out is not used for the next call."""
    lab.start("1000")
    end = made(lab, "c", "1000")
    lab.long_reordering(True)
    answers = [lab.call(end, "text", number, 0.05) for number in range(20)]
    assert None in answers
    answers += [call(lab, end, "text", number) for number in (20, 21)]
    right = [f"handler2-{number}" for number in range(22)]
    assert [answer or right[number] for number, answer in enumerate(answers)] == right


def test_unknown_handler_is_an_error(lab: Network) -> None:
    lab.start("1000")
    end = made(lab, "c", "1000")
    with pytest.raises(UsageError, match="nosuch"):
        call(lab, end, "nosuch", 1)
    with pytest.raises(UsageError, match="text"):
        call(lab, end, "text", "not a number")
    assert lab.log("1000").handled == 0
    assert call(lab, end, "text", 1) == "handler2-1"


def test_restarted_server_is_reconnected(lab: Network) -> None:
    """A restarted server has no memory of its previous run."""
    lab.start("1000")
    end = made(lab, "c1", "1000")
    assert call(lab, end, "text", 1) == "handler2-1"
    lab.delete("1000")
    lab.start("1000")
    end = made(lab, "c2", "1000")
    assert call(lab, end, "text", 2) == "handler2-2"
    assert list(lab.log("1000").numbers) == [2]
