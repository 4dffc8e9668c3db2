"""Test cases of the labs' replicated state machine (rsm, 4A and 4C of 2025).

The state is the log itself: a command becomes the n-th one, and its client gets that number. So
every command counts like the labs' Inc, even Null, which does nothing there; Dec must never be in
any log. Beyond the lab, each number that a client received is checked against the logs.

A lab is `raft_process_lab.ProcessLab`, `rsm_lab.RsmLab`, or any other with their `submit`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from labs.raft.raft_common import RETURN_SECONDS, SETTLE_SECONDS

Make = Callable[..., Any]

COUNTED_SECONDS = 30.7
"""Time limit for replicas to reach a value: 30 checks at growing intervals in the lab."""
PROMPT_SECONDS = 1.0
"""Time limit for clients to learn that all servers have stopped. The lab allows eleven seconds."""


def submit_one(lab: Any, last: int = 0, unknown: int = 0) -> int:
    """Submit a command and return its number, which follows `last` and at most `unknown` other
    commands. If a late server makes it fail, the client submits another one, as in the lab."""
    deadline = lab.now() + lab.patience(RETURN_SECONDS)
    while True:
        request = lab.submit(lab.command())
        await_all(lab, [request])
        if lab.undisturbed(request.place > 0, f"not done: {request.error}"):
            assert last < request.place <= last + unknown + 1
            return int(request.place)
        assert lab.now() < deadline, f"not done: {request.error}"
        unknown += 1


def submit_many(lab: Any, count: int) -> int:
    """Submit the first commands one after another, and return the number of the last one."""
    last = 0
    for _ in range(count):
        last = submit_one(lab, last)
        check_counter(lab, last, 3)
    return last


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
    lab.expect(lambda: lab.last(leader) > last or all_done(requests), SETTLE_SECONDS, "an entry")
    lab.undisturbed(lab.last(leader) > last, "no command was accepted")
    return leader, requests


def all_done(requests: Iterable[Any]) -> bool:
    return all(one.is_done for one in requests)


def await_all(lab: Any, requests: list[Any], seconds: float = RETURN_SECONDS) -> int:
    """Wait until all requests have a result, and return the number of acknowledged ones."""
    lab.expect(lambda: all_done(requests), seconds, "the results of all clients")
    return sum(one.place > 0 for one in requests)


def check_counter(lab: Any, value: int, servers: int) -> None:
    """Check that so many replicas soon have this value."""

    def hold() -> bool:
        return sum(len(lab.log(at)) == value for at in range(3) if lab.is_up(at)) >= servers

    lab.expect(hold, COUNTED_SECONDS, f"{value} commands on {servers} servers")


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
    submit_many(make(3), 10)


def concurrent4a(make: Make) -> None:
    """Fifty concurrent commands are executed. Beyond the lab, each gets another number."""
    lab = make(3)
    requests = submit_concurrently(lab, b"Inc", 50)
    done = await_all(lab, requests)
    lab.undisturbed(done == 50, f"only {done} commands were acknowledged")
    check_counter(lab, submit_one(lab, done, 50 - done), 3)
    check_results(lab, requests)


def leader_failure4a(make: Make) -> None:
    """Two servers continue without their leader, which gets the missing commands when it
    returns."""
    lab = make(3)
    last = submit_one(lab)
    leader = lab.check_one_leader()
    lab.disconnect(leader)
    last = submit_one(lab, last)
    check_counter(lab, last, 2)
    lab.connect(leader)
    check_counter(lab, last, 3)


def leader_partition4a(make: Make) -> None:
    """A hundred commands are sent to an isolated leader while the others continue: none is
    executed, and all clients learn this. In the lab they may wait until a second after the heal;
    here the isolated leader notices. The leader must have accepted the commands, and no log may
    contain them."""
    lab = make(3)
    last = submit_one(lab)
    leader, uncommitted = submit_to_isolated_leader(lab, b"Dec")
    lab.disconnect(leader)
    lab.connect(*[at for at in range(3) if at != leader])
    lab.run_for(0.01)
    last = submit_one(lab, last)
    assert await_all(lab, uncommitted, SETTLE_SECONDS) == 0
    lab.connect(leader)
    check_counter(lab, submit_one(lab, last), 3)
    for at in range(3):
        assert not any(command.startswith(b"Dec") for command in lab.log(at))


def restart_replay4a(make: Make, commands: int = 100) -> None:
    """After a hundred commands all servers are stopped for a second, and then continue with the
    next number."""
    lab = make(3)
    last = submit_many(lab, commands)
    lab.crash(0, 1, 2)
    lab.run_for(1.0)
    lab.restart(0, 1, 2)
    check_counter(lab, submit_one(lab, last), 3)


def shutdown4a(make: Make) -> None:
    """Every server stops while a hundred clients wait, who must get an error. Beyond the lab, this
    is repeated with an isolated leader, so that all clients really wait: one second must be enough,
    and no client may get a success."""
    lab = make(3)
    last = submit_one(lab)
    requests = submit_concurrently(lab, b"Null", 100)
    lab.run_for(0.02)
    lab.crash(0, 1, 2)
    done = await_all(lab, requests)
    lab.restart(0, 1, 2)
    last = submit_one(lab, last + done, 100 - done)
    _, uncommitted = submit_to_isolated_leader(lab, b"Null")
    lab.crash(0, 1, 2)
    assert await_all(lab, uncommitted, PROMPT_SECONDS) == 0
    lab.restart(0, 1, 2)
    check_counter(lab, submit_one(lab, last, 100), 3)
    check_results(lab, requests)


def restart_submit4a(make: Make, commands: int = 100) -> None:
    """Requests from before a restart, and from before another one amid a hundred requests, are not
    mixed up with later ones."""
    lab = make(3)
    last = submit_many(lab, commands)
    lab.restart(0, 1, 2)
    last = submit_one(lab, last)
    lab.run_for(1.0)
    requests = submit_concurrently(lab, b"Null", 100)
    lab.run_for(0.02)
    lab.crash(0, 1, 2)
    done = await_all(lab, requests)
    lab.restart(0, 1, 2)
    check_counter(lab, submit_one(lab, last + done, 100 - done), 3)
    check_results(lab, requests)


def snapshot4c(make: Make, commands: int = 100) -> None:
    """Logs stay under twice their limit of a thousand bytes, and restart from snapshots."""
    lab = make(3, snapshots=True)
    last = submit_many(lab, commands)
    lab.check_soon(lambda: lab.log_bytes() <= 2 * 1000, "short logs")
    lab.restart(0, 1, 2)
    check_counter(lab, submit_one(lab, last), 3)
    assert lab.loads() >= 3, "a server restarted without a snapshot"
