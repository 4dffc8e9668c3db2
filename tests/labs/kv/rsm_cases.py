"""Test cases of the labs' replicated state machine (rsm, 4A and 4C of 2025).

The state is the log itself: a command becomes the n-th one, and its client gets that number. So
every command counts like the labs' Inc, even Null, which does nothing there; Dec must never be in
any log. Beyond the lab, each number that a client received is checked against the logs.

A lab is `raft_process_lab.ProcessLab`, or any other with its `submit`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from labs.raft.raft_common import RETURN_SECONDS, SETTLE_SECONDS
from unplanned_elections import require_same_leader

Make = Callable[..., Any]

COUNTED_SECONDS = 30.7
"""Time limit for replicas to reach a value: 30 checks at growing intervals in the lab."""
PROMPT_SECONDS = 1.0
"""Time limit for clients to learn that all servers have stopped. The lab allows eleven seconds."""


def submit_one(lab: Any) -> int:
    """Submit a command that must succeed, and return the number that its client gets."""
    request = lab.submit(lab.command())
    assert lab.until(lambda: request.is_done, RETURN_SECONDS), f"no answer: {lab.picture()}"
    assert request.place, f"not done: {request.error}"
    return int(request.place)


def submit_concurrently(lab: Any, kind: bytes, count: int, *among: int) -> list[Any]:
    """Submit commands of many clients concurrently."""
    return [lab.submit(kind + lab.command(), *among) for _ in range(count)]


def submit_to_isolated_leader(lab: Any, kind: bytes) -> tuple[int, list[Any]]:
    """Cut the followers off, and submit a hundred commands, of which the leader accepts some.
    Returns the leader and the requests."""
    leader = lab.check_one_leader()
    last = lab.last(leader)
    lab.disconnect(*[at for at in range(3) if at != leader])
    requests = submit_concurrently(lab, kind, 100, leader)
    accepted = lab.until(lambda: lab.last(leader) > last, SETTLE_SECONDS)
    require_same_leader(accepted, "no command was accepted")
    return leader, requests


def all_done(requests: Iterable[Any]) -> bool:
    return all(one.is_done for one in requests)


def check_counter(lab: Any, value: int, servers: int) -> None:
    """Check that so many replicas soon have this value."""

    def hold() -> bool:
        return sum(len(lab.log(at)) == value for at in range(3) if lab.is_up(at)) >= servers

    assert lab.until(hold, COUNTED_SECONDS), f"not {value} on {servers}: {lab.picture()}"


def check_results(lab: Any, requests: Iterable[Any]) -> None:
    """Check that acknowledged commands are at their number, and that no command is in the log
    twice."""
    log = lab.log(0)
    for one in requests:
        if one.place:
            assert log[one.place - 1] == one.body, (one.body, one.place, log[one.place - 1])
    assert len(set(log)) == len(log), "a command was done twice"


def basic4a(make: Make) -> None:
    """Ten consecutive commands get the numbers 1 to 10."""
    lab = make(3)
    for turn in range(1, 11):
        assert submit_one(lab) == turn
    check_counter(lab, 10, 3)


def concurrent4a(make: Make) -> None:
    """Fifty concurrent commands are executed. Beyond the lab, each gets another number."""
    lab = make(3)
    requests = submit_concurrently(lab, b"Inc", 50)
    assert lab.until(lambda: all_done(requests), RETURN_SECONDS)
    assert sorted(one.place for one in requests) == list(range(1, 51))
    check_counter(lab, 50, 3)
    check_results(lab, requests)


def leader_failure4a(make: Make) -> None:
    """Two servers continue without their leader, which gets the missing commands when it
    returns."""
    lab = make(3)
    assert submit_one(lab) == 1
    leader = lab.check_one_leader()
    lab.disconnect(leader)
    assert submit_one(lab) == 2
    check_counter(lab, 2, 2)
    lab.connect(leader)
    check_counter(lab, 2, 3)


def leader_partition4a(make: Make) -> None:
    """A hundred commands are sent to an isolated leader while the others continue: none is
    executed, and all clients learn this. In the lab they may wait until a second after the heal;
    here the isolated leader notices. The leader must have accepted the commands, and no log may
    contain them."""
    lab = make(3)
    assert submit_one(lab) == 1
    leader, uncommitted = submit_to_isolated_leader(lab, b"Dec")
    lab.disconnect(leader)
    lab.connect(*[at for at in range(3) if at != leader])
    lab.run_for(0.01)
    assert submit_one(lab) == 2
    assert lab.until(lambda: all_done(uncommitted), SETTLE_SECONDS), "some clients got no result"
    lab.connect(leader)
    assert not any(one.place for one in uncommitted)
    assert submit_one(lab) == 3
    check_counter(lab, 3, 3)
    for at in range(3):
        assert not any(command.startswith(b"Dec") for command in lab.log(at))


def restart_replay4a(make: Make, commands: int = 100) -> None:
    """After a hundred commands all servers are stopped for a second, and then continue with the
    next number."""
    lab = make(3)
    for turn in range(1, commands + 1):
        assert submit_one(lab) == turn
        check_counter(lab, turn, 3)
    lab.crash(0, 1, 2)
    lab.run_for(1.0)
    lab.restart(0, 1, 2)
    assert submit_one(lab) == commands + 1
    check_counter(lab, commands + 1, 3)


def shutdown4a(make: Make) -> None:
    """Every server stops while a hundred clients wait, who must get an error. Beyond the lab, this
    is repeated with an isolated leader, so that all clients really wait: one second must be enough,
    and no client may get a success."""
    lab = make(3)
    submit_one(lab)
    requests = submit_concurrently(lab, b"Null", 100)
    lab.run_for(0.02)
    lab.crash(0, 1, 2)
    assert lab.until(lambda: all_done(requests), RETURN_SECONDS)
    lab.restart(0, 1, 2)
    submit_one(lab)
    _, uncommitted = submit_to_isolated_leader(lab, b"Null")
    lab.crash(0, 1, 2)
    assert lab.until(lambda: all_done(uncommitted), PROMPT_SECONDS)
    assert not any(one.place for one in uncommitted)
    lab.restart(0, 1, 2)
    value = submit_one(lab)
    check_counter(lab, value, 3)
    check_results(lab, requests)


def restart_submit4a(make: Make, commands: int = 100) -> None:
    """Requests from before a restart, and from before another one amid a hundred requests, are not
    mixed up with later ones."""
    lab = make(3)
    requests = []
    for turn in range(1, commands + 1):
        assert submit_one(lab) == turn
    check_counter(lab, commands, 3)
    lab.restart(0, 1, 2)
    assert submit_one(lab) == commands + 1
    lab.run_for(1.0)
    requests = submit_concurrently(lab, b"Null", 100)
    lab.run_for(0.02)
    lab.crash(0, 1, 2)
    assert lab.until(lambda: all_done(requests), RETURN_SECONDS)
    lab.restart(0, 1, 2)
    value = submit_one(lab)
    done = sum(bool(one.place) for one in requests)
    assert commands + 1 + done < value <= commands + 102
    check_counter(lab, value, 3)
    check_results(lab, requests)


def snapshot4c(make: Make, commands: int = 100) -> None:
    """Logs stay under twice their limit of a thousand bytes, and restart from snapshots."""
    lab = make(3, snapshots=True)
    for turn in range(1, commands + 1):
        assert submit_one(lab) == turn
    check_counter(lab, commands, 3)
    size = lab.log_bytes()
    assert size <= 2 * 1000, f"{size} bytes of log"
    lab.restart(0, 1, 2)
    assert submit_one(lab) == commands + 1
    check_counter(lab, commands + 1, 3)
    assert lab.loads() >= 3, "a server restarted without a snapshot"
