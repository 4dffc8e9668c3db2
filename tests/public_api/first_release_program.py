"""A program that was written for release 0.1, and runs with it too. It prints the warnings that it
gets; its argument is an empty folder."""

import asyncio
import sys
import threading
import time
import warnings
from pathlib import Path

warnings.simplefilter("always", DeprecationWarning)
warnings.showwarning = lambda text, _, path, *rest: print(text if path == __file__ else path)


def use_store(servers, via):
    from engine.kv import aio, calls, commands
    from engine.kv.client import Store

    with Store(servers, via=via, timeout=60) as store:
        store.put("a", "1")
        differs = commands.compare(b"a", commands.VALUE, commands.UNEQUAL, b"2")
        assert store.txn([differs], [commands.put(b"b", b"2")]).succeeded
        assert [one.key for one in store.page(commands.after(b"a"), b"c").found] == [b"b"]
        assert commands.slot_of(b"{a}b") == commands.slot_of(b"a") == 15495
        lease = store.lease(600)
        assert lease.until > time.monotonic()
        lease.until = 0
        assert store.run(calls.lease_alive(lease.id)) > 0
        lease.keep_alive()
        assert lease.until > time.monotonic()
        plan = calls.get("a")
        assert store.run(calls.Plan(plan.how, plan.command, once=False, meaning=plan.meaning))

    async def renew():
        async with aio.AsyncStore(servers, via=via, timeout=60) as client:
            return await aio.AsyncLease(client, number=lease.id, ttl=600).keep_alive()

    assert asyncio.run(renew()) > 0


def use_fault_tools(folder):
    from engine.faults.accidents import Accident
    from engine.faults.court import Court
    from engine.faults.nemesis import Nemesis
    from engine.faults.replicas import Replicas
    from engine.faults.witnesses import Board, Client, Watcher
    from engine.sim.weather import CALM, Weather

    flags = ("--segment-bytes", "65536")
    with Replicas(folder, 1, more=0, live=300, flags=flags, factor=3) as group:
        assert not group.start_all(group.founders)
        servers, via = [group.clients("n0")], group.via("c0")
        group.proxy.weather("c0", "n0", weather=Weather(hold_chance=0.0))
        group.proxy.weather("c0", "n0", CALM)
        use_store(servers, via)
        assert group.operator(group.leads()).status().role == "leader"
        over = threading.Event()
        nemesis = Nemesis(group, alive=lambda: None, over=over)
        board = Board(crews=1, over=over, nemesis=nemesis)
        watcher = Watcher(board, "w", servers, via)
        client = Client(board, "c0", 0, servers, via, seconds=60, seed=1, reads=0.2)
        court = Court(board=board, folder=folder, servers=servers, via=via)
        nemesis.happen(accident=Accident("delay:one", 0.05, 1))
        while not (board.written and watcher.changes.events) and not over.wait(0.01):
            pass
        over.set()
        watcher.ended.set()
        assert client.join(60)
        assert watcher.join(60)
        board.retire()
        assert court.finish(60, alone=False)
        assert (board.wrong, board.failed, nemesis.one()) == ([], [], "n0")
        assert court.operations
        assert nemesis.happened


def use_simulator():
    from engine.contract import Ready
    from engine.sim.cluster import Cluster

    class Idle:
        def step(self, now, events): ...
        def check(self): ...
        def ready(self):
            return Ready(now=(), after=())

    cluster, machine = Cluster(1, keep=False, trace=False, checked=True), Idle()
    process = cluster.start("a", "server", machine=machine)
    process.turn()
    assert cluster.alive("a").machine is machine
    cluster.cut(["a"], ["b"])
    assert cluster.cuts == {("a", "b")}


def use_views():
    from engine.views.client import View

    view = View(asked=1, number=2, primary="p", primary_life=3, backup="b", backup_life=4)
    assert (view.asked, view.primary_life, view._replace(backup_life=5).backup_life) == (1, 3, 5)


if __name__ == "__main__":
    use_views()
    use_simulator()
    use_fault_tools(Path(sys.argv[1]))
