"""Members that a client follows: which addresses it uses, and which lists it believes."""

from __future__ import annotations

from random import Random

import pytest

from engine.kv.client.group_directory import KnownStore
from engine.kv.client.member_follower import GRACE, PROBE, RENEW_INTERVAL, MemberFollower
from engine.kv.client.routing_core import RoutingCore
from engine.kv.messages import Time
from engine.kv.sharding import StoreEndpoints
from engine.kv.upgrade_rule import UNANSWERED_PROBES
from engine.replica.address_messages import GetMembers, Members
from engine.sansio import LinkChanged, Received, peer

A, B, C, D, E = ENDPOINTS = [f"tcp://{host}:1" for host in "abcde"]
ENDPOINT_OF = dict(enumerate(ENDPOINTS, 1))


def report(sender, *members, commit=10, keys="", **endpoints):
    """Return a list in which members 1 to 5 have their usual endpoints, unless `m1=…` names one."""
    listed = [(one, endpoints.get(f"m{one}", ENDPOINT_OF.get(one, ""))) for one in members]
    return Members(sender, commit, tuple(listed), keys, -1)


class Client:
    def __init__(self, given, store=None):
        self.store = store or KnownStore()
        self.core = RoutingCore(given, Random(1), self.store)
        self.follower = MemberFollower(self.core, given, self.store)
        self.now = 1
        self.step()

    def step(self, *events, after=0):
        self.now += after
        passed = self.follower.step(self.now, list(events))
        self.core.step(self.now, passed)
        return passed

    def connect(self, server, *messages):
        self.step(LinkChanged(peer(server), True))
        self.receive(server, *messages)

    def receive(self, server, *messages):
        return self.step(*[Received(peer(server), message) for message in messages])

    def disconnect(self, *servers):
        self.step(*[LinkChanged(peer(server), False) for server in servers])

    def asked(self):
        sends, self.follower.sends = self.follower.sends, []
        return {send.link.principal for send in sends if send.message == GetMembers()}

    @property
    def servers(self):
        return list(self.core.plain.leader_cache.servers)

    @property
    def usable(self):
        return self.core.plain.leader_cache.connected


@pytest.fixture
def client():
    client = Client([A, B, C])
    for member, server in enumerate((A, B, C), 1):
        client.connect(server, report(member, 1, 2, 3))
    client.asked()
    return client


def test_new_member_is_dialed_and_removed_one_is_closed(client):
    client.receive(B, report(2, 2, 3, 4, commit=11))
    assert (client.servers, client.usable) == ([B, C, D], {B, C})
    assert (client.asked(), client.follower.unused) == ({D}, [A])
    client.connect(D)
    assert D not in client.usable
    client.receive(D, report(4, 2, 3, 4, commit=11))
    assert D in client.usable
    assert client.core.plain.leader_cache.addresses[4] == D


def test_outdated_list_brings_no_removed_member_back(client):
    client.receive(B, report(2, 2, 3, 4, commit=11, m4=""))
    client.receive(C, report(3, 1, 2, 3, 4, commit=10))
    assert client.servers == [B, C, D]


def test_replica_that_never_lists_its_members_is_refused_until_it_is_upgraded():
    client = Client([A])
    client.connect(A)
    assert client.receive(A, Time(1, 0, 5)) == []
    for _ in range(UNANSWERED_PROBES):
        assert (client.follower.refusals, client.asked()) == ({}, {A})
        assert client.receive(A, Time(1, PROBE, 5)) == []
    assert "stop all replicas" in str(client.follower.refusals[A])
    client.disconnect(A)
    client.connect(A, report(1, 1))
    assert (client.follower.refusals, len(client.receive(A, Time(1, 0, 5)))) == ({}, 1)


def test_replica_whose_member_list_was_lost_is_asked_again():
    client = Client([A])
    client.connect(A, *[Time(1, 0, 5)] * 2 * UNANSWERED_PROBES)
    assert (client.follower.refusals, client.asked()) == ({}, {A})
    assert len(client.receive(A, report(1, 1), Time(1, PROBE, 5))) == 1


def test_moved_member_is_followed(client):
    client.disconnect(A)
    client.receive(B, report(2, 1, 2, 3, m1=E))
    assert client.servers == [B, C, E]


@pytest.mark.parametrize("answer", [report(7, 7, commit=99, m7=A, keys="theirs"), Time(7, 0, 5)])
def test_other_store_at_a_reused_address_is_not_used(client, answer):
    client.disconnect(A)
    client.connect(A, answer)
    client.step(after=2 * GRACE)
    assert client.receive(A, Time(7, 0, 5)) == []
    assert (client.servers, client.usable) == ([A, B, C], {B, C})
    assert "theirs" not in client.follower.known.keys.values()


def test_other_store_is_not_used_while_all_members_are_down(client):
    client.disconnect(A, B, C)
    client.connect(A, report(7, 7, 8, commit=99, m7=A, m8=E))
    client.step(after=2 * GRACE)
    assert (client.servers, client.usable) == ([A, B, C], set())


def test_new_member_at_a_reused_address_is_used(client):
    client.disconnect(A, B, C)
    client.connect(A, report(7, 2, 3, 7, commit=11, m7=A))
    assert (client.servers, client.usable) == ([A, B, C], {A})


def test_restored_store_at_the_same_addresses_is_used_after_a_delay(client):
    client.disconnect(A, B, C)
    client.connect(A, report(7, 7, 8, commit=1, m7=A, m8=B))
    assert not client.usable
    client.step(after=GRACE)
    assert client.usable == {A}
    assert client.follower.known.endpoints == {7: A, 8: B}


def test_proxies_are_kept_and_only_new_members_are_dialed_directly():
    proxies = ["tcp://proxy:1", "tcp://proxy:2"]
    client = Client(proxies)
    for member, proxy in enumerate(proxies, 1):
        client.connect(proxy, report(member, 1, 2))
    client.step(after=GRACE)
    assert client.servers == proxies
    assert client.asked() == set(proxies)
    client.receive(proxies[1], report(2, 2, 3, commit=11))
    assert (client.servers, client.usable) == ([*proxies, C], {proxies[1]})
    client.disconnect(proxies[0])
    client.connect(proxies[0], report(3, 2, 3, commit=11))  # it forwards to the new member now
    assert (client.servers, client.usable) == (proxies, set(proxies))


def test_local_socket_is_not_learned_over_tcp(client):
    client.receive(A, report(1, 1, 2, 3, 4, m4="ipc:///tmp/socket"))
    assert client.servers == [A, B, C]


@pytest.mark.parametrize(
    ("given", "members", "expected"),
    [([A], (1, 2), [A]), (StoreEndpoints([A]), (1, 2), [A, B, C]), ([A], (1,), [A, B, C])],
)
def test_single_endpoint_of_a_larger_group_names_only_that_replica(given, members, expected):
    client = Client(given)
    client.connect(A, report(1, *members), report(1, 1, 2, 3, commit=11))
    assert client.servers == expected


def test_keys_of_a_removed_member_are_forgotten(client):
    client.receive(A, report(1, 1, 2, 3, keys="old"))
    client.receive(B, report(2, 2, 3, commit=11, keys="new"))
    assert set(client.follower.known.keys.values()) == {"", "new"}


def test_unused_connection_begins_with_the_members_of_the_others(client):
    other = Client([A, B, C], client.store)
    client.receive(B, report(2, 4, 5, 2, commit=11))
    other.connect(A)
    other.disconnect(A)
    assert set(other.servers) == {B, D, E}


def test_idle_client_renews_its_subscriptions(client):
    client.step(after=RENEW_INTERVAL - 1)
    assert not client.asked()
    client.step(after=1)
    assert client.asked() == {A, B, C}
