"""The queue of a lock under any order of its clients' requests, on a real state machine."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from random import Random

import msgpack
import pytest
from kv.locks.test_lease_times import VirtualStore

from engine.errors import EngineError, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.locks import fenced_protocol, lock_queue
from engine.kv.locks.fenced import FencedLock, LockLost, NotAcquired
from engine.kv.locks.lock_keys import is_lock_key, lock_key
from engine.kv.locks.steps import Run

LONG = 3600


class Crowd:
    """Clients of the lock `a`. Each is a generator of the protocol, and `step` carries out one of
    its requests. `work` counts the requests, the watches, and the bytes of the answers."""

    def __init__(self):
        self.store, self.work = VirtualStore(), Counter()
        self.ready, self.watching = deque(), defaultdict(list)
        self.tokens, self.errors = [], Counter()

    def add(self, timeout=None):
        lock = FencedLock(self.store, "a", ttl=LONG, value="me")
        self.ready.append((self._take(lock, timeout), None))

    def add_plain(self):
        """Add a client that joins with a plain put, as earlier releases do, and later leaves."""

        def join_and_leave():
            lease, _ = yield Run(operations.lease_grant(LONG))
            yield Run(operations.or_none(operations.put(lock_key(b"a/", lease), "", lease)))
            for _ in range(20):
                yield Run(operations.info())
            yield Run(operations.or_none(operations.lease_revoke(lease)))

        self.ready.append((join_and_leave(), None))

    def queue(self):
        page = self.store.run(operations.page("a/", "a0"))
        return sorted([row for row in page.found if is_lock_key(b"a/", row)], key=lambda r: r[2])

    def _take(self, lock, timeout):
        claim = lock._new_claim()
        try:
            self.tokens.append((yield from lock._acquire(claim, timeout)))
            self.on_acquired(lock.token)
            yield Run(operations.info())
            yield from lock._release()
        except (LockLost, NotAcquired) as error:
            self.errors[type(error)] += 1
            yield from lock._abandon(claim)

    def on_acquired(self, token):
        """Check that no older key is left."""
        assert all(row.created >= token for row in self.queue())

    def step(self, position=0):
        client, result = self.ready[position]
        del self.ready[position]
        try:
            step = client.throw(result) if isinstance(result, EngineError) else client.send(result)
        except StopIteration:
            return
        if isinstance(step, Run):
            self.ready.append((client, self.run(step.request)))
        elif self.store.machine.key_table.mod(step.key):
            self.work["watches"] += 1
            self.watching[step.key].append(client)
        else:
            self.ready.append((client, None))

    def run(self, request):
        def decode(answer, attempts):
            self.work.update(requests=1, bytes=len(msgpack.packb(answer)))
            return request.decode(answer, attempts)

        self.work["lists of leases"] += request.command[0] == commands.LEASES
        try:
            return self.store.run(request._replace(decode=decode))
        except EngineError as error:
            return error
        finally:
            if request.command[0] == commands.LEASE_REVOKE:
                woken = self.watching.pop(lock_key(b"a/", request.command[1]), ())
                self.ready += [(client, None) for client in woken]

    def finish(self):
        while self.ready:
            self.step()


@pytest.mark.parametrize("seed", range(30))
def test_only_the_oldest_key_holds_the_lock(seed, monkeypatch):
    """Clients overtake each other, give up and die, among other keys and with tiny pages."""
    rng, crowd = Random(seed), Crowd()
    for name in ("NEIGHBOUR_KEYS", "FIRST_PAGE_KEYS", "PAGE_KEYS"):
        monkeypatch.setattr(lock_queue, name, rng.choice([1, 2, 5]))
    for _ in range(rng.choice([0, 5, 60])):
        suffix = f"{rng.randrange(40):016x}"[rng.choice([0, 0, 15]) :] + rng.choice("x/")
        crowd.store.run(operations.put(f"a/{suffix}{rng.randrange(9)}", "data"))
    for _ in range(25):
        rng.choice([crowd.add, crowd.add, crowd.add, crowd.add_plain, lambda: crowd.add(0)])()
    while crowd.ready:
        crowd.step(rng.randrange(len(crowd.ready)))
        if rng.random() < 0.02 and (queue := crowd.queue()):
            crowd.run(operations.lease_revoke(rng.choice(queue).lease))
    assert crowd.tokens
    assert (crowd.watching, crowd.queue()) == ({}, [])


def test_join_is_safe_if_its_response_has_no_room_for_rows(monkeypatch):
    monkeypatch.setattr(commands, "ROWS_MAX", 1)
    crowd = Crowd()
    holder = FencedLock(crowd.store, "a", ttl=LONG)
    holder.acquire()
    crowd.add()
    crowd.step()  # it has its lease, and is overtaken before it creates its key
    lease, _ = crowd.run(operations.lease_grant(LONG))
    crowd.run(operations.put(lock_key(b"a/", lease), "", lease))
    crowd.finish()
    crowd.run(operations.lease_revoke(holder._held_claim().lease))
    crowd.finish()
    assert not crowd.tokens
    crowd.run(operations.lease_revoke(lease))
    crowd.finish()
    assert crowd.tokens


def arrive_together(crowd, count):
    for _ in range(count):
        crowd.add()
    crowd.finish()
    assert len(crowd.tokens) == count


def overtake_in_tens(crowd, count):
    """Each ten clients get their leases together, and create their keys in the reverse order."""
    holder = FencedLock(crowd.store, "a", ttl=LONG)
    holder.acquire()
    for _ in range(count // 10):
        for _ in range(10):
            crowd.add()
        for _ in range(10):
            crowd.step()
        crowd.ready.reverse()
        crowd.finish()
    crowd.run(operations.lease_revoke(holder.holder().lease))
    crowd.finish()
    assert len(crowd.tokens) == count


def give_up(crowd, count):
    FencedLock(crowd.store, "a", ttl=LONG).acquire()
    for _ in range(count):
        crowd.add(0)
    crowd.finish()
    assert crowd.errors == {NotAcquired: count}


def every_second_dies(crowd, count):
    FencedLock(crowd.store, "a", ttl=LONG).acquire()
    for _ in range(count):
        crowd.add()
    crowd.finish()
    for row in crowd.queue()[::-2]:
        crowd.run(operations.lease_revoke(row.lease))
    crowd.finish()
    assert len(crowd.tokens) == crowd.errors[LockLost] == count // 2


def beside_data(crowd, count):
    for number in range(100):
        crowd.store.run(operations.put(f"a/{number}", "data"))
    arrive_together(crowd, count)


@pytest.mark.parametrize(
    "scenario", [arrive_together, overtake_in_tens, give_up, every_second_dies, beside_data]
)
def test_work_for_each_waiter_does_not_grow_with_the_queue(scenario):
    few, many = Crowd(), Crowd()
    few.on_acquired = many.on_acquired = id  # the check reads the whole queue
    scenario(few, 100)
    scenario(many, 1000)
    for name, count in many.work.items():
        assert count <= 13 * few.work[name], name  # numbers above 127 take more bytes
    assert many.work["watches"] <= 2000


def test_free_lock_costs_two_requests():
    crowd = Crowd()
    crowd.add()
    crowd.finish()
    assert crowd.work["requests"] == 2 + 2  # and one in the block, and the release


def test_lock_overwrites_no_key_of_the_program():
    store = VirtualStore()
    taken = [lock_key(b"a/", n) for n in range(1, fenced_protocol.LEASES_MAX + 3)]
    for key in taken:
        store.run(operations.put(key, "data"))
    with pytest.raises(RefusedError, match="would overwrite the key a/0000"):
        FencedLock(store, "a").acquire()
    with FencedLock(store, "a", auto_renew=False) as token:
        assert token > len(taken)
    assert [store.run(operations.get(key)).value for key in taken] == [b"data"] * len(taken)
    assert store.run(operations.info()).leases == 0


def test_value_may_be_as_large_as_any_other():
    lock = FencedLock(VirtualStore(), "a", value=bytes(1 << 20))
    lock.acquire()
    assert len(lock.holder().value) == 1 << 20
