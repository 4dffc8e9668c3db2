"""Orderly stop of a gateway on a simulated clock, and its start at an inherited port."""

from __future__ import annotations

import socket
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from fake_replica import FakeReplica
from simulated_store import KEYS, TICK, SimulatedStore

from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.state_machine import KvStateMachine
from engine.redis import orderly_stop
from engine.redis.gateway import Gateway
from engine.redis.orderly_stop import NEW_POPS_TIME, STOP_TIME
from engine.sansio import SECOND

KEY = KEYS[0]


@pytest.fixture(params=["plain", "sharded"])
def store(request):
    with SimulatedStore(sharded=request.param == "sharded", gateways=2) as made:
        raft = made.replica.raft
        raft.log.last, raft.membership.is_voter = 0, True
        raft.membership.has_quorum = lambda agrees: agrees(raft.node_id)
        made.gateways[1].listener.stop_listening = lambda: None
        made.run(["rpush", KEY, *map(str, range(2000))])
        yield made


def stop(store, *, is_restart=False, each_step=lambda: None):
    """Stop the second gateway, and return the time that this takes."""
    began_at = store.now
    for _ in store.gateways[1].wind_down(is_restart=is_restart):
        each_step()
        store.serve(*store.step(TICK))
    store.gateways.pop()
    return store.now - began_at


def length_after_sweep(store):
    for _ in range(50):
        store.serve(*store.step(SECOND // 10))
    return int(store.run(f"llen {KEY}")[1:])


@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize("pop", ["lpop {}", "brpop {} 0", "multi;lpop {};exec"])
def test_stop_confirms_a_delivered_element(store, pop, is_restart):
    store.connect(1).run(*pop.format(KEY).split(";"))
    assert stop(store, is_restart=is_restart) < SECOND // 5
    assert length_after_sweep(store) == 1999


def test_stop_puts_back_an_element_that_was_not_delivered(store):
    client = store.connect(1).send(f"lpop {KEY}")
    store.run_until(lambda: client.is_done)
    client.close()
    stop(store, is_restart=True)
    assert store.run(f"llen {KEY}") == b":2000\r\n"


def test_stop_without_a_leader_ends_with_a_warning(store, monkeypatch):
    warnings = []
    monkeypatch.setattr(orderly_stop, "log_warning", warnings.append)
    store.connect(1).run(f"lpop {KEY}")
    store.gateways[1].store.connections.connected.clear()
    assert stop(store) == STOP_TIME
    assert ["may be delivered twice" in text for text in warnings] == [True]


def test_voter_does_not_wait_for_ever_new_pops_of_other_gateways(store):
    store.run(f"lpop {KEY}")
    took = stop(store, each_step=lambda: store.run(f"lpop {KEY}"))
    assert NEW_POPS_TIME <= took < NEW_POPS_TIME + SECOND // 5


def test_inherited_port_gets_connections_only_once_the_replica_votes():
    handler = KvRequestHandler(KvStateMachine(), lambda reason: None)
    with (
        closing(FakeReplica(handler, time.monotonic_ns)) as replica,
        closing(Gateway(("127.0.0.1", 0), dict, is_inherited=True)) as gateway,
    ):
        replica.raft.membership = SimpleNamespace(is_voter=False)
        gateway.attach(replica)
        gateway.poll(1, 1)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(gateway.listener.address)
        replica.raft.membership.is_voter = True
        assert gateway.needs_polling
        gateway.poll(1, 1)
        socket.create_connection(gateway.listener.address).close()
