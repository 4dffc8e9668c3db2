"""Client core, driven by hand: what it sends, where, how often, and how each request ends."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgpack
import pytest

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.kv import commands as c
from engine.kv.client import core as core_module
from engine.kv.client.core import (
    AVOID_SERVER_FOR,
    DOUBLINGS_MAX,
    FORGET_RESPONSE_AFTER,
    FORWARD_FOR,
    NO_LEADER_BACKOFF,
    PROBE_AFTER,
    ClientCore,
)
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.probes import PENDING_MAX, Probe
from engine.kv.client.watches.watch_registry import CHECK_INTERVAL
from engine.kv.messages import (
    LOCAL,
    READ,
    WRITE,
    ClientRequest,
    ClientResponse,
    GetTime,
    Time,
    Watch,
)
from engine.replica.client_messages import Forward, Rejected
from engine.sansio import SECOND, Event, LinkChanged, Nanos, Received, peer

SERVERS = ("ipc:///a", "ipc:///b", "ipc:///c")
MEMBERS = {address: 11 + at for at, address in enumerate(SERVERS)}
MS = SECOND // 1000
TIME = 7_000
OK = (c.OK, 1, 1)


class ClientHarness:
    """Client core with simulated replicas, whose responses the test provides."""

    def __init__(
        self, servers: Sequence[str] = SERVERS, *, linked: bool = True, time: bool = True
    ) -> None:
        self.core = ClientCore(servers, random.Random(1))
        self.now: Nanos = SECOND
        self.sent: list[tuple[str, Any]] = []
        """Messages of the last step: (address, message)."""
        if linked:
            self.step(*[LinkChanged(peer(address), True) for address in servers])
        if time:
            self.receive("ipc:///a", Time(11, 0, TIME))

    def step(self, *events: Event, later: Nanos = 0) -> list[tuple[str, Any]]:
        self.now += later
        self.core.step(self.now, events)
        self.core.check()
        self.sent = [(send.link.principal, send.message) for send in self.core.ready().sends]
        return self.sent

    def receive(self, address: str, message: Any) -> list[tuple[str, Any]]:
        return self.step(Received(peer(address), message))

    def submit(
        self, *commands: c.Command, mode: int = WRITE, timeout: Nanos = SECOND
    ) -> list[PendingRequest]:
        return [
            self.core.submit(mode, command, timeout, self.now, deduplicate=mode == WRITE)
            for command in commands
        ]

    def frames(self) -> list[tuple[str, int, tuple[Any, ...]]]:
        """Return the request frames of the last step: (address, mode, decoded frame)."""
        return [
            (address, message.mode, msgpack.unpackb(message.frame, use_list=False))
            for address, message in self.sent
            if type(message) is ClientRequest
        ]

    def frame(self) -> tuple[str, int, tuple[Any, ...]]:
        (request_frame,) = self.frames()
        return request_frame

    def answer(self, address: str, number: int, *answers: Any) -> None:
        body = msgpack.packb((number, *answers))
        self.receive(address, ClientResponse(MEMBERS[address], (body,)))

    def reject(self, address: str, number: int, leader: int = 0, *, unknown: bool = False) -> None:
        self.receive(
            address, Rejected(MEMBERS[address], (number,), "not the leader", leader, unknown)
        )

    def depose(self, successor: str = SERVERS[1]) -> None:
        """Let the requests become overdue, and answer the probe at `successor` as a leader."""
        self.step(later=PROBE_AFTER)
        (number,) = [frame[0] for address, _, frame in self.frames() if address == successor]
        self.answer(successor, number, OK)

    def learn_members(self) -> None:
        """Tell the client the member id of each address; it learns them from any response."""
        for address, member in MEMBERS.items():
            self.receive(address, ClientResponse(member, ()))


@pytest.fixture
def client() -> ClientHarness:
    return ClientHarness()


def put(key: bytes = b"k") -> c.Command:
    return c.put(key, b"v")


def failure(request: PendingRequest, error: type[EngineError]) -> str:
    assert request.done
    assert type(request.error) is error, request.error
    return str(request.error)


# --- frames ---------------------------------------------------------------------------------------


def test_requests_of_one_iteration_share_a_frame(client: ClientHarness) -> None:
    pending = client.submit(put(b"a"), put(b"b"))
    reads = client.submit(c.get(b"a"), c.get(b"b"), mode=READ)
    local = client.submit(c.get(b"c"), mode=LOCAL)
    client.step()
    writes, reads_frame, local_frame = client.frames()
    assert [request_frame[1] for request_frame in (writes, reads_frame, local_frame)] == [
        WRITE,
        READ,
        LOCAL,
    ]
    assert {request_frame[0] for request_frame in client.frames()} == {SERVERS[0]}
    assert [request[2:] for request in writes[2][1:]] == [put(b"a"), put(b"b")]
    assert reads_frame[2][1:] == (c.get(b"a"), c.get(b"b"))
    client.answer(SERVERS[0], writes[2][0], (c.OK, 1, 1), (c.OK, 2, 1))
    client.answer(SERVERS[0], local_frame[2][0], (c.NOT_FOUND, 2))
    assert [write.answer for write in pending] == [(c.OK, 1, 1), (c.OK, 2, 1)]
    assert local[0].answer == (c.NOT_FOUND, 2)
    assert not any(write.done for write in reads)


def test_puts_with_a_ttl_share_a_frame_with_other_writes(client: ClientHarness) -> None:
    client.submit(put(b"a"), (c.PUT_TTL, b"b", b"v", 1), (c.PUT_TTL, b"c", b"v", 1))
    client.step()
    assert len(client.frames()) == 1


def test_frame_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both the number of requests and their size are limited; a longer request has its own
    frame."""
    monkeypatch.setattr(core_module, "FRAME_REQUESTS", 3)
    monkeypatch.setattr(core_module, "FRAME_BYTES", 1000)
    client = ClientHarness()
    client.submit(*[put(b"%d" % number) for number in range(7)])
    client.step()
    assert [len(frame) - 1 for _, _, frame in client.frames()] == [3, 3, 1]
    numbers = [frame[0] for _, _, frame in client.frames()]
    assert len(set(numbers)) == 3
    client.submit(put(b"a"), c.put(b"b", bytes(2000)), put(b"c"))
    client.step()
    assert [len(frame) - 1 for _, _, frame in client.frames()] == [1, 1, 1]


def test_range_reads_get_their_own_frame(client: ClientHarness) -> None:
    """Their large responses would use up the space of other reads."""
    client.submit(
        c.get(b"a"), c.key_range(b"a", b""), c.key_range(b"b", b""), c.get(b"b"), mode=READ
    )
    client.step()
    assert [len(frame) - 1 for _, _, frame in client.frames()] == [1, 1, 1, 1]


def test_late_lack_of_response_space_does_not_fail_a_read_that_is_retried_alone(
    client: ClientHarness,
) -> None:
    """A shared frame that timed out is answered twice."""
    _, second = client.submit(c.get(b"a"), c.get(b"b"), mode=READ)
    found, response_full = (c.OK, 1, b"v", 1, 1, 1, 0), (c.TOO_LARGE, "answer")
    client.step()
    (original,) = client.frames()
    client.depose()
    (repeated,) = client.frames()
    client.answer(original[0], original[2][0], found, response_full)
    (alone,) = client.frames()
    client.answer(repeated[0], repeated[2][0], found, response_full)
    assert (second.done, client.frames()) == (False, [])
    client.answer(alone[0], alone[2][0], found)
    assert second.answer == found


def test_read_without_response_space_is_retried_alone(client: ClientHarness) -> None:
    first, second, third = client.submit(c.get(b"a"), c.get(b"b"), c.get(b"c"), mode=READ)
    client.step()
    (frame,) = client.frames()
    found, response_full = (c.OK, 1, b"v", 1, 1, 1, 0), (c.TOO_LARGE, "answer")
    client.answer(SERVERS[0], frame[2][0], found, response_full, response_full)
    assert first.answer == found
    request_frame, other = client.frames()
    assert [request_frame[2][1:], other[2][1:]] == [(c.get(b"b"),), (c.get(b"c"),)]
    client.answer(SERVERS[0], request_frame[2][0], found)
    client.answer(SERVERS[0], other[2][0], response_full)
    assert second.answer == found
    assert third.answer == response_full


def test_oversized_request_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core_module, "REQUEST_BYTES_MAX", 1000)
    client = ClientHarness()
    long, other = client.submit(c.put(b"k", bytes(1000)), put())
    client.step()
    assert "request is too large" in failure(long, RefusedError)
    assert len(client.frame()[2]) == 2
    assert not other.done
    (own,) = client.submit(c.put(b"k", bytes(1000)))
    assert not client.step()
    assert own.done


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x01", b"\x90", msgpack.packb((None, OK))])
def test_malformed_response_is_ignored(client: ClientHarness, body: bytes) -> None:
    (request,) = client.submit(put())
    client.step()
    client.receive(SERVERS[0], ClientResponse(11, (body,)))
    assert not request.done


def test_response_with_missing_answers_is_ignored(client: ClientHarness) -> None:
    pending = client.submit(put(b"a"), put(b"b"))
    client.step()
    client.answer(SERVERS[0], client.frame()[2][0], OK)
    assert not any(request.done for request in pending)


# --- sessions -------------------------------------------------------------------------------------


def test_a_session_begins_with_replicated_time() -> None:
    client = ClientHarness(time=False)
    client.submit(put())
    assert client.step() == [(SERVERS[0], GetTime(0))]
    assert client.step(later=MS) == []
    client.receive(SERVERS[0], Time(11, 0, TIME))
    session = client.frame()[2][1][0]
    assert (session[:8], len(session)) == (TIME.to_bytes(8, "big"), 16)


def test_first_write_does_not_wait_for_a_silent_server() -> None:
    client = ClientHarness(time=False)
    (request,) = client.submit(put())
    client.step()
    assert client.step(later=PROBE_AFTER) == [(address, GetTime(0)) for address in SERVERS]
    client.receive(SERVERS[1], Time(12, 0, TIME))
    client.depose()
    client.answer(SERVERS[1], client.frame()[2][0], OK)
    assert request.answer == OK


def test_reads_need_no_session() -> None:
    client = ClientHarness(time=False)
    client.submit(c.get(b"k"), mode=READ)
    client.step()
    assert client.frame()[2][1:] == (c.get(b"k"),)


def test_sessions_are_reused_with_increasing_sequence(client: ClientHarness) -> None:
    sequences: dict[bytes, list[int]] = {}
    for count in (3, 1, 2, 3):
        pending = client.submit(*[put()] * count)
        client.step()
        number, *requests = client.frame()[2]
        assert len({request[0] for request in requests}) == count, (
            "one session for each pending write"
        )
        for session, sequence, *_ in requests:
            sequences.setdefault(session, []).append(sequence)
        client.answer(SERVERS[0], number, *[OK] * count)
        assert all(write.done for write in pending)
    assert len(sequences) == 3, "no more sessions than concurrent writes"
    assert all(used == list(range(1, len(used) + 1)) for used in sequences.values())


def test_write_without_deduplication_has_no_session() -> None:
    client = ClientHarness(time=False)
    client.core.submit(WRITE, c.put_version(b"k", b"v", 0), SECOND, client.now, deduplicate=False)
    client.step()
    assert client.frame()[2][1] == (b"", 1, *c.put_version(b"k", b"v", 0))


# --- retries --------------------------------------------------------------------------------------


def test_request_is_repeated_with_the_same_sequence_at_a_new_leader(client: ClientHarness) -> None:
    (write,) = client.submit(put())
    client.step()
    address, _, (number, request) = client.frame()
    assert client.step(later=PROBE_AFTER - 1) == []
    client.depose()
    other, _, (again, repeated) = client.frame()
    assert address != other
    assert number != again
    assert request == repeated
    client.answer(other, again, OK)
    assert (write.answer, write.send_count) == (OK, 2)


def test_slow_request_is_not_repeated_while_its_leader_is_alive(client: ClientHarness) -> None:
    client.learn_members()
    (write,) = client.submit(put(), timeout=100 * SECOND)
    client.step()
    for _ in range(3000):
        for address, message in client.step(later=10 * MS):
            if type(message) is GetTime:
                client.receive(address, Time(MEMBERS[address], 0, TIME))
            elif address != SERVERS[0]:
                client.reject(address, msgpack.unpackb(message.frame)[0], MEMBERS[SERVERS[0]])
    assert write.send_count == 1


def test_only_a_probe_of_the_same_mode_proves_that_a_write_is_lost() -> None:
    client = ClientHarness(SERVERS[:1])
    (write,) = client.submit(put())
    (read,) = client.submit(c.get(b"k"), mode=READ)
    client.step()
    client.step(later=2 * PROBE_AFTER)
    probes = {mode: frame[0] for _, mode, frame in client.frames()}
    client.answer(SERVERS[0], probes[READ], OK)
    assert (write.send_count, read.send_count) == (1, 2)
    client.answer(SERVERS[0], probes[WRITE], OK)
    assert (write.send_count, read.send_count) == (2, 2)


def test_probe_says_nothing_about_later_requests(client: ClientHarness) -> None:
    client.submit(put())
    client.step()
    client.step(later=2 * PROBE_AFTER)
    (probe,) = [frame[0] for address, _, frame in client.frames() if address == SERVERS[0]]
    (later,) = client.submit(put())
    client.step()
    client.answer(SERVERS[0], probe, OK)
    assert later.send_count == 1


def test_local_read_leaves_a_silent_follower_without_a_leader(client: ClientHarness) -> None:
    client.submit(c.get(b"k"), mode=LOCAL)
    client.step()
    client.step(later=PROBE_AFTER)
    client.reject(SERVERS[1], client.frames()[0][2][0])
    assert client.frame()[:2] == (SERVERS[1], LOCAL)


def test_forwarding_ends_when_the_leader_connects(client: ClientHarness) -> None:
    client.learn_members()
    client.step(LinkChanged(peer(SERVERS[2]), False))
    client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], MEMBERS[SERVERS[2]])
    ((_, probe),) = client.sent
    client.answer(SERVERS[0], msgpack.unpackb(probe.request.frame)[0], OK)
    ((address, forwarded),) = client.sent
    assert (address, type(forwarded)) == (SERVERS[0], Forward)
    client.step(LinkChanged(peer(SERVERS[2]), True))
    client.answer(SERVERS[0], msgpack.unpackb(forwarded.request.frame)[0], OK)
    client.submit(put())
    assert [type(message) for _, message in client.step()] == [ClientRequest]


@pytest.mark.parametrize("leader", [1, 2])
def test_forwarding_goes_on_until_another_leader_is_named(
    client: ClientHarness, leader: int
) -> None:
    client.learn_members()
    client.step(LinkChanged(peer(SERVERS[2]), False))
    client.submit(put(), timeout=10 * SECOND)
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], MEMBERS[SERVERS[2]])
    for _ in ("the probe", "the write"):
        client.answer(SERVERS[0], msgpack.unpackb(client.sent[0][1].request.frame)[0], OK)
    client.submit(put(), timeout=10 * SECOND)
    sent = client.step(later=FORWARD_FOR)
    assert [type(message) for _, message in sent] == [ClientRequest, Forward]
    client.reject(SERVERS[0], client.frame()[2][0], MEMBERS[SERVERS[leader]])
    client.submit(put())
    assert [type(one) for _, one in client.step()] == [Forward if leader == 2 else ClientRequest]


def test_rejection_of_an_earlier_attempt_does_not_end_the_forwarding(client: ClientHarness) -> None:
    """On a long link, the next attempt is under way before the probe is answered."""
    client.learn_members()
    client.step(LinkChanged(peer(SERVERS[2]), False))
    client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], MEMBERS[SERVERS[2]])
    probe = msgpack.unpackb(client.sent[0][1].request.frame)[0]
    client.step(later=NO_LEADER_BACKOFF)
    address, _, (attempt, _) = client.frame()
    client.answer(SERVERS[0], probe, OK)
    client.reject(address, attempt, MEMBERS[SERVERS[2]])
    assert [msgpack.unpackb(one.request.frame)[1][2:] for _, one in client.sent] == [list(put())]


def test_second_follower_that_could_forward_changes_nothing(client: ClientHarness) -> None:
    client.learn_members()
    client.step(LinkChanged(peer(SERVERS[2]), False))
    (write,) = client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], MEMBERS[SERVERS[2]])
    client.answer(SERVERS[0], msgpack.unpackb(client.sent[0][1].request.frame)[0], OK)
    later = client.core._probes.send(Probe(SERVERS[1], READ, True)).message.request
    client.answer(SERVERS[1], msgpack.unpackb(later.frame)[0], OK)
    assert (write.send_count, client.core.leader_cache.server) == (1, SERVERS[0])


def prove_loss(client: ClientHarness) -> Nanos:
    """Answer the next probe of a client with one server. Return how long it took to be sent."""
    started = client.now
    while not client.frames() or client.frame()[2][1:] != (c.READ_PROBE,):
        client.step(later=MS)
    client.answer(SERVERS[0], client.frame()[2][0], OK)
    return client.now - started


def test_request_that_probes_overtake_is_repeated_less_and_less_often() -> None:
    """A slow query of a replicated class is one, and its replica needs a repeat every 8 s."""
    client = ClientHarness(SERVERS[:1])
    client.submit(c.get(b"k"), mode=READ, timeout=60 * SECOND)
    client.step()
    for doublings in [*range(DOUBLINGS_MAX + 1), DOUBLINGS_MAX]:
        assert 1 <= prove_loss(client) / (PROBE_AFTER << doublings) < 2.3
        assert client.frame()[2][1:] == (c.get(b"k"),)


def test_late_response_to_timed_out_frame_is_accepted(client: ClientHarness) -> None:
    """Otherwise a server that always needs longer than the timeout could never answer."""
    (request,) = client.submit(put())
    client.step()
    first = client.frame()[2][0]
    client.depose()
    second = client.frame()[2]
    client.answer(SERVERS[0], first, OK)
    assert request.answer == OK
    (after,) = client.submit(put())
    client.step()
    third = client.frame()[2]
    assert third[1][:2] == (second[1][0], second[1][1] + 1)
    client.answer(SERVERS[1], second[0], (c.STALE,))
    assert (request.answer, after.done) == (OK, False)


def test_late_rejection_of_timed_out_frame_keeps_server(client: ClientHarness) -> None:
    """The rejection only means that this attempt was not carried out."""
    (request,) = client.submit(put())
    client.step()
    first = client.frame()[2][0]
    client.depose()
    asked_server = client.frame()[0]
    client.reject(SERVERS[0], first)
    assert (client.sent, request.send_count) == ([], 1)
    client.submit(put())
    client.step()
    assert client.frame()[0] == asked_server


def test_old_frames_and_probes_are_forgotten(client: ClientHarness) -> None:
    client.submit(put(), timeout=4 * FORGET_RESPONSE_AFTER)
    client.step()
    client.depose()
    for _ in range(2000):
        client.step(later=PROBE_AFTER)
    assert len(client.core._in_flight) == 1
    assert len(client.core._probes.pending) == PENDING_MAX


def test_a_redirect_is_followed_at_once(client: ClientHarness) -> None:
    client.learn_members()
    (write,) = client.submit(put())
    client.step()
    number, request = client.frame()[2]
    client.reject(SERVERS[0], number, MEMBERS[SERVERS[2]])
    address, _, (again, repeated) = client.frame()
    assert (address, repeated) == (SERVERS[2], request)
    assert write.send_count == 1, "the rejected attempt does not count"
    client.answer(SERVERS[2], again, OK)
    assert write.answer == OK
    client.submit(put())
    client.step()
    assert client.frame()[0] == SERVERS[2], "the leader is used first from now on"


@pytest.mark.parametrize("leader", [0, 99])
def test_unknown_leader_tries_next_server_after_backoff(client: ClientHarness, leader: int) -> None:
    client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], leader)
    assert client.sent == []
    assert client.step(later=NO_LEADER_BACKOFF - 1) == []
    client.step(later=1)
    assert client.frame()[0] == SERVERS[1]


def test_two_rejections_advance_one_server(client: ClientHarness) -> None:
    """Writes and reads are two frames; advancing twice would skip every other server."""
    client.submit(put())
    client.submit(c.get(b"a"), mode=READ)
    client.step()
    for _, _, (number, _) in client.frames():
        client.reject(SERVERS[0], number)
    client.step(later=NO_LEADER_BACKOFF)
    assert [address for address, _, _ in client.frames()] == [SERVERS[1]] * 2


def test_timed_out_server_is_avoided_for_a_while(client: ClientHarness) -> None:
    """Other replicas may still name it as leader."""
    client.learn_members()
    client.submit(put(), timeout=10 * SECOND)
    client.step()
    client.depose()
    address, _, (number, _) = client.frame()
    client.reject(address, number, MEMBERS[SERVERS[0]])
    client.step(later=NO_LEADER_BACKOFF)
    address, _, (number, _) = client.frame()
    assert address == SERVERS[2]
    client.now += AVOID_SERVER_FOR
    client.reject(address, number, MEMBERS[SERVERS[0]])
    assert client.frame()[0] == SERVERS[0]


def test_lost_connection_retries_on_another_server(client: ClientHarness) -> None:
    client.submit(put())
    client.step()
    request = client.frame()[2][1]
    client.step(LinkChanged(peer(SERVERS[0]), False))
    address, _, (_, repeated) = client.frame()
    assert address in SERVERS[1:]
    assert repeated == request


def test_a_new_link_is_used() -> None:
    client = ClientHarness(linked=False)
    (request,) = client.submit(put())
    dialed = client.step()
    assert dialed == [(address, GetTime(0)) for address in SERVERS]
    assert request.send_count == 0
    client.step(LinkChanged(peer(SERVERS[1]), True))
    assert client.frame()[0] == SERVERS[1]


# --- outcomes -------------------------------------------------------------------------------------


def test_unsent_write_fails_as_not_done() -> None:
    client = ClientHarness(linked=False)
    (request,) = client.submit(put())
    client.step(later=SECOND)
    error_text = failure(request, ConnectionFailed)
    assert error_text == "0 of 3 replicas reachable: nothing was done."


def test_sent_write_without_response_has_unknown_outcome(client: ClientHarness) -> None:
    (request,) = client.submit(put())
    client.step()
    client.step(
        LinkChanged(peer(SERVERS[0]), False), LinkChanged(peer(SERVERS[2]), False), later=SECOND
    )
    error_text = failure(request, OutcomeUnknown)
    assert error_text == (
        "The write was not answered within 1 s: 1 of 3 replicas reachable. "
        "It may have been carried out, or may still be."
    )


def test_write_rejected_by_all_servers_fails_as_not_done(client: ClientHarness) -> None:
    (request,) = client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0])
    client.step(later=NO_LEADER_BACKOFF)
    client.reject(SERVERS[1], client.frame()[2][0])
    assert request.send_count == 0
    client.core._backoff_until = client.now + 2 * SECOND
    client.step(later=SECOND)
    assert (
        failure(request, ConnectionFailed)
        == "3 of 3 replicas reachable; not the leader: nothing was done."
    )


def test_rejection_with_unknown_outcome_stays_unknown(client: ClientHarness) -> None:
    (request,) = client.submit(put())
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0], unknown=True)
    client.step(later=NO_LEADER_BACKOFF)
    client.reject(SERVERS[1], client.frame()[2][0])
    client.step(later=SECOND)
    failure(request, OutcomeUnknown)


def test_unanswered_read_fails_with_its_waiting_time(client: ClientHarness) -> None:
    (request,) = client.submit(c.get(b"k"), mode=READ)
    client.step()
    client.step(later=SECOND)
    error_text = failure(request, ConnectionFailed)
    assert error_text == "The read was not answered within 1 s: 3 of 3 replicas reachable."


def test_error_gives_the_rejection_of_this_request_only(client: ClientHarness) -> None:
    (rejected,) = client.submit(c.get(b"a"), mode=READ)
    client.step()
    client.reject(SERVERS[0], client.frame()[2][0])
    client.step(later=SECOND)
    assert failure(rejected, ConnectionFailed).endswith(
        ": 3 of 3 replicas reachable; not the leader."
    )
    (silent,) = client.submit(c.get(b"b"), mode=READ)
    client.step()
    client.step(later=SECOND)
    assert failure(silent, ConnectionFailed).endswith(": 3 of 3 replicas reachable.")


def test_session_continues_after_unknown_outcome(client: ClientHarness) -> None:
    """The next sequence number makes a delayed retry of the old request stale."""
    (request,) = client.submit(put(), timeout=PROBE_AFTER)
    client.step()
    session, sequence, *_ = client.frame()[2][1]
    client.step(later=PROBE_AFTER)
    failure(request, OutcomeUnknown)
    client.submit(put())
    client.step()
    assert client.frame()[2][1][:2] == (session, sequence + 1)


def test_finished_requests_are_forgotten() -> None:
    client = ClientHarness(linked=False)
    client.submit(*[put()] * 100)
    client.step(later=SECOND)
    assert not client.core._unsent


# --- watches --------------------------------------------------------------------------------------


def test_watch_without_connection_does_not_busy_loop() -> None:
    """The core retries after a delay, and schedules a wakeup for that."""
    client = ClientHarness(linked=False)
    client.core.watch_registry.start(b"k", None, 0)
    assert client.core.pending
    assert len(client.step()) == len(SERVERS)
    assert not client.core.pending
    assert client.core.ready().wake_at == client.now + NO_LEADER_BACKOFF
    assert len(client.step(later=NO_LEADER_BACKOFF)) == len(SERVERS)
    sent = client.step(LinkChanged(peer(SERVERS[2]), True))
    assert sent[0] == (SERVERS[2], Watch(1, b"k", None, 0, 16))
    assert client.core.ready().wake_at == client.now - NO_LEADER_BACKOFF + CHECK_INTERVAL, (
        "wake up for the status check"
    )


# --- expired sessions -----------------------------------------------------------------------------


def test_an_expired_session_is_replaced_by_a_new_one(client: ClientHarness) -> None:
    """Sessions expire after an hour of silence, or when a backup is restored at the same
    addresses."""
    first, second = client.submit(put(b"a"), put(b"b"))
    client.step()
    _, _, (number, old, other) = client.frame()
    client.answer(SERVERS[0], number, (c.SESSION_EXPIRED,), (c.SESSION_EXPIRED,))
    assert not first.done
    assert not second.done
    assert [type(message) for _, message in client.sent] == [GetTime]
    client.receive(SERVERS[0], Time(11, 0, 10 * TIME))
    _, _, (number, *again) = client.frame()
    births = [int.from_bytes(request[0][:8], "big") for request in (old, other, *again)]
    assert births == [TIME, TIME, 10 * TIME, 10 * TIME]
    client.answer(SERVERS[0], number, OK, OK)
    assert (first.answer, second.answer) == (OK, OK)


def test_a_request_that_was_sent_twice_in_an_expired_session_is_not_sent_again(
    client: ClientHarness,
) -> None:
    """The write may have been carried out before the session expired."""
    (request,) = client.submit(put(), timeout=10 * SECOND)
    client.step()
    client.depose()
    _, _, (number, _) = client.frame()
    client.answer(SERVERS[1], number, (c.SESSION_EXPIRED,))
    assert request.done
    assert request.answer == (c.SESSION_EXPIRED,)
    assert request.send_count == 2
    client.submit(put())
    client.step()
    assert [type(message) for _, message in client.sent] == [GetTime]


def test_large_requests_wait_for_the_window() -> None:
    """Until the server is known to lead, they all wait."""
    client = ClientHarness(SERVERS[:1])
    client.submit(*[c.put(b"k", bytes(core_module.WINDOW_BYTES // 5))] * 6, timeout=60 * SECOND)
    client.step()
    _, _, (number, search) = client.frame()
    assert search == c.READ_PROBE
    client.answer(SERVERS[0], number, OK)
    sent = client.sent
    assert len(sent) == 4
    client.step(later=10 * SECOND)
    assert sum(len(frame[1]) for _, _, frame in client.frames()) < 10, "only probes"
    number = msgpack.unpackb(sent[0][1].frame)[0]
    assert len(client.receive(SERVERS[0], ClientResponse(11, (c.pack_frame(number, OK),)))) == 1


@pytest.mark.parametrize("command", [(99, b"k"), c.get(b"k")], ids=["unknown", "read"])
def test_write_that_a_replica_may_drop_has_its_own_frame(
    client: ClientHarness, command: c.Command
) -> None:
    client.submit(put(), command, put())
    client.step()
    assert [len(frame) - 1 for _, _, frame in client.frames()] == [1, 1, 1]
