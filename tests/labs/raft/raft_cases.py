"""Test cases of the Raft labs, for any lab with the interface of `Tester`.

They are those of MIT's lab 2 of 2021 and of its later years (3A to 3D there), with their numbers:
servers, rounds, times, counts and bytes of RPCs, sizes of state. `test_raft` runs them in the
simulator, over many seeds; `test_raft_processes` with real processes. Each docstring states
requirements beyond the lab. A leader begins its term with an entry of its own (a no-op), so numbers
are those of commands, not log indexes.

`rounds` is the number of repetitions; the default is the lab's number.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from labs.raft.raft_common import (
    ELECTION,
    LOG_BYTES_MAX,
    RETURN_SECONDS,
    SETTLE_SECONDS,
    SNAPSHOT_EVERY,
    Steps,
    Tester,
)
from unplanned_elections import require_same_leader

from engine.sansio import Nanos
from engine.testing.simulator.event_queue import MILLISECOND

Make = Callable[..., Tester]
"""`make(servers, unreliable=…, snapshots=…, …)`: a group that has just been started."""

HEARTBEATS = 10
"""Heartbeats of a leader to each follower per second."""


# --- 2A: elections -------------------------------------------------------------------------------


def check_only_leader(lab: Tester, leader: int) -> None:
    leading = [at for at in range(lab.servers) if lab.state(at)[1]]
    require_same_leader(leading == [leader], f"{leading} believe to lead, not just {leader}")


def initial_election(make: Make) -> None:
    """A leader is elected, and remains for two seconds without any faults. The lab only warns if
    the term changes; here leader and term must stay."""
    lab = make(3)
    leader = lab.check_one_leader()
    lab.run_for(0.05)
    term = lab.check_terms()
    assert term >= 1
    lab.run_for(2 * ELECTION)
    now = lab.check_one_leader(), lab.check_terms()
    require_same_leader(now == (leader, term), f"leader and term {now}, not {leader, term}")


def re_election(make: Make) -> None:
    """Leaders are cut off and reconnected, and a minority has none. Beyond the lab, a leader that
    is cut off must notice this and step down, and a returning server must not disturb the term."""
    lab = make(3)
    first = lab.check_one_leader()
    lab.disconnect(first)
    lab.check_one_leader()
    lab.connect(first)
    second = lab.check_one_leader()
    lab.run_for(ELECTION)
    term = lab.check_terms()
    other = (second + 1) % 3
    lab.disconnect(second, other)
    require_same_leader(not lab.state((second + 2) % 3)[1], "the server that remains leads")
    lab.run_for(2 * ELECTION)
    lab.check_no_leader()
    lab.check_steps_down(second, other)
    lab.connect(other)
    lab.check_one_leader()
    lab.connect(second)
    last = lab.check_one_leader()
    assert lab.check_terms() > term
    check_only_leader(lab, last)


def many_elections(make: Make, rounds: int = 9) -> None:
    """Nine times, up to three of seven servers are cut off. At the end of each round, and of the
    test, all must agree on one term, while the lab only counts leaders."""
    lab = make(7)
    lab.check_one_leader()
    for _ in range(rounds):
        off = [lab.rng.randrange(7) for _ in range(3)]
        lab.disconnect(*off)
        lab.check_one_leader()
        lab.connect(*off)
        lab.run_for(ELECTION)
        lab.check_terms()
    check_only_leader(lab, lab.check_one_leader())


# --- 2B: agreement -------------------------------------------------------------------------------


def basic_agree(make: Make) -> None:
    """Three commands get the numbers 1, 2 and 3, and nothing is committed before it is submitted.
    Here each is committed at the first attempt."""
    lab = make(3)
    for number in range(1, 4):
        assert lab.n_committed(number) == (0, None)
        body = lab.command()
        lab.check_one_leader()
        assert lab.one(3, retry=False, body=body) == number
        assert lab.n_committed(number) == (3, body)


def rpc_bytes(make: Make) -> None:
    """Ten commands of 5000 bytes are sent to each peer once."""
    lab = make(3)
    lab.check_one_leader()
    lab.one(3, retry=False)
    before, sent = lab.bytes, 0
    for number in range(2, 12):
        assert lab.one(3, retry=False, body=lab.command(5000)) == number
        sent += 5000
    used = lab.bytes - before
    assert used <= 3 * sent + 50_000, f"{used} bytes for {sent}"
    assert used >= 2 * sent, "the bytes are not counted"


def follower_failure(make: Make) -> None:
    """Agreement needs a majority: one follower of three may be missing, but not two. Beyond the
    lab, no server applies the command later either, and the leader does not report it as committed.
    """
    lab = make(3)
    lab.one(3)
    first = lab.check_one_leader()
    lab.disconnect((first + 1) % 3)
    lab.one(2)
    lab.run_for(ELECTION)
    last = lab.one(2)
    leader = lab.check_one_leader()
    lab.disconnect((leader + 1) % 3, (leader + 2) % 3)
    (start,) = lab.start_at_leader(leader, [lab.command()])
    assert start.number == last + 1
    lab.run_for(2 * ELECTION)
    lab.check_steps_down(leader)
    assert lab.n_committed(last + 1) == (0, None)


def leader_failure(make: Make) -> None:
    """The leader may be missing, but not its successor as well."""
    lab = make(3)
    lab.one(3)
    first = lab.check_one_leader()
    lab.disconnect(first)
    lab.one(2)
    lab.run_for(ELECTION)
    last = lab.one(2)
    second = lab.check_one_leader()
    lab.disconnect(second)
    for at in range(3):
        lab.start_command(at, lab.command())
    lab.run_for(2 * ELECTION)
    assert lab.n_committed(last + 1) == (0, None)


def fail_agree(make: Make) -> None:
    """A follower that was cut off gets all missing entries. Beyond the lab, it must not disturb the
    leader when it returns."""
    lab = make(3)
    lab.one(3)
    leader = lab.check_one_leader()
    term = lab.check_terms()
    away = (leader + 1) % 3
    lab.disconnect(away)
    lab.one(2)
    lab.one(2)
    lab.run_for(ELECTION)
    lab.one(2)
    lab.one(2)
    lab.connect(away)
    lab.one(3)
    lab.run_for(ELECTION)
    lab.one(3)
    assert len(set(lab.log(away))) == 7
    require_same_leader(lab.check_terms() == term, f"term {term} has ended")


def fail_no_agree(make: Make) -> None:
    """Three followers of five are missing: nothing is committed, and later either that command or
    another one has its number."""
    lab = make(5)
    last = lab.one(5)
    leader = lab.check_one_leader()
    away = [(leader + ahead) % 5 for ahead in (1, 2, 3)]
    lab.disconnect(*away)
    (start,) = lab.start_at_leader(leader, [lab.command()])
    assert start.number == last + 1
    lab.run_for(2 * ELECTION)
    assert lab.n_committed(last + 1)[0] == 0
    lab.connect(*away)
    (again,) = lab.start_at_leader(lab.check_one_leader(), [lab.command()])
    assert again.number in (last + 1, last + 2)
    lab.one(5)


def concurrent_starts(make: Make) -> None:
    """Five concurrent commands get five numbers, and all are committed."""
    lab = make(3)
    for attempt in range(5):
        if attempt:
            lab.run_for(3.0)
        leader = lab.check_one_leader()
        first = lab.start_command(leader, lab.command())
        bodies = [lab.command() for _ in range(5)]
        starts = lab.start_commands(leader, bodies)
        if not first.leads or any(start.term != first.term for start in starts):
            continue
        assert len({start.number for start in starts}) == 5
        found = [lab.wait(start.number, 3, first.term) for start in starts]
        if None in found:
            continue
        assert found == bodies
        return
    raise AssertionError("the term changed five times on a reliable network")


def rejoin(make: Make) -> None:
    """Entries that a leader appended while it was cut off are removed when it returns."""
    lab = make(3)
    lab.one(3)
    first = lab.check_one_leader()
    lab.disconnect(first)
    uncommitted = [lab.command() for _ in range(3)]
    lab.start_at_leader(first, uncommitted)
    lab.one(2)
    second = lab.check_one_leader()
    lab.disconnect(second)
    lab.connect(first)
    lab.one(2)
    lab.connect(second)
    lab.one(3)
    for at in range(3):
        assert len(set(lab.log(at))) == 4
        assert not set(uncommitted) & set(lab.log(at))


def backup(make: Make) -> None:
    """Two minorities return with 50 uncommitted entries each, which the others do not have. Finding
    the last common entry takes one or two RPCs for each term. The lab only notices if that takes
    ten seconds, which never happens on a fast network, so here rejections are counted, or the new
    leader's RPCs."""
    lab = make(5)
    lab.one(5)
    first = lab.check_one_leader()
    pair, others = [first, (first + 1) % 5], [(first + ahead) % 5 for ahead in (2, 3, 4)]
    lab.disconnect(*others)
    lab.start_at_leader(first, [lab.command() for _ in range(50)])
    lab.run_for(ELECTION / 2)
    lab.disconnect(*pair)
    lab.connect(*others)
    for _ in range(50):
        lab.one(3)
    second = lab.check_one_leader()
    away = others[1] if second == others[0] else others[0]
    lab.disconnect(away)
    lab.start_at_leader(second, [lab.command() for _ in range(50)])
    lab.run_for(ELECTION / 2)
    lab.disconnect(*range(5))
    lab.connect(*pair, away)
    since, rejected, requests = lab.now(), lab.rejected(), lab.rpc_count(away)
    lab.one(3)
    used = lab.rpc_count(away) - requests
    used -= int(4 * HEARTBEATS * (lab.now() - since))
    for _ in range(49):
        lab.one(3)
    lab.connect_all()
    lab.one(5)
    terms = max(lab.state(at)[0] for at in range(5))
    if rejected is not None:
        rejected = lab.rejected() - rejected
        assert rejected <= 2 * terms, f"{rejected} rejections in {terms} terms"
    else:
        assert used <= 60, f"{used} calls, beside heartbeats, to be elected and back two logs up"
    assert all(len(set(lab.log(at))) == 102 for at in range(5))


def count(make: Make) -> None:
    """RPCs are few: in an election, for eleven commands, and when idle."""
    lab = make(3)
    since = 0.0  # the first servers send while the last one starts

    def limit(calls: int) -> float:
        """Return a limit for the calls since then, with those of an idle leader. The time must
        begin before the first count is read, and end after the last."""
        return calls + 2 * HEARTBEATS * (lab.now() - since)

    leader = lab.check_one_leader()
    used = lab.rpcs()
    assert 1 <= used <= limit(30 * lab.state(leader)[0]), f"{used} calls for an election"
    for attempt in range(5):
        if attempt:
            lab.run_for(3.0)
        leader = lab.check_one_leader()
        since, before = lab.now(), lab.rpcs()
        first = lab.start_command(leader, lab.command())
        bodies = [lab.command() for _ in range(11)]
        starts = [lab.start_command(leader, body) for body in bodies]
        if not first.leads or any(start.term != first.term for start in starts):
            continue
        assert [s.number - first.number for s in starts] == list(range(1, 12))
        found = [lab.wait(start.number, 3, first.term) for start in starts]
        if None in found:
            continue
        assert found == bodies
        used = lab.rpcs() - before
        assert used <= limit((10 + 1 + 3) * 3), f"{used} calls for twelve commands"
        break
    else:
        raise AssertionError("the term changed five times on a reliable network")
    for _ in range(5):
        leader = lab.check_one_leader()
        since = lab.now()
        term, before = lab.state(leader)[0], [lab.rpc_count(at) for at in range(3)]
        lab.run_for(ELECTION)
        sent = [lab.rpc_count(at) - before[at] for at in range(3)]
        if lab.state(leader) == (term, True):  # otherwise an election took place in that second
            break
    else:
        raise AssertionError("five leaders in five idle seconds")
    assert sum(sent) <= limit(3 * 20), f"{sent} calls in an idle second"
    assert sent[leader] == max(sent), f"{sent}: server {leader} leads, and sends most"


def paused_leader(make: Make) -> None:
    """A leader is paused while another one is elected, and continues with commands that it received
    meanwhile. It must notice that it was deposed. This is beyond the labs, which cannot stop a
    process."""
    lab = make(3)
    lab.one(3)
    leader = lab.check_one_leader()
    lab.pause(leader, lab.patience(SETTLE_SECONDS))
    uncommitted = lab.command()
    lab.offer(leader, uncommitted)
    assert lab.until(lambda: sum(lab.state(at)[1] for at in range(3)) == 2, SETTLE_SECONDS)
    for _ in range(3):
        lab.one(2)
    assert lab.until(lambda: not lab.state(leader)[1], 2 * SETTLE_SECONDS)
    lab.one(3)
    for at in range(3):
        assert len(set(lab.log(at))) == 5
        assert uncommitted not in lab.log(at)


# --- 2C: persistence and unreliable networks ------------------------------------------------------


def persist1(make: Make) -> None:
    """Servers restart: first all of them, then the leader, then one while the others continue."""
    lab = make(3)
    lab.one(3)
    lab.crash(0, 1, 2)
    lab.restart(0, 1, 2)
    lab.one(3)
    lab.restart(lab.check_one_leader())
    lab.one(3)
    leader = lab.check_one_leader()
    lab.crash(leader)
    lab.one(2)
    lab.restart(leader)
    assert lab.until(lambda: lab.n_committed(4)[0] == 3, 31.0)
    away = (lab.check_one_leader() + 1) % 3
    lab.crash(away)
    lab.one(2)
    lab.restart(away)
    lab.one(3)
    assert all(len(set(lab.log(at))) == 6 for at in range(3))


def persist2(make: Make, rounds: int = 5) -> None:
    """Five rounds, in which the servers that stay differ from those of the previous round."""
    lab = make(5)
    for _ in range(rounds):
        lab.one(5)
        first = lab.check_one_leader()
        zero, one, two, three, four = [(first + ahead) % 5 for ahead in range(5)]
        lab.disconnect(one, two)
        lab.one(3)
        lab.disconnect(zero, three, four)
        lab.restart(one, two)
        lab.run_for(ELECTION)
        lab.restart(three)
        lab.one(3)
        lab.connect(four, zero)
    lab.one(5)
    assert len({tuple(lab.log(at)) for at in range(5)}) == 1


def persist3(make: Make) -> None:
    """Two servers have the last command: one is cut off, and the other one restarts."""
    lab = make(3)
    lab.one(3)
    leader = lab.check_one_leader()
    lab.disconnect((leader + 2) % 3)
    lab.one(2)
    lab.crash(leader, (leader + 1) % 3)
    lab.connect((leader + 2) % 3)
    lab.restart(leader)
    lab.one(2)
    lab.restart((leader + 1) % 3)
    lab.one(3)
    assert all(len(set(lab.log(at))) == 4 for at in range(3))


def submit_to_all(lab: Tester, among: Callable[[int], bool]) -> int:
    """Submit a new command to every live server. Returns the last one of `among` that accepted it,
    or -1."""
    body = lab.command()
    contexts = {at: lab.offer(at, body) for at in range(lab.servers) if lab.is_up(at)}
    lab.carry_out(lab.settled(contexts.values()))
    took = [at for at, context in contexts.items() if among(at) and lab.placed(context).leads]
    return max(took, default=-1)


def pause_briefly(lab: Tester) -> None:
    """Let a short time pass: mostly so little that a leader has sent nothing, sometimes half an
    election timeout."""
    long = lab.rng.randrange(1000) < 100
    lab.run_for(lab.rng.randrange(500 if long else 13) / 1000)


def figure8(make: Make, rounds: int = 1000) -> None:
    """A thousand times, the leader crashes as soon as it has appended a command, as in figure 8 of
    the Raft paper. Half of the crashes also lose all data that was not fsynced. Messages and disks
    are slow, so that crashes hit more intermediate states."""
    lab = make(5, delay=8 * MILLISECOND, disk=2 * MILLISECOND)
    lab.one(1)
    for _ in range(rounds):
        leader = submit_to_all(lab, lambda at: True)
        pause_briefly(lab)
        if leader >= 0:
            lab.crash(leader)
        if sum(map(lab.is_up, range(5))) < 3:
            at = lab.rng.randrange(5)
            if not lab.is_up(at):
                lab.restart(at)
    lab.restart(*[at for at in range(5) if not lab.is_up(at)])
    lab.one(5)
    assert len({tuple(lab.log(at)) for at in range(5)}) == 1


def play_figure8(lab: Tester) -> bool:
    """Play figure 8 of the Raft paper. Returns False if the servers were faster than a step."""
    before = set(lab.log(0))
    one = lab.check_one_leader()
    two, three, four, five = [(one + ahead) % 5 for ahead in (1, 2, 3, 4)]
    # (a) 1 is leader, and only 2 receives the entry.
    lab.disconnect(three, four, five)
    uncommitted = lab.command()
    if not lab.start_command(one, uncommitted).leads:
        return False
    index = lab.last(one)
    if not lab.until(lambda: lab.durable(two) == index, 2.0):
        return False
    # (b) 1 and 2 are away. Another server, here called 5, is elected and appends its first entry.
    lab.crash(one)
    lab.disconnect(two)
    lab.connect(three, four, five)
    # It needs all three votes. With slow messages they often split, which doubles the timeouts.
    assert lab.until(lambda: any(lab.state(at)[1] for at in (three, four, five)), 90.0)
    five = max((three, four, five), key=lambda at: lab.state(at)[1])
    three, four = [at for at in range(5) if at not in (one, two, five)]
    lab.disconnect(five)
    if not lab.until(lambda: lab.durable(five) == index, 2.0):
        return False
    lab.crash(five)
    # (c) 1 or 2 is elected, by each other and 3, and sends the old entry to 3, but not yet its own.
    lab.disconnect(four)
    lab.restart(one)
    lab.connect(two)
    if not lab.until(lambda: lab.gave(three, index), 10.0) or lab.last(three) != index:
        return False
    # (d) 5 replaces the entry, unless 3 has received the next one meanwhile and is elected.
    lab.disconnect(one, two)
    lab.restart(five)
    lab.connect(four)
    later = lab.command(), lab.command()
    lab.one(3, body=later[0])
    if uncommitted in lab.log(three):
        return False
    lab.connect_all()
    lab.one(5, body=later[1])
    for at in range(5):  # as sets, because `one` submits a command again if agreement is slow
        assert set(lab.log(at)) == {*before, *later}
    return True


def figure8_step_by_step(make: Make, delay: Nanos = 5 * MILLISECOND, tries: int = 1) -> None:
    """Exactly figure 8 of the Raft paper, which occurs in the lab only by chance. An entry of an
    earlier term reaches a majority, but none of the current term does: it must not be committed,
    because another leader replaces it."""
    lab = make(5, entries_max=1, delay=delay)
    lab.one(5)
    for _ in range(tries):
        if play_figure8(lab):
            return
        lab.restart(*[at for at in range(5) if not lab.is_up(at)])
        lab.connect_all()
        lab.one(5)
    raise AssertionError("it did not come about")


def unreliable_agree(make: Make, rounds: int = 49) -> None:
    """Five concurrent commands, 49 times, on a network that loses a fifth of the RPCs."""
    lab = make(5, unreliable=True)
    going: list[Callable[[], bool]] = []
    for _ in range(rounds):
        bodies = [lab.command() for _ in range(5)]
        going += [lab.together(lab.agreeing(body, 1, True)) for body in bodies[1:]]
        lab.one(1, body=bodies[0])
    lab.set_unreliable(False)
    assert lab.until(lambda: all(ended() for ended in going), 20.0)
    lab.one(5)
    assert all(len(set(lab.log(at))) == 5 * rounds + 1 for at in range(5))


def figure8_unreliable(make: Make, rounds: int = 1000) -> None:
    """Leaders are cut off instead of crashed, half of the time, and from the 200th round on replies
    are so late that they belong to another term."""
    lab = make(5, unreliable=True)
    lab.one(1)
    for turn in range(rounds):
        if turn == rounds // 5:
            lab.set_unreliable(True, reordering=True)
        leader = submit_to_all(lab, lambda at: lab.connected[at])
        pause_briefly(lab)
        if leader >= 0 and lab.rng.random() < 0.5:
            lab.disconnect(leader)
        if sum(lab.connected) < 3:
            lab.connect(lab.rng.randrange(5))
    lab.connect_all()
    lab.one(5)


class Churn:
    """Clients that remember the committed commands while servers fail and return."""

    def __init__(self, lab: Tester) -> None:
        self.lab = lab
        self.over = False
        self.seen: list[bytes] = []

    def client(self, me: int) -> Steps:
        lab = self.lab
        while not self.over:
            body = lab.command()
            contexts = [lab.offer(at, body) for at in range(lab.servers) if lab.is_up(at)]
            yield from lab.settled(contexts)
            starts = [lab.placed(context) for context in contexts]
            number = next((start.number for start in reversed(starts) if start.leads), 0)
            if not number:
                yield (79 + 17 * me) / 1000
                continue
            for wait in (0.01, 0.02, 0.05, 0.1, 0.2):
                _, found = lab.n_committed(number)
                if found is not None:
                    if found == body:
                        self.seen.append(body)
                    break
                yield wait


def churn(lab: Tester, rounds: int, *, unreliable: bool) -> None:
    """Committed commands stay, although servers are cut off, crash and restart. Beyond the lab, all
    logs must be equal, and every client must have seen at least one commit."""
    load = Churn(lab)
    ended = lab.together(*[load.client(me) for me in range(3)])
    rng, commits_min = lab.rng, rounds * (1 if unreliable else 5)
    for done in range(5 * rounds):  # on a busy machine the commits take more rounds
        if done >= rounds and len(load.seen) > commits_min:
            break
        if rng.random() < 0.2:
            lab.disconnect(rng.randrange(5))
        if rng.random() < 0.5:
            at = rng.randrange(5)
            if not lab.is_up(at):
                lab.restart(at)
            lab.connect(at)
        if rng.random() < 0.2:
            at = rng.randrange(5)
            if lab.is_up(at):
                lab.crash(at)
        lab.run_for(ELECTION * 7 / 10)
    lab.run_for(ELECTION)
    lab.set_unreliable(False)
    for at in range(5):
        if not lab.is_up(at):
            lab.restart(at)
    lab.connect_all()
    load.over = True
    assert lab.until(ended, RETURN_SECONDS)
    lab.run_for(ELECTION)
    last = lab.one(5)
    assert all(len(lab.log(at)) >= last for at in range(5))
    lost = set(load.seen) - set(lab.log(0))
    assert not lost, f"decided, and gone: {lost}"
    assert len(load.seen) > commits_min


def reliable_churn(make: Make, rounds: int = 20) -> None:
    """Three clients are active while servers fail and return; see `churn`."""
    churn(make(5), rounds, unreliable=False)


def unreliable_churn(make: Make, rounds: int = 20) -> None:
    """The same on a network that loses RPCs."""
    churn(make(5, unreliable=True), rounds, unreliable=True)


def vote_outlives_crash(make: Callable[..., Any]) -> None:
    """A server that has voted and restarts does not vote for another candidate of the same term.

    The lab only tests this by chance, and pre-votes keep a second candidate from asking at all. So
    the test itself plays both candidates.
    """
    lab = make(3)
    lab.one(3)
    lab.crash(1, 2)
    term = lab.role(0)[1] + 1
    assert lab.request_vote(0, candidate=1, term=term)
    lab.restart(0)
    assert not lab.request_vote(0, candidate=2, term=term), f"two votes in term {term}"
    assert lab.request_vote(0, candidate=1, term=term)
    lab.restart(1, 2)
    lab.one(3)


# --- 2D: snapshots -------------------------------------------------------------------------------


def snapshots(lab: Tester, rounds: int, *, off: str = "") -> None:
    """Thirty rounds of about ten commands, of which every tenth triggers a snapshot; live logs stay
    under 2000 bytes. `off` is a fault of one server meanwhile: "cut" or "crash".

    Beyond the lab, disks stay small as well. Logs go back to the snapshot before the newest one, so
    the last round has 30 more commands: the failed server then needs a snapshot.
    """
    all_servers, present = lab.servers, lab.servers - bool(off)
    lab.one(all_servers)
    leader = lab.check_one_leader()
    for turn in range(rounds):
        victim, sender = (leader + 1) % 3, leader
        if turn % 3 == 1:
            victim, sender = sender, victim
        if off == "cut":
            lab.disconnect(victim)
        elif off == "crash":
            lab.crash(victim)
        if off:
            lab.one(present)
        for _ in range(SNAPSHOT_EVERY // 2 + lab.rng.randrange(SNAPSHOT_EVERY)):
            lab.start_command(sender, lab.command())
        for _ in range(3 * SNAPSHOT_EVERY if off and turn == rounds - 1 else 0):
            lab.one(present)
        lab.one(present)
        size = lab.log_bytes()
        assert size < LOG_BYTES_MAX, f"{size} bytes of log in round {turn}"
        if off == "cut":
            lab.connect(victim)
        elif off == "crash":
            lab.restart(victim)
        if off:
            lab.one(all_servers)
            leader = lab.check_one_leader()
        disk, most = lab.disk_bytes(), lab.disk_max if off != "crash" else lab.crashed_disk_max
        assert disk < most, f"{disk} bytes on a disk in round {turn}"
    logs = {tuple(lab.log(at)) for at in range(3)}
    assert len(logs) == 1
    assert len(logs.pop()) > rounds * SNAPSHOT_EVERY // 2


def snapshot_basic(make: Make, rounds: int = 30) -> None:
    """No server is missing, so no snapshot has to be sent."""
    lab = make(3, snapshots=True)
    snapshots(lab, rounds)
    assert not lab.installs()


def snapshot_install(make: Make, rounds: int = 30) -> None:
    """A server is cut off in each round, in every third the leader."""
    lab = make(3, snapshots=True)
    snapshots(lab, rounds, off="cut")
    assert lab.loads()


def snapshot_install_unreliable(make: Make, rounds: int = 30) -> None:
    """The same on a network that loses RPCs."""
    lab = make(3, snapshots=True, unreliable=True)
    snapshots(lab, rounds, off="cut")
    assert lab.loads()


def snapshot_install_crash(make: Make, rounds: int = 30) -> None:
    """A server crashes in each round, and restarts from its own snapshot."""
    lab = make(3, snapshots=True)
    snapshots(lab, rounds, off="crash")
    assert lab.loads()


def snapshot_install_un_crash(make: Make, rounds: int = 30) -> None:
    """The same on a network that loses RPCs."""
    lab = make(3, snapshots=True, unreliable=True)
    snapshots(lab, rounds, off="crash")
    assert lab.loads()


def snapshot_all_crash(make: Make, *, unreliable: bool) -> None:
    """Every server crashes at once and continue with their state; in the lab of 2025 on an
    unreliable network."""
    lab = make(3, snapshots=True, unreliable=unreliable)
    lab.one(3)
    for _ in range(5):
        for _ in range(SNAPSHOT_EVERY // 2 + lab.rng.randrange(SNAPSHOT_EVERY)):
            lab.one(3)
        before = lab.one(3)
        lab.crash(0, 1, 2)
        lab.restart(0, 1, 2)
        after = lab.one(3)
        assert after > before
        if not unreliable:
            assert after == before + 1
    assert len({tuple(lab.log(at)) for at in range(3)}) == 1


def snapshot_init(make: Make, *, unreliable: bool, before: int) -> None:
    """A snapshot survives a restart after which a single command is written, and another restart.
    The lab has 12 commands before that; here also 32, so that no log begins at the first entry.
    Beyond the lab, the old commands must still exist."""
    lab = make(3, snapshots=True, unreliable=unreliable)
    given = [lab.command() for _ in range(before + 2)]
    for body in given[:before]:
        lab.one(3, body=body)
    for body in given[before:]:
        lab.crash(0, 1, 2)
        lab.restart(0, 1, 2)
        lab.one(3, body=body)
    for at in range(3):
        assert list(dict.fromkeys(lab.log(at))) == given


# --- mutants that these tests must detect ---------------------------------------------------------
