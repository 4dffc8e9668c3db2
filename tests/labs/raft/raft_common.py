"""Common part of the Raft labs' harnesses: agreement, waiting, and checks of leaders.

A subclass provides the servers, their network and the time: `raft_lab` in the simulator,
`raft_process_lab` with real processes. Servers have numbers from 0. A command's *number* counts
commands from 1, like the labs' indexes, where leaders add no entry of their own.

Concurrent activities are generators (`Steps`), which yield seconds to wait.

The tests differ from the originals where this Raft does more than the lab's:

* A leader starts its term with an entry of its own, hence the numbers of commands.
* An isolated leader steps down, and a member that returns does not disturb the term.
* A log reaches back to the last but one snapshot, so a server needs a snapshot later.
* A client may learn that an outcome is unknown, where the lab's client must retry.

`figure8_step_by_step` runs only in the simulator, and `vote_outlives_crash` only on processes.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from random import Random
from typing import Any

from engine.record import Record

Steps = Generator[float, None, Any]
"""Activity within a lab's time; it yields seconds to wait."""

ELECTION = 1.0
"""Seconds in which an election must be finished, by the labs (RaftElectionTimeout)."""
SETTLE_SECONDS = 5 * ELECTION
"""Time limit for what follows an election timeout, which a busy computer doubles to two seconds
(`engine.raft.adaptive_timeout`)."""
SNAPSHOT_EVERY = 10
LOG_BYTES_MAX = 2000
TEST_SECONDS_MAX = 120.0
AGREE_SECONDS, OFFER_SECONDS = 10.0, 2.0
RETURN_SECONDS = 11.0
"""Time limit for the response to every request, even if servers have failed."""
POLL = 0.02


class Start(Record):
    """Result of submitting a command to a server, like that of the labs' `Start`."""

    number: int
    """Number of the command if it is committed; -1 if the server is not the leader."""
    term: int
    leads: bool


NOT_TAKEN = Start(-1, -1, False)


class Tester:
    """Common part of all Raft labs. Subclasses implement the methods that raise NotImplementedError
    here. AssertionError for every violation."""

    servers: int
    connected: list[bool]
    rng: Random
    punctual = True
    """True if no server is ever late by an election timeout, so that a leader must stay until the
    case deposes it. With False, cases accept an election at any moment."""
    poll = POLL
    """Seconds between two checks for agreement."""
    disk_max: int
    """Maximum bytes on a disk with snapshots, for a server that stays alive …"""
    crashed_disk_max: int
    """… and for one that restarts repeatedly."""
    bytes: int
    """Bytes of sent requests and received replies."""
    _unique = 0

    # --- time ------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return the seconds since the beginning."""
        raise NotImplementedError

    def patience(self, seconds: float) -> float:
        """Return the timeout for something that the lab allows so many seconds for."""
        return seconds

    def run_for(self, seconds: float) -> None:
        """Let the time pass."""
        raise NotImplementedError

    def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Let the time pass until a condition holds, or until the timeout. Returns whether it
        holds."""
        raise NotImplementedError

    def expect(self, condition: Callable[[], bool], seconds: float, description: str) -> None:
        """Let the time pass until a condition holds, for which the labs allow so many seconds."""
        holds = self.until(condition, self.patience(seconds))
        assert holds, f"timed out, waiting for {description}: {self.picture()}"

    def undisturbed(self, holds: bool, otherwise: str) -> bool:
        """Check a claim that only a late server may break. Returns whether it holds."""
        assert holds or not self.punctual, f"{otherwise}: {self.picture()}"
        return holds

    def check_soon(self, condition: Callable[[], bool], description: str) -> None:
        """Check that a condition holds now, or after late servers have caught up."""
        if not self.undisturbed(condition(), f"expected {description}"):
            self.expect(condition, SETTLE_SECONDS, description)

    def together(self, *all_steps: Steps) -> Callable[[], bool]:
        """Start concurrent activities. Returns a function that reports whether all have ended."""
        raise NotImplementedError

    def carry_out(self, steps: Steps) -> Any:
        """Run an activity to its end and return its result."""
        while True:
            try:
                pause = next(steps)
            except StopIteration as end:
                return end.value
            self.run_for(pause)

    # --- servers and network ---------------------------------------------------------------------

    def is_up(self, at: int) -> bool:
        raise NotImplementedError

    def state(self, at: int) -> tuple[int, bool]:
        """Return (term, whether the server believes to be leader)."""
        raise NotImplementedError

    def role(self, at: int) -> tuple[str, int]:
        """Return (`follower`, `candidate` or `leader`, term)."""
        raise NotImplementedError

    def crash(self, *servers: int) -> None:
        """Crash servers: their memory is lost and they cannot be reached."""
        raise NotImplementedError

    def restart(self, *servers: int) -> None:
        """Start servers from their disks and connect them. Running ones crash first."""
        raise NotImplementedError

    def pause(self, at: int, seconds: float) -> None:
        """Stop a server and continue it after so many seconds."""
        raise NotImplementedError

    def resume(self, at: int) -> None:
        """Continue a paused server early. A lab may also leave it to the end of the pause."""

    def connect(self, *servers: int) -> None:
        for at in servers:
            self.connected[at] = True
        self._cut()

    def disconnect(self, *servers: int) -> None:
        """Cut servers off. Messages in flight are lost too."""
        for at in servers:
            self.connected[at] = False
        self._cut()

    def connect_all(self) -> None:
        self.connect(*range(self.servers))

    def _cut(self) -> None:
        """Apply the connections: exactly the connected servers reach each other."""
        raise NotImplementedError

    def set_unreliable(self, unreliable: bool, *, reordering: bool = False) -> None:
        """Use labrpc's unreliable network: a tenth of requests and replies is lost, and requests
        are up to 26 ms late; with `reordering`, two replies of three are up to 2.2 s late."""
        raise NotImplementedError

    def rpcs(self) -> int:
        """Return the number of requests sent by all servers."""
        return sum(map(self.rpc_count, range(self.servers)))

    def rpc_count(self, at: int) -> int:
        """Return the number of requests sent by this server."""
        raise NotImplementedError

    # --- internal state ---------------------------------------------------------------------------

    def rejected(self) -> int | None:
        """Return the number of rejected appends, whose previous entry was missing; None if
        unknown."""
        raise NotImplementedError

    def loads(self) -> int:
        """Count how often a server restored a snapshot, its own or a received one."""
        raise NotImplementedError

    def installs(self) -> int:
        """Count how often a server received a snapshot."""
        raise NotImplementedError

    def last(self, at: int) -> int:
        """Return the last index of a server's log, synced or not."""
        raise NotImplementedError

    # --- commands --------------------------------------------------------------------------------

    def command(self, size: int = 9) -> bytes:
        """Return a new unique command of so many bytes."""
        self._unique += 1
        return (b"%d" % self._unique).rjust(size, b".")

    def offer(self, at: int, body: bytes) -> int:
        """Submit a command to a server. `placed` returns the result once it is `settled`."""
        raise NotImplementedError

    def settled(self, contexts: Iterable[int]) -> Steps:
        """Wait until all these submissions have a result, if their servers can respond."""
        raise NotImplementedError

    def placed(self, context: int) -> Start:
        """Return the result of a submission; the server may have crashed meanwhile."""
        raise NotImplementedError

    def start_command(self, at: int, body: bytes) -> Start:
        """Submit a command like the labs' Start, without waiting for agreement."""
        return self.start_commands(at, [body])[0]

    def start_commands(self, at: int, bodies: Iterable[bytes]) -> list[Start]:
        """Submit commands concurrently."""
        contexts = [self.offer(at, body) for body in bodies]
        self.carry_out(self.settled(contexts))
        return [self.placed(context) for context in contexts]

    def start_at_leader(self, leader: int, bodies: Iterable[bytes]) -> list[Start]:
        """Submit commands concurrently to a server that has just been seen to lead. Returns the
        results of those that it accepted."""
        starts = self.start_commands(leader, bodies)
        self.undisturbed(all(one.leads for one in starts), f"{leader} no longer leads")
        return [one for one in starts if one.leads]

    def n_committed(self, number: int) -> tuple[int, bytes | None]:
        """Return (number of live servers that applied a command with this number, the command)."""
        raise NotImplementedError

    def log(self, at: int) -> list[bytes]:
        """Return all commands that a server has applied."""
        raise NotImplementedError

    # --- agreement -------------------------------------------------------------------------------

    def agreeing(self, body: bytes, servers: int, retry: bool) -> Steps:
        """Submit a command to one server after another until one accepts it, and wait until so many
        servers have applied it. Returns its number. The limit is ten seconds in total and two for
        each attempt; without `retry` only a late server excuses a second one."""
        deadline, at = self.now() + self.patience(AGREE_SECONDS), 0
        while self.now() < deadline:
            start = NOT_TAKEN
            for _ in range(self.servers):
                at = (at + 1) % self.servers
                if self.connected[at] and not start.leads:
                    context = self.offer(at, body)
                    yield from self.settled([context])
                    start = self.placed(context)
            if not start.leads:
                yield 0.05
                continue
            until = self.now() + OFFER_SECONDS
            while self.now() < until:
                count, found = self.n_committed(start.number)
                if count >= servers and found == body:
                    return start.number
                yield self.poll
            self.undisturbed(retry, f"no agreement on {body!r} in {OFFER_SECONDS} s")
        raise AssertionError(f"no agreement on {body!r} in {AGREE_SECONDS} s: {self.picture()}")

    def one(self, servers: int, *, retry: bool = True, body: bytes = b"") -> int:
        """Agree on a command, or on a new one. Returns its number."""
        number = self.carry_out(self.agreeing(body or self.command(), servers, retry))
        assert isinstance(number, int)
        return number

    def check_committed(self, starts: Sequence[Start], bodies: Sequence[bytes]) -> bool:
        """Check that all servers apply these commands under their numbers, within the labs' 31 s,
        unless the leader has changed. Returns whether it has stayed."""

        def same_term() -> bool:
            terms = {self.state(at)[0] for at in range(self.servers)}
            return all(start.leads and start.term == max(terms) for start in starts)

        def found() -> list[tuple[int, bytes | None]]:
            return [self.n_committed(start.number) for start in starts]

        def ended() -> bool:
            return not same_term() or all(count == self.servers for count, _ in found())

        self.expect(ended, 31.0, f"the commit of {starts}")
        if stayed := self.undisturbed(same_term(), "the leader has changed"):
            assert found() == [(self.servers, body) for body in bodies]
        return stayed

    def check_one_leader(self) -> int:
        """Return the leader of the latest term among the connected servers, once there is one. No
        term may have two. The labs allow ten checks, 450 to 549 ms apart."""
        for _ in range(round(self.patience(10))):
            self.run_for(0.45 + self.rng.randrange(100) / 1000)
            leaders: dict[int, list[int]] = {}
            for at in self.reachable():
                term, leads = self.state(at)
                if leads:
                    leaders.setdefault(term, []).append(at)
            for term, several in leaders.items():
                assert len(several) == 1, f"{several} all lead term {term}"
            if leaders:
                return leaders[max(leaders)][0]
        raise AssertionError(f"no leader: {self.picture()}")

    def check_terms(self) -> int:
        """Return the term, on which all connected servers must agree."""

        def terms() -> set[int]:
            return {self.state(at)[0] for at in self.reachable()}

        self.check_soon(lambda: len(terms()) == 1, "equal terms")
        return max(terms())

    def check_steps_down(self, *servers: int) -> None:
        """Check that soon none of these servers, which are cut off, believes to be leader."""
        self.expect(
            lambda: not any(self.state(at)[1] for at in servers),
            SETTLE_SECONDS,
            "an isolated leader to step down",
        )

    def reachable(self) -> Sequence[int]:
        return [at for at in range(self.servers) if self.connected[at] and self.is_up(at)]

    def picture(self) -> str:
        """Describe all servers, for an error message."""
        raise NotImplementedError

    # --- sizes -----------------------------------------------------------------------------------

    def log_bytes(self) -> int:
        """Return the size of the longest live log: terms, votes and entries as the codec writes
        them."""
        raise NotImplementedError

    def disk_bytes(self) -> int:
        """Return the size of all files on the fullest disk."""
        raise NotImplementedError

    # --- final checks -----------------------------------------------------------------------------

    def finish(self) -> None:
        """Run the final checks, including the labs' time limit; also after a failed case."""
        assert self.now() < self.patience(TEST_SECONDS_MAX), f"the test took {self.now():.0f} s"
