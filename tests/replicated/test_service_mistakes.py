"""A replicated class on real processes survives ordinary mistakes: queries that change the object
or take long, state outside of it, a replica that differs, and cancelled calls."""

import asyncio
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from store_checks import statuses_of, stopped_and_checked, stores_checked  # noqa: F401
from support import WATCHDOG, engine, eventually, import_or_skip

from engine.errors import ConnectionFailed, RefusedError
from engine.kv import commands
from engine.kv.admin import backup
from engine.kv.admin.cluster_control import current_leader
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.cluster_config import load_cluster
from engine.kv.messages import READ, ClientRequests
from engine.replica.client import AdminClient
from engine.replicated import MethodFailed, Replicas, connect, connect_async
from engine.replicated.calls import QUERY_PREFIX
from engine.replicated.definition import load_class
from engine.storage.result_file import ResultFile
from engine.wire.dialer import Dialer

CLASSES = Path(__file__).with_name("example_classes.py")
examples = sys.modules[load_class(f"{CLASSES}:Box").cls.__module__]
Ledger = examples.Ledger


def leader_of(folder):
    def leader():
        found = statuses_of(folder)
        return found.get(current_leader(found))

    return eventually(leader, "a leader")


def logs_of(folder):
    return "".join(log.read_text() for log in Path(folder).glob("?.log"))


def figure(folder, name):
    return {status.pid: dict(status.figures)[name] for status in statuses_of(folder).values()}


def agree(folder):
    found = statuses_of(folder).values()
    return len(found) == 3 and len({(status.commands, status.digest) for status in found}) == 1


@pytest.fixture
def gate(tmp_path):
    os.mkfifo(path := tmp_path / "gate")
    return path


def test_query_that_changes_the_object_reaches_no_command_snapshot_or_backup(tmp_path):
    data, saved, restored = tmp_path / "data", tmp_path / "backup", tmp_path / "restored"
    with Replicas(Ledger, data, 1), connect(Ledger, data, timeout=WATCHDOG) as ledger:
        ledger.deposit("ann")
        assert [ledger.balance("ann") for _ in range(4)] == [1] * 4
        with pytest.raises(MethodFailed, match=r"query Ledger\.balance has changed the object"):
            ledger.balance("typo")
        assert ledger.accounts() == ["ann"]
        for _ in range(2):
            with pytest.raises(MethodFailed):
                ledger.branch_balance("typo")
        assert ledger.branch_balance("typo") == 0  # too deep to be noticed without a check
        assert ledger.deposit("ann") == (1, 0, b"")
        backup.save(resolve_cluster(str(data)), ResultFile("FILE", str(saved)), timeout=WATCHDOG)
        eventually(lambda: ledger.accounts() == ["ann"], "a new copy for queries")
    backup.restore(str(saved), str(restored), 1)
    for path in (data, restored):
        with Replicas(Ledger, path), connect(Ledger, path, timeout=WATCHDOG) as ledger:
            assert (ledger.accounts(), ledger.balance("ann")) == (["ann"], 2)


def test_slow_query_runs_once_while_the_leader_goes_on(tmp_path, gate):
    def error_of(client):
        with pytest.raises(ConnectionFailed) as caught:
            client.accounts()
        return str(caught.value)

    data = tmp_path / "data"
    with (
        Replicas(Ledger, data, 1),
        connect(Ledger, data, timeout=WATCHDOG) as ledger,
        ThreadPoolExecutor(1) as pool,
    ):
        report = pool.submit(ledger.report, str(gate))
        with gate.open("w") as file:  # returns once the query runs
            # A client that has given up has waited for longer than the first one does to repeat.
            with connect(Ledger, data, timeout=1) as other:
                eventually(lambda: "a slow query was running" in error_of(other), "the reason")
            assert ledger.deposit("ann") == (1, 0, b"")
            file.write("done")
        assert (report.result(), ledger.accounts()) == ("done", ["ann"])
        assert logs_of(data).count("report runs") == 1


def test_probe_does_not_overtake_a_query(tmp_path):
    """Its answer would make the client repeat the query."""
    query, answered = commands.get(QUERY_PREFIX + b"missing\0"), []
    frames = commands.pack_frame(1, query), commands.pack_frame(2, commands.READ_PROBE)
    with Replicas(Ledger, tmp_path, 1), connect(Ledger, tmp_path, timeout=WATCHDOG) as ledger:
        ledger.accounts()
        with Dialer(load_cluster(str(tmp_path))[0].client, role="client") as dialer:
            dialer.connect(WATCHDOG)
            dialer.send(ClientRequests(READ, frames))
            while len(answered) < 2:
                answered += map(commands.unpack_answers, dialer.receive(WATCHDOG).frames)
    assert [number for number, _ in answered] == [1, 2]


def test_query_that_never_ends_or_ends_its_process_stops_no_other(tmp_path, gate):
    async def calls():
        async with connect_async(Ledger, data, timeout=numpy.int64(WATCHDOG)) as client:
            calls = client.accounts(), client.crash(), client.accounts()
            return await asyncio.gather(*calls, return_exceptions=True)

    numpy, data = import_or_skip("numpy", "test-extras"), tmp_path / "data"
    with Replicas(Ledger, data, numpy.int64(1)), connect(Ledger, data, timeout=0.5) as other:
        with pytest.raises(ConnectionFailed):
            other.report(str(gate))
        before, error, after = asyncio.run(calls())
    assert (before, after, "Ledger.crash ended its process" in str(error)) == ([], [], True)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_replica_that_differs_from_the_majority_is_repaired(tmp_path, role):
    with Replicas(Ledger, tmp_path), connect(Ledger, tmp_path, timeout=WATCHDOG) as ledger:
        ledger.deposit("ann")
        eventually(lambda: agree(tmp_path))
        pids, leader = {*figure(tmp_path, "repairs")}, leader_of(tmp_path).pid
        damaged = leader if role == "leader" else min(pids - {leader})
        ledger.damage(damaged)
        eventually(lambda: figure(tmp_path, "repairs")[damaged], "the repair")
        assert (ledger.deposit("ann"), ledger.accounts()) == ((1, 0, b""), ["ann"])
        eventually(lambda: agree(tmp_path))
        assert figure(tmp_path, "repairs") == {pid: int(pid == damaged) for pid in pids}
        assert "damage (command 3) left different objects" in logs_of(tmp_path)
        (number,) = [n for n, status in statuses_of(tmp_path).items() if status.pid == damaged]
        eventually(lambda: statuses_of(tmp_path)[number].snapshot, "a snapshot")
        os.kill(damaged, signal.SIGKILL)
        eventually(lambda: damaged not in figure(tmp_path, "halted") and agree(tmp_path))
        assert ledger.deposit("bob") == (2, 0, b"")


HALTING = """
from pathlib import Path

from engine.replicated import command
from engine.replicated.request_handler import HALT_ENTRY, ClassRequestHandler

if Path(__file__).with_name("halt").exists():
    ClassRequestHandler._compare_followers = lambda self: [self._proposal(HALT_ENTRY + b"differs")]


class Echo:
    @command
    def echo(self, value):
        return value
"""


def test_halt_in_the_log_that_is_not_final_ends_when_a_majority_agrees(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (path := tmp_path / "halting.py").write_text(HALTING)
    cls, data = load_class(f"{path}:Echo").cls, tmp_path / "data"
    (tmp_path / "halt").touch()
    with Replicas(cls, data):
        eventually(lambda: [*figure(data, "halted").values()] == [1, 1, 1], "the halt")
    (tmp_path / "halt").unlink()
    with Replicas(cls, data), connect(cls, data, timeout=WATCHDOG) as client:
        eventually(lambda: (data / "1/class").read_text().endswith('"version": 2}'), "version 2")
        eventually(lambda: [*figure(data, "halted").values()] == [0, 0, 0], "the end of the halt")
        assert client.echo(1) == 1


def test_class_attribute_is_reported_and_survives_a_restart(tmp_path):
    cls, data = examples.WithClassAttribute, tmp_path / "data"
    with Replicas(cls, data, 1), connect(cls, data, timeout=WATCHDOG) as client:
        client.put("a", 1)
        eventually(lambda: "WithClassAttribute.items has changed" in (data / "1.log").read_text())
        eventually(lambda: "No snapshots" in engine("kv", "status", "--cluster", data).err)
        with pytest.raises(RefusedError, match=r"WithClassAttribute\.items has changed"):
            backup.save(
                resolve_cluster(str(data)),
                ResultFile("FILE", str(tmp_path / "backup")),
                timeout=WATCHDOG,
            )
    with Replicas(cls, data), connect(cls, data, timeout=WATCHDOG) as client:
        assert client.get("a") == 1


def test_class_with_a_lazy_constant_is_backed_up_and_restored(tmp_path):
    cls, data, saved = examples.WithLazyConstant, tmp_path / "data", str(tmp_path / "backup")
    with Replicas(cls, data, 1), connect(cls, data, timeout=WATCHDOG) as client:
        assert [client.add(word) for word in ("cat", "the")] == [1, 1]
        backup.save(resolve_cluster(str(data)), ResultFile("FILE", saved), timeout=WATCHDOG)
    backup.restore(saved, str(restored := tmp_path / "restored"), 1)
    with Replicas(cls, restored), connect(cls, restored, timeout=WATCHDOG) as client:
        assert [client.add(word) for word in ("the", "dog")] == [1, 2]


def test_shared_objects_are_arguments_results_and_state(tmp_path):
    cls, before = examples.Scheduler, []
    with Replicas(cls, tmp_path), connect(cls, tmp_path, timeout=WATCHDOG) as scheduler:
        for stage in range(16):
            jobs = [scheduler.submit(f"{stage}-{n}", before) for n in range(4)]
            before = [job.name for job in jobs]
        scheduler.adopt(examples.Job("copy", [scheduler.job("15-0")]))
        first, second, *_ = scheduler.job("copy").after[0].after
        assert first.after[0] is second.after[0]
        eventually(lambda: agree(tmp_path))


def test_commands_keep_their_order_with_large_results_and_killed_leaders(tmp_path):
    async def calls():
        async with connect_async(Ledger, tmp_path, timeout=WATCHDOG) as ledger:
            tasks = [asyncio.ensure_future(ledger.deposit(n, 10_000)) for n in range(3000)]
            for position in (0, 1000):
                await tasks[position]
                with suppress(ProcessLookupError):
                    os.kill(leader_of(tmp_path).pid, signal.SIGKILL)
            await asyncio.gather(*tasks)
            return await ledger.history()

    with Replicas(Ledger, tmp_path):
        assert asyncio.run(calls()) == list(range(3000))


def test_cancelled_or_refused_command_does_not_affect_the_others(tmp_path):
    async def calls():
        async with connect_async(Ledger, tmp_path, timeout=None) as ledger:
            names = "first", "cancelled", bytes(2 << 20), "cancelled later", "last"
            tasks = [asyncio.ensure_future(ledger.deposit(name)) for name in names]
            async with connect_async(Ledger, tmp_path, timeout=0.05) as other:
                with pytest.raises(ConnectionFailed):  # the first request waits for replicas by now
                    await other.deposit("late")
            tasks[1].cancel()
            tasks[3].cancel()
            async with Replicas(Ledger, tmp_path):
                results = await asyncio.gather(*tasks, return_exceptions=True)
                return results[2], await ledger.history()

    Replicas(Ledger, tmp_path, 1).start().close()
    error, history = asyncio.run(calls())
    assert (type(error), history) == (RefusedError, ["first", "last"])


@pytest.mark.parametrize("verb", ["class", "store"])
def test_long_election_timeout_keeps_a_silent_leader_and_delays_no_start(tmp_path, verb):
    with ExitStack() as stack:
        if verb == "class":
            stack.enter_context(Replicas(Ledger, tmp_path, election_timeout=600))
        else:
            flags = "--detach", "--election-timeout", "600"
            assert engine("kv", "up", "--dir", str(tmp_path), *flags).code == 0
        leader_of(tmp_path)

        def do_all_agree():
            views = [(status.term, status.leader) for status in statuses_of(tmp_path).values()]
            return len(views) == 3 and len(set(views)) == 1

        eventually(do_all_agree, "all three replicas to know the leader")
        leader = leader_of(tmp_path)
        os.kill(leader.pid, signal.SIGSTOP)
        stack.callback(os.kill, leader.pid, signal.SIGCONT)
        with connect(Ledger, tmp_path, timeout=2) as ledger, pytest.raises(ConnectionFailed):
            ledger.accounts()
        other = next(one for one in load_cluster(str(tmp_path)) if one.member != leader.member)
        with AdminClient(other.admin, timeout=WATCHDOG) as admin:
            assert (admin.status().term, admin.status().leader) == (leader.term, leader.member)
