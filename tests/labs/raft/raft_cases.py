"""Test cases of the Raft labs, for any lab with the interface of `Tester`.

They are those of MIT's lab 2 of 2021 and of its later years (3A to 3D there), with their numbers:
servers, rounds, times, counts and bytes of RPCs, sizes of state. `test_raft` runs them in the
simulator, over many seeds; `test_raft_processes` with real processes. Each docstring states
requirements beyond the lab. A leader begins its term with an entry of its own (a no-op), so numbers
are those of commands, not log indexes.

An `assert` holds under any schedule. What needs servers that are never late goes through
`lab.undisturbed`, `lab.check_soon` and `lab.expect`, which the simulator checks strictly.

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

from engine.testing.simulator.event_queue import MILLISECOND

Make = Callable[..., Tester]
"""`make(servers, unreliable=…, snapshots=…, …)`: a group that has just been started."""

HEARTBEATS = 10
"""Heartbeats of a leader to each follower per second."""


# --- 2A: elections -------------------------------------------------------------------------------


def check_only_leader(lab: Tester, leader: int) -> None:
    def leading() -> list[int]:
        return [at for at in range(lab.servers) if lab.state(at)[1]]

    if not lab.undisturbed(leading() == [leader], f"{leader} is not the only leader"):
        lab.expect(lambda: len(leading()) == 1, SETTLE_SECONDS, "a single leader")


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
    lab.undisturbed(now == (leader, term), f"leader and term {now}, not {leader, term}")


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
    other, remaining = (second + 1) % 3, (second + 2) % 3
    lab.disconnect(second, other)
    last_term, led = lab.state(remaining)
    lab.run_for(2 * ELECTION)
    term_alone, leads = lab.state(remaining)
    assert not leads or term_alone == last_term, "a server was elected without a majority"
    lab.undisturbed(not led and not leads, "the server that remains leads")
    lab.check_steps_down(0, 1, 2)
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
    last, bodies = 0, [lab.command() for _ in range(3)]
    for number, body in enumerate(bodies, 1):
        assert lab.n_committed(last + 1) == (0, None)
        lab.check_one_leader()
        last = lab.one(3, retry=False, body=body)
        lab.undisturbed(last == number, f"command {number} has the number {last}")
        assert lab.n_committed(last) == (3, body)
    assert list(dict.fromkeys(lab.log(0))) == bodies


def rpc_bytes(make: Make) -> None:
    """Ten commands of 5000 bytes are sent to each peer once."""
    lab = make(3)
    lab.check_one_leader()
    first = last = lab.one(3, retry=False)
    before = lab.bytes
    for _ in range(10):
        last = lab.one(3, retry=False, body=lab.command(5000))
    lab.undisturbed(last == 11, f"command 11 has the number {last}")
    used, sent = lab.bytes - before, 5000 * (last - first)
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
    for start in lab.start_at_leader(leader, [lab.command()]):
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
    lab.undisturbed(lab.check_terms() == term, f"term {term} has ended")


def fail_no_agree(make: Make) -> None:
    """Three followers of five are missing: nothing is committed, and later either that command or
    another one has its number."""
    lab = make(5)
    last = lab.one(5)
    leader = lab.check_one_leader()
    away = [(leader + ahead) % 5 for ahead in (1, 2, 3)]
    lab.disconnect(*away)
    for start in lab.start_at_leader(leader, [lab.command()]):
        assert start.number == last + 1
    lab.run_for(2 * ELECTION)
    assert lab.n_committed(last + 1)[0] == 0
    lab.connect(*away)
    for again in lab.start_at_leader(lab.check_one_leader(), [lab.command()]):
        assert again.number in (last + 1, last + 2)
    lab.one(5)


def concurrent_starts(make: Make) -> None:
    """Five concurrent commands get five numbers, and all are committed."""
    lab = make(3)
    leader = lab.check_one_leader()
    bodies = [lab.command() for _ in range(6)]
    starts = [lab.start_command(leader, bodies[0]), *lab.start_commands(leader, bodies[1:])]
    accepted = [start for start in starts if start.leads]
    assert len(set(accepted)) == len(accepted), f"two commands have one number: {accepted}"
    lab.check_committed(starts, bodies)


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
    since, before = lab.now(), lab.rpcs()
    bodies = [lab.command() for _ in range(12)]
    starts = [lab.start_command(leader, body) for body in bodies]
    if lab.check_committed(starts, bodies):
        assert [start.number for start in starts] == list(range(1, 13))
        used = lab.rpcs() - before
        assert used <= limit((10 + 1 + 3) * 3), f"{used} calls for twelve commands"
    leader = lab.check_one_leader()
    since = lab.now()
    term, before = lab.state(leader)[0], [lab.rpc_count(at) for at in range(3)]
    lab.run_for(ELECTION)
    sent = [lab.rpc_count(at) - before[at] for at in range(3)]
    if lab.undisturbed(lab.state(leader) == (term, True), "an idle leader was deposed"):
        assert sum(sent) <= limit(3 * 20), f"{sent} calls in an idle second"
        lab.undisturbed(sent[leader] == max(sent), f"{sent}: the leader {leader} sends less")


def paused_leader(make: Make) -> None:
    """A leader is paused while another one is elected, and continues with commands that it received
    meanwhile. It must notice that it was deposed. This is beyond the labs, which cannot stop a
    process."""
    lab = make(3)
    lab.one(3)
    leader = lab.check_one_leader()
    term, others = lab.state(leader)[0], [(leader + 1) % 3, (leader + 2) % 3]
    lab.pause(leader, lab.patience(SETTLE_SECONDS))
    uncommitted = lab.command()
    lab.offer(leader, uncommitted)
    lab.expect(lambda: any(lab.state(at)[1] for at in others), SETTLE_SECONDS, "a new leader")
    for _ in range(3):
        lab.one(2)
    lab.resume(leader)
    lab.expect(lambda: lab.state(leader) != (term, True), 2 * SETTLE_SECONDS, "it to step down")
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
    lab.expect(lambda: lab.n_committed(4)[0] == 3, 31.0, "the restarted leader to catch up")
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


def figure8_step_by_step(make: Callable[..., Any]) -> None:
    """Exactly figure 8 of the Raft paper, which occurs in the lab only by chance. An entry of an
    earlier term reaches a majority, but none of the current term does: it must not be committed,
    because another leader replaces it. It acts between two messages, so it needs the simulator."""
    lab = make(5, entries_max=1, delay=5 * MILLISECOND)
    lab.one(5)
    before = set(lab.log(0))
    one = lab.check_one_leader()
    two, three, four, five = [(one + ahead) % 5 for ahead in (1, 2, 3, 4)]
    # (a) 1 is leader, and only 2 receives the entry.
    lab.disconnect(three, four, five)
    uncommitted = lab.command()
    assert lab.start_command(one, uncommitted).leads
    index = lab.last(one)
    assert lab.until(lambda: lab.durable(two) == index, 2.0)
    # (b) 1 and 2 are away. Another server, here called 5, is elected and appends its first entry.
    lab.crash(one)
    lab.disconnect(two)
    lab.connect(three, four, five)
    # It needs all three votes. With slow messages they often split, which doubles the timeouts.
    assert lab.until(lambda: any(lab.state(at)[1] for at in (three, four, five)), 90.0)
    five = max((three, four, five), key=lambda at: lab.state(at)[1])
    three, four = [at for at in range(5) if at not in (one, two, five)]
    lab.disconnect(five)
    assert lab.until(lambda: lab.durable(five) == index, 2.0)
    lab.crash(five)
    # (c) 1 or 2 is elected, by each other and 3, and sends the old entry to 3, but not yet its own.
    lab.disconnect(four)
    lab.restart(one)
    lab.connect(two)
    assert lab.until(lambda: lab.gave(three, index), 10.0)
    assert lab.last(three) == index
    # (d) 5 replaces the entry.
    lab.disconnect(one, two)
    lab.restart(five)
    lab.connect(four)
    later = lab.command(), lab.command()
    lab.one(3, body=later[0])
    assert uncommitted not in lab.log(three)
    lab.connect_all()
    lab.one(5, body=later[1])
    for at in range(5):  # as sets, because `one` submits a command again if agreement is slow
        assert set(lab.log(at)) == {*before, *later}


def unreliable_agree(make: Make, rounds: int = 49) -> None:
    """Five concurrent commands, 49 times, on a network that loses a fifth of the RPCs."""
    lab = make(5, unreliable=True)
    going: list[Callable[[], bool]] = []
    for _ in range(rounds):
        bodies = [lab.command() for _ in range(5)]
        going += [lab.together(lab.agreeing(body, 1, True)) for body in bodies[1:]]
        lab.one(1, body=bodies[0])
    lab.set_unreliable(False)
    lab.expect(lambda: all(ended() for ended in going), 20.0, "all agreements")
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
    lab.expect(ended, RETURN_SECONDS, "the clients to end")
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
    disk_max = lab.crashed_disk_max if off == "crash" else lab.disk_max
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
        lab.check_soon(lambda: lab.log_bytes() < LOG_BYTES_MAX, f"short logs in round {turn}")
        if off == "cut":
            lab.connect(victim)
        elif off == "crash":
            lab.restart(victim)
        if off:
            lab.one(all_servers)
            leader = lab.check_one_leader()
        lab.check_soon(lambda: lab.disk_bytes() < disk_max, f"little disk use in round {turn}")
    logs = {tuple(lab.log(at)) for at in range(3)}
    assert len(logs) == 1
    lab.undisturbed(len(logs.pop()) > rounds * SNAPSHOT_EVERY // 2, "few commands were accepted")


def snapshot_basic(make: Make, rounds: int = 30) -> None:
    """No server is missing, so no snapshot has to be sent."""
    lab = make(3, snapshots=True)
    snapshots(lab, rounds)
    lab.undisturbed(not lab.installs(), "a snapshot was sent")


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
        lab.undisturbed(unreliable or after == before + 1, f"command {after} follows {before}")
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
