"""Rejected input of a replica: a second process on its data, wrong clients, garbage, hostile
peers."""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq
from fixed_leader import FIXED_TIMING
from parallel_cases import parallel_case, running_cases
from raft_group import RaftGroup
from raft_partitions import LABS_TIMING, term, under_load
from support import WATCHDOG, ci_or_full, engine, eventually

from engine.errors import EngineError, RefusedError
from engine.kernels.checksum import crc32c
from engine.labs.views.messages import Ping
from engine.raft.membership import encode_configuration, initial_configuration
from engine.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from engine.replica import command_log
from engine.replica.client_messages import GetStatus, Reconfigure, RequestTransfer, Submit
from engine.storage.entries import COMMAND, CONFIG, NOOP, Entry
from engine.storage.member_dir import create_member_dir
from engine.wire.endpoint import Dialer

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes

HOSTILE_MESSAGES = ci_or_full(5_000, 200_000)
"""Number of messages with hostile values."""


# --- exclusive use of folders and sockets --------------------------------------------------------


@parallel_case
def test_second_process_on_a_folder(folder: Path) -> None:
    """The error names the first process, which is not disturbed."""
    with RaftGroup(folder, 1) as group, under_load(group) as load:
        ran = engine("raft", "serve", "--dir", str(group.data_dir("n0")))
        assert ran.code == 6
        pid = group.cluster.node("n0").process.pid
        assert f"is in use by process {pid}" in ran.err
        load.await_more(20)


@parallel_case
def test_taken_socket(folder: Path) -> None:
    """The error names the process that listens there, which is not disturbed."""
    with RaftGroup(folder, 1) as group, under_load(group) as load:
        create_member_dir(str(folder / "other"))
        taken = group.cluster.address("n0")
        ran = engine("raft", "serve", "--dir", str(folder / "other"), "--listen", taken)
        assert ran.code == 6
        assert f"rocess {group.cluster.node('n0').process.pid} " in ran.err
        assert "stop it or choose another address" in ran.err
        load.await_more(20)


@parallel_case
def test_taken_port(folder: Path) -> None:
    create_member_dir(str(folder / "m"))
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        at = f"tcp://127.0.0.1:{holder.getsockname()[1]}"
        ran = engine("raft", "serve", "--dir", str(folder / "m"), "--admin", at,
                     "--token", str(folder / "token"))  # fmt: skip
    assert ran.code == 6
    assert f"process {os.getpid()}" in ran.err
    assert sorted(os.listdir(folder / "m")) == ["lock", "log", "member"]


@parallel_case
def test_signalled_replica_exits_cleanly(folder: Path) -> None:
    """After SIGTERM and SIGINT there are no sockets or temporary files, and the exit code is 0."""
    home = folder / "m"
    number = create_member_dir(str(home))
    for ends in (signal.SIGTERM, signal.SIGINT):
        command = [sys.executable, "-m", "engine_cmd.main", "raft", "serve", "--dir", str(home),
                   "--initial", f"{number}=ipc://{home}/peers", "--json"]  # fmt: skip
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        assert process.stdout is not None
        assert b"address" in process.stdout.readline()
        assert sorted(os.listdir(home)) == ["admin", "clients", "lock", "log", "member", "peers"]
        assert engine("raft", "submit", "x", "--cluster", home, "--timeout", WATCHDOG).code == 0
        process.send_signal(ends)
        out, err = process.communicate(timeout=WATCHDOG)
        assert (process.returncode, out) == (0, b"")
        assert b"Traceback" not in err
        assert sorted(os.listdir(home)) == ["lock", "log", "member"]
        names = os.listdir(home / "log")
        assert not [name for name in names if "." in name or name == "opening"]


# --- clients without access ----------------------------------------------------------------------


@contextmanager
def dialed(address: str, role: str, **who: Any) -> Iterator[Dialer]:
    with Dialer(address, role=role, incarnation=time.monotonic_ns(), **who) as dialer:
        dialer.connect(WATCHDOG)
        yield dialer


def greet(address: str, role: str, **who: Any) -> None:
    """Connect with a role, and disconnect."""
    with dialed(address, role, **who):
        pass


def check_undisturbed(group: RaftGroup, strangers: Callable[[], None]) -> None:
    """Check that a group with `FIXED_TIMING` keeps its processes, leader and term."""
    before = (group.fix_leader(), term(group))
    strangers()
    after = (group.fix_leader(), term(group))
    assert group.running() == group.names
    assert after == before, f"strangers depose a leader: {before}, then {after}"


@parallel_case
def test_wrong_roles(folder: Path) -> None:
    """Each endpoint accepts only its own roles."""

    def strangers() -> None:
        for name in group.names:
            peers = group.cluster.address(name)
            for address, roles in (
                (peers, ("client", "admin", "worker")),
                (f"{peers}.c", ("replica", "admin")),
                (f"{peers}.a", ("replica", "client")),
            ):
                for role in roles:
                    with pytest.raises(RefusedError, match="is not accepted here"):
                        greet(address, role)

    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        check_undisturbed(group, strangers)
        load.await_more(20)


def received_count(group: RaftGroup, name: str) -> int:
    """Return the number of messages from peers, including invalid ones."""
    return dict(group.await_status(name).counters)["peers_received"]


def rejected_count(group: RaftGroup, name: str) -> int:
    """Return the number of messages of unknown or unexpected kinds."""
    counters = dict(group.await_status(name).counters)
    return counters["malformed"] + counters["peers_malformed"]


@parallel_case
def test_wrong_kinds(folder: Path) -> None:
    """Messages of another service, or for another endpoint, change nothing."""
    kinds = [
        Ping(1, "x", 1, 1),
        GetStatus(1), Submit(1, b"stranger"), RequestTransfer(1, 0), Reconfigure(1, ()),
    ]  # fmt: skip

    def strangers() -> None:
        for name in group.names:
            wanted = rejected_count(group, name) + len(kinds)
            with dialed(group.cluster.address(name), "replica") as peer:
                for kind in kinds:
                    peer.send(kind)
                eventually(
                    lambda name=name, wanted=wanted: rejected_count(group, name) >= wanted,
                    "them to be counted",
                )
        with dialed(f"{group.cluster.address('n0')}.c", "client") as client:
            client.send(Reconfigure(1, ()))
            client.send(RequestTransfer(1, 0))
            client.send(GetStatus(1))
            for _ in range(3):
                assert "only at the admin endpoint" in client.receive(WATCHDOG).reason

    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        check_undisturbed(group, strangers)
        load.await_more(20)


@parallel_case
def test_garbage_does_not_disturb_group(folder: Path) -> None:
    """Sends random bytes, frames that are not messages, and incomplete connections."""
    rng = random.Random(11)
    context: zmq.Context[Any] = zmq.Context()

    def strangers() -> None:
        for name in group.names:
            for suffix in ("", ".c", ".a"):
                address = f"{group.cluster.address(name)}{suffix}"
                dealer = context.socket(zmq.DEALER)
                dealer.setsockopt(zmq.LINGER, 1000)
                dealer.connect(address)
                for _ in range(200):
                    size = rng.choice((0, 1, 7, 24, 28, 100, 5000))
                    dealer.send_multipart([rng.randbytes(size)] * rng.choice((1, 1, 1, 3)))
                dealer.close()
                with socket.socket(socket.AF_UNIX) as raw:
                    raw.connect(address.removeprefix("ipc://"))
                    raw.send(rng.randbytes(rng.choice((1, 10, 64, 3000))))

    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        check_undisturbed(group, strangers)
        load.await_more(20)
    context.term()


@parallel_case
def test_wrong_token(folder: Path) -> None:
    """Over TCP a client needs the token for every role."""
    home, token = folder / "m", folder / "token"
    number = create_member_dir(str(home))
    command = [sys.executable, "-m", "engine_cmd.main", "raft", "serve", "--dir", str(home),
               "--initial", f"{number}=ipc://{home}/peers", "--json", "--token", str(token),
               "--clients", "tcp://127.0.0.1:*", "--admin", "tcp://127.0.0.1:*"]  # fmt: skip
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            where = json.loads(process.stdout.readline())
            wrong = folder / "wrong"
            wrong.write_bytes(bytes(reversed(token.read_bytes().strip())) + b"\n")
            wrong.chmod(0o600)
            for name, role in (("clients", "client"), ("admin", "admin")):
                with pytest.raises(EngineError):
                    greet(where[name], role, token=str(wrong))
            look = ["raft", "look", "--cluster", where["clients"], "--timeout"]
            assert engine(*look, 3, "--token", str(wrong)).code in (4, 6)
            assert engine(*look, WATCHDOG, "--token", str(token)).out == "0\n"
        finally:
            process.terminate()
            assert process.wait() == 0


# --- hostile peers -------------------------------------------------------------------------------

NUMBERS = (0, 1, 2, 3, 5, 17, 1 << 20, (1 << 31) - 1, 1 << 32, 1 << 53, (1 << 61), 1 << 62,
           (1 << 63) - 1)  # fmt: skip


class HostilePeer:
    """Draws messages with valid types and hostile values, for a replica with a known status."""

    def __init__(self, rng: random.Random, group: RaftGroup) -> None:
        self.rng, self.group = rng, group
        self.ids = list(group.ids.values())

    def number(self, *near: int) -> int:
        pick = self.rng.random()
        if near and pick < 0.5:
            return max(0, self.rng.choice(near) + self.rng.randint(-2, 2))
        return self.rng.choice(NUMBERS) if pick < 0.9 else self.rng.getrandbits(62)

    def entry(self, term: int) -> Entry:
        rng = self.rng
        kind = rng.choice((NOOP, COMMAND, COMMAND, CONFIG, rng.randrange(9)))
        body = rng.choice(
            (
                b"",
                rng.randbytes(rng.randrange(50)),
                command_log.encode_commands([rng.randbytes(9)] * 3),
                encode_configuration(initial_configuration({rng.choice(self.ids): "ipc://*"})),
                b"\\xff" * 8,
            )
        )
        crc = crc32c(body) if rng.random() < 0.8 else rng.getrandbits(32)
        return Entry(self.number(term), kind, crc, body)

    def message(self, status: Any) -> Any:
        """Return a message of an old term, or from or for another member.

        Messages of the current term from a real member would be trusted, because Raft assumes
        honest members.
        """
        rng, term = self.rng, status.term
        old = self.number(0, max(0, term - 3)) % max(1, term)
        me = rng.choice((status.member, self.number(), *self.ids))
        sender = rng.choice((*self.ids, status.member, self.number()))
        index = self.number(status.last, status.commit, status.base)
        flag, other = rng.random() < 0.5, rng.random() < 0.5
        entries = tuple(self.entry(old) for _ in range(rng.randrange(4)))
        data = rng.randbytes(rng.randrange(100))
        return rng.choice(
            (
                VoteRequest(old, sender, me, self.number(term), index, flag, other),
                VoteRequest(
                    self.number(term + 1), sender, me, self.number(term), index, True, False
                ),
                VoteReply(self.number(term), sender, me, flag, other),
                AppendEntries(
                    old,
                    sender,
                    me,
                    index,
                    self.number(old),
                    self.number(status.commit),
                    self.number(),
                    entries,
                ),
                AppendReply(
                    old,
                    sender,
                    me,
                    index,
                    self.number(),
                    flag,
                    index,
                    index,
                    self.number(old),
                    other,
                    flag,
                ),
                InstallSnapshot(
                    old, sender, me, index, self.number(old), self.number(100), self.number(0), data
                ),
                SnapshotReply(old, sender, me, index, self.number()),
                TimeoutNow(old, sender, me),
            )
        )


@parallel_case
def test_peers_with_hostile_values(folder: Path) -> None:
    """Thousands of well-formed but senseless messages from a member end no process and lose no
    command."""
    rng = random.Random(12)
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        mad = HostilePeer(rng, group)
        for number in range(HOSTILE_MESSAGES // 250):
            name = group.names[number % 3]
            wanted = received_count(group, name) + 250
            with dialed(group.cluster.address(name), "replica", node=number) as peer:
                for at in range(250):
                    if at % 50 == 0:
                        status = group.await_status(name)
                    peer.send(mad.message(status))
                # Closing at once would discard messages that a busy member has not read yet.
                eventually(
                    lambda name=name, wanted=wanted: received_count(group, name) >= wanted,
                    "a hearing",
                )
        load.await_more(20)
        assert group.running() == group.names
        counters = [dict(group.await_status(name).counters) for name in group.names]
        assert sum(counter["malformed"] for counter in counters) > HOSTILE_MESSAGES // 20
        assert sum(counter["peers_received"] for counter in counters) >= HOSTILE_MESSAGES
