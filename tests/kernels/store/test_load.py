"""The kernel of the load generator, on a simulated clock, against plain Python."""

import math
import random
import socket
from collections import Counter
from functools import partial

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.bench.store_latencies import Latencies
from engine.bench.store_redis import encode_command
from engine.bench.store_workload import MIXES, zipfian_weights
from engine.kernels.load import (
    Clients,
    RedisCommands,
    ReplicaStream,
    Selector,
    StoreFrames,
    Stream,
    split_messages,
)
from engine.kv import commands
from engine.kv.messages import (
    CLIENT_REQUEST,
    READ,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
)
from engine.kv.sharding import UNSHARDED, shard_in, shard_of
from engine.sansio import NEVER, SECOND
from engine.wire import envelope
from engine.wire.frames import encode_frame

MS = SECOND // 1000


def closed_loop(count, keys=100, **options):
    clients = Clients(count, b"p/", keys, **options)
    clients.schedule(0, NEVER, 0, SECOND)
    return clients


def requests_of(clients, count):
    found = []
    for _ in range(count):
        (client,) = clients.due(0)
        found.append(clients.request(client))
        clients.finish([client], 0)
    return found


def writes_of(clients):
    return Latencies(clients.histograms()[1])


def serve(clients, answer_time):
    """Run one client against a server that answers a request of `now` at `answer_time(now)`."""
    now = 0
    while (now := clients.next_start(now) and max(now, clients.next_start(now))) is not None:
        due = clients.due(now)
        now = answer_time(now)
        clients.finish(due, now)


@pytest.mark.parametrize(("mix", "reads"), [("A", 0.5), ("B", 0.95), ("C", 1), ("W", 0)])
def test_mix_has_its_share_of_reads(mix, reads):
    found = requests_of(closed_loop(1, reads=MIXES[mix].reads), 20_000)
    assert sum(mode == READ for mode, _ in found) / len(found) == pytest.approx(reads, abs=0.01)


def test_read_modify_write_is_one_operation_on_one_key():
    clients = closed_loop(1, 10**9, reads=MIXES["F"].reads, read_first=MIXES["F"].read_first)
    found = requests_of(clients, 30_000)
    writes = [at for at, (mode, _) in enumerate(found) if mode == WRITE]
    assert all(found[at - 1] == (READ, found[at][1]) for at in writes)
    assert clients.started == len(found) - len(writes)
    assert len(writes) / clients.finished == pytest.approx(0.5, abs=0.01)


@pytest.mark.parametrize("exponent", [0, 0.99], ids=["uniform", "zipfian"])
def test_keys_follow_their_distribution(exponent):
    clients = closed_loop(1, 20, cumulative=zipfian_weights(20) if exponent else None)
    counts = Counter(key for _, key in requests_of(clients, 50_000))
    weights = {b"p/%012d" % n: (n + 1) ** -exponent for n in range(20)}
    expected = {key: 50_000 * weight / sum(weights.values()) for key, weight in weights.items()}
    assert counts == pytest.approx(expected, rel=0.12)


def test_fill_writes_each_key_once():
    clients = closed_loop(1, 50, in_order=True)
    assert requests_of(clients, 50) == [(WRITE, b"p/%012d" % n) for n in range(50)]
    assert (clients.due(0), clients.next_start(0)) == ([], None)


@given(st.lists(st.integers(0, 1 << 45), min_size=1, max_size=60), st.floats(0.001, 1))
def test_percentile_is_at_most_one_percent_above_the_exact_one(latencies, share):
    rounds = []
    for part in latencies[::2], latencies[1::2]:
        clients = Clients(len(latencies), b"", 1)
        clients.schedule(0, 1, 0, NEVER)
        for client, latency in zip(clients.due(0), part, strict=False):
            clients.finish([client], latency)
        rounds.append(writes_of(clients))
    total = Latencies.total(rounds)
    exact = sorted(latencies)[math.ceil(share * len(latencies)) - 1] / MS
    assert exact <= total.percentile_ms(share) <= exact * 1.01
    assert (total.count, total.max_ms) == (len(latencies), max(latencies) / MS)


@pytest.mark.parametrize(("rate", "p90_ms"), [(0, 0.01), (1000, 400)], ids=["closed", "open"])
def test_stall_counts_for_every_request_that_a_fixed_rate_had_planned(rate, p90_ms):
    """A server answers in 10 µs, but not from 0.2 s to 0.7 s."""
    clients = Clients(1, b"", 1)
    clients.schedule(0, SECOND, rate, 100 * MS)
    serve(clients, lambda now: 700 * MS if 200 * MS <= now < 700 * MS else now + 10_000)
    assert writes_of(clients).percentile_ms(0.9) == pytest.approx(p90_ms, rel=0.02)
    assert (writes_of(clients).max_ms, clients.lateness) == (500, 0)
    assert clients.finished == sum(count for count, _ in clients.timeline) == (rate or 50_001)
    assert clients.timeline[3:7] == [(0, 0)] * 4
    assert clients.timeline[7][1] == 500 * MS


def test_requests_that_were_never_sent_count_with_their_wait():
    clients = Clients(1, b"", 1)
    clients.schedule(0, SECOND, 100, SECOND)
    clients.finish(clients.due(0), 2 * SECOND)
    clients.stop(2 * SECOND)
    assert (clients.finished, clients.unsent, clients.due(2 * SECOND)) == (1, 99, [])
    assert writes_of(clients).percentile_ms(0.5) == pytest.approx(1500, rel=0.01)


def test_requests_that_were_never_sent_are_divided_as_the_mix_is():
    clients = Clients(1, b"", 1, reads=0.8)
    clients.schedule(0, SECOND, 10_000, SECOND)
    clients.stop(SECOND)
    counts = [sum(histogram.values()) for histogram in clients.histograms()]
    assert counts == pytest.approx([8000, 2000, 0], rel=0.05)


def test_late_start_with_an_idle_client_is_the_fault_of_the_generator():
    clients = Clients(2, b"", 1)
    clients.schedule(0, SECOND, 100, SECOND)
    assert len(clients.due(35 * MS)) == 2
    assert clients.lateness == 35 * MS + 25 * MS
    assert [*clients.histograms()[2]] == pytest.approx([25 * MS, 35 * MS], rel=0.01)


# --- the store's protocol ------------------------------------------------------------------------


def store_frames(value, connections, shards):
    idle = [[] for _ in range(shards or 1)]
    frames = StoreFrames(value, connections, shards, idle, lambda _: random.randbytes(16))
    frames.routes[:] = [range(connections)] * len(frames.routes)
    return frames, idle


@pytest.mark.parametrize(
    ("shards", "size"), [(0, 0), (0, 300), (0, 200_000), (5, 10), (5, 200_000)]
)
def test_frames_carry_each_request_once_to_its_shard(shards, size):
    clients, value = closed_loop(700 if size < 1000 else 20, reads=0.5), bytes(size)
    (frames, idle), due = store_frames(value, 3, shards), clients.due(0)
    packed, unrouted = frames.pack(clients, due, 0)
    assert all(sum(map(len, message)) <= 1 << 19 for _, _, message in packed)
    assert size > 1000 or len(packed) == 2 * 3
    sessions, answered = set(), []
    for connection, mode, frame in [(*way, one) for *way, message in packed for one in message]:
        number, *requests = msgpack.unpackb(frame, use_list=False)
        answer, done = msgpack.packb([number, *[[commands.OK, 1, b"v"]] * len(requests)]), []
        assert frames.accept([answer], done)
        assert not frames.accept([answer], done), "a frame is answered once"
        for client, request in zip(done, requests, strict=True):
            wanted, key = clients.request(client)
            assert (wanted, client % 3) == (mode, connection)
            if mode == WRITE:
                sessions.add(request[0])
            put = request[0], 1, *commands.put(key, value)
            assert request == (put if mode == WRITE else commands.get(key))
            assert shard_in(number) == (shard_of(key, shards) if shards else UNSHARDED)
        answered += done
    assert (sorted(answered), unrouted, frames.take_unanswered()) == (due, [], [])
    assert {session for pool in idle for session, _ in pool} == sessions
    assert len(sessions) == sum(clients.request(client)[0] == WRITE for client in due)


@pytest.mark.parametrize(
    "answer",
    [
        lambda number: [number, [0], [commands.NOT_FOUND, 7]],
        lambda number: [number, [0]],
        lambda number: [number, [0], []],
        lambda number: [number, [0], 0],
        lambda number: [number + 1, [0], [0]],
        lambda number: [number + 9, [0], [0]],
        lambda number: [2 * number, [0], [0]],
        lambda number: "x",
    ],
)
def test_frame_without_success_stays_in_flight(answer):
    clients, (frames, _), done = closed_loop(2), store_frames(b"", 1, 0), []
    ((_, _, (frame,)),), _ = frames.pack(clients, clients.due(0), 5)
    number, *requests = msgpack.unpackb(frame)
    assert not frames.accept([msgpack.packb(answer(number))], done)
    assert (done, frames.is_overdue(15, 10), frames.is_overdue(16, 10)) == ([], False, True)
    assert frames.take_unanswered() == [(n, WRITE, requests[n][:2]) for n in range(2)]
    assert not frames.is_overdue(17, 10)


def test_stream_sends_the_requests_of_the_library_however_full_its_socket_is():
    sizes, selector, received = [0, 255, 256, 65_535, 65_536, 3 << 20], Selector(), bytearray()
    messages = [ClientRequest(READ, bytes(size)) for size in sizes]
    messages += [ClientRequests(WRITE, (b"a", bytes(size))) for size in sizes]
    frames = [encode_frame(message, 5, 6) for message in messages]
    expected = b"".join(b"\2" + len(frame).to_bytes(8) + frame for frame in frames)

    def parse_hundreds(data):
        size = len(data) if len(received) + len(data) == len(expected) else len(data) // 100 * 100
        received.extend(data[:size])
        return size

    near, far = socket.socketpair()
    sender, receiver = ReplicaStream(near, selector, len), Stream(far, selector, parse_hundreds)
    for size in sizes:
        sender.send(READ, [bytes(size)])
    sender.open(envelope.pack_header(CLIENT_REQUEST, 5, 6, 0)[:-4])
    for size in sizes:
        selector.wait(0)
        sender.send(WRITE, [b"a", bytes(size)])
    for _ in range(10_000):
        selector.wait(0)
    assert received == expected
    sender.close()
    with pytest.raises(ConnectionError):
        selector.wait(SECOND)
    receiver.close()


RESPONSE = encode_frame(ClientResponse(3, (b"a", bytes(300))), 5, 6)
MESSAGES = b"\4\5\4PING" + b"\2" + len(RESPONSE).to_bytes(8) + RESPONSE + b"\0\1x"
REPLIES = b"$3\r\n\r\n$\r\n$0\r\n\r\n+OK\r\n:1\r\n"


def test_messages_are_split_wherever_the_input_is_cut():
    for cut in range(len(MESSAGES) + 1):
        frames, others = [], []
        split = partial(split_messages, frames, lambda *other, to=others: to.append(other))
        parsed = split(MESSAGES[:cut])
        parsed += split(bytearray(MESSAGES[parsed:]))
        assert (parsed, frames) == (len(MESSAGES), [b"a", bytes(300)])
        assert others == [(True, b"\4PING"), (False, b"x")]


# --- the Redis protocol --------------------------------------------------------------------------


def sent_commands(count, after_write=b""):
    clients, redis = closed_loop(count, reads=0.5), RedisCommands(b"v\r\n", 1, after_write)
    return clients, redis, redis.pack(clients, clients.due(0))


def test_redis_write_is_done_when_its_wait_is_answered():
    clients, redis, packed = sent_commands(20, b"WAIT\r\n")
    requests, done = [clients.request(client) for client in range(20)], []
    expected = [
        encode_command(b"GET", key) if mode else encode_command(b"SET", key, b"v\r\n") + b"WAIT\r\n"
        for mode, key in requests
    ]
    assert packed == [(0, b"".join(expected))]
    for client, (mode, _) in enumerate(requests):
        if mode == WRITE:
            redis.accept(0, done, b"+OK\r\n")
        assert client not in done
        redis.accept(0, done, b":1\r\n")
    assert done == [*range(20)]


def test_redis_replies_are_parsed_wherever_the_input_is_cut():
    for cut in range(len(REPLIES) + 1):
        (_, redis, _), done = sent_commands(4), []
        parsed = redis.accept(0, done, REPLIES[:cut])
        parsed += redis.accept(0, done, bytearray(REPLIES[parsed:]))
        assert (parsed, done, redis.refusal) == (len(REPLIES), [0, 1, 2, 3], None)


@pytest.mark.parametrize("reply", [b"-OOM full", b"$-1"])
def test_redis_error_and_nil_are_refusals(reply):
    (_, redis, _), done = sent_commands(2), []
    redis.accept(0, done, reply + b"\r\n-ERR later\r\n")
    assert (done, redis.refusal) == ([0, 1], reply)


def test_damaged_input_is_never_parsed_beyond_its_end():
    rng = random.Random(1)
    for _ in range(3000):
        messages, replies = bytearray(MESSAGES), bytearray(REPLIES)
        for data in (messages, replies):
            data[rng.randrange(min(len(data), 60))] = rng.choice(b"\0\n\xff\xdd\xc69$-")
        assert 0 <= split_messages([], lambda *_: None, messages) <= len(messages)
        try:
            assert 0 <= sent_commands(4)[1].accept(0, [], replies) <= len(replies)
        except ValueError:
            continue
