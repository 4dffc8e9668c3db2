"""Workloads of the store's kernels and of the compiled Redis executor, in batches of 64."""

from __future__ import annotations

import os
import select
from array import array
from collections import deque
from contextlib import closing
from functools import cache, partial
from itertools import starmap
from typing import Any

import msgpack
import zmq

from engine.kernels import (
    checksum,
    flat_replies,
    kv_get,
    load,
    request_frames,
    resp,
    wal_records,
)
from engine.kernels.fsync_thread import FsyncThread
from engine.kernels.key_table import OrderedHashTable
from engine.kernels.message_pipe import MessagePipe
from engine.kernels.zmq_frames import FrameSocket, Poller
from engine.kv import commands
from engine.kv.containers import ID_MIN
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.messages import CLIENT_REQUEST, READ, WRITE
from engine.kv.state.state_machine import KvStateMachine
from engine.raft.messages import AppendEntries
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.executor.batch import Batch
from engine.redis.executor.requests import WRITES, Request
from engine.redis.executor.subscribers import Subscribers
from engine.redis.executor.tasks import TaskRunner
from engine.redis.executor.waiters import Waiters
from engine.redis.lua.process import LuaProcess
from engine.sansio import Link
from engine.storage.entries import COMMAND, Entry
from engine.wire import envelope
from engine.wire.frames import decode_plain_frame, encode_frame
from kernels.common import (
    Run,
    repeat,
    text,
    workload,
)

BATCH, LIMIT, VALUE = 64, 1 << 20, b"v" * 100
KEYS = [b"key/%012d" % (number * 7919 % 6400) for number in range(6400)]
SESSIONS = [commands.new_session(1, number.to_bytes(8)) for number in range(BATCH)]
ENTRIES = (Entry(1, COMMAND, checksum.crc32c(VALUE), VALUE),) * BATCH


@cache
def put_batches() -> list[list[bytes]]:
    puts = [commands.put(KEYS[i % 3200], VALUE) for i in range(len(KEYS))]
    frames = [
        commands.pack_frame(i, commands.request(SESSIONS[i % BATCH], i + 1, put))
        for i, put in enumerate(puts)
    ]
    return [frames[first : first + BATCH] for first in range(0, len(frames), BATCH)]


def apply(machine: KvStateMachine, batches: list[list[bytes]]) -> list[bytes]:
    answers: list[bytes] = []
    for frames in batches:
        machine.apply_frames(1, frames, answers)
    return answers


@cache
def loaded() -> KvStateMachine:
    apply(machine := KvStateMachine(), put_batches())
    return machine


@workload("kv_put.puts")
def puts() -> Run:
    apply(machine := KvStateMachine(), put_batches()[:1])  # Python creates the sessions
    return partial(apply, machine, put_batches()[1:])


@workload("kv_get.single", 1, 20_000)
@workload("kv_get.batch", BATCH, 500)
def gets(count: int, times: int) -> Run:
    frame = commands.pack_frame(1, *map(commands.get, KEYS[:count]))
    return repeat(times, kv_get.execute_gets, frame, loaded().key_table.records, 1, LIMIT, 10_000)


@workload("key_table.keys")
def table_keys() -> Run:
    def run() -> Any:
        table = OrderedHashTable()
        for key in KEYS:
            table[key] = VALUE
        found = list(map(table.get, KEYS))
        for key in KEYS:
            del table[key]
        return found

    return run


@workload("key_table.scan")
def table_scan() -> Run:
    table = loaded().key_table.records
    return lambda: sum(len(table.scan(key, BATCH, LIMIT)[0]) for key in KEYS[:600])


@workload("key_table.snapshot")
def snapshot() -> Run:
    def run(table: OrderedHashTable) -> int:
        copy = OrderedHashTable()
        copy.load_packed(table.pack_step(b"", b"", LIMIT, LIMIT, copy, {}, LIMIT)[0], 0, -1)
        return copy.total_bytes

    return repeat(4, run, loaded().key_table.records)


@workload("request_frames.batch")
def requests() -> Run:
    batch = [(i % 8, msgpack.packb((WRITE, frame))) for i, frame in enumerate(put_batches()[0])]
    answers = apply(KvStateMachine(), put_batches()[:1])

    def run() -> Any:
        request_frames.split_requests(batch, writes := [], [], LIMIT, False, 1 << commands.PUT)
        entry, _ = request_frames.encode_entry(1, 1, writes, 0, LIMIT)
        shards = request_frames.group_by_shard(request_frames.decode_entry(entry)[2])
        return shards, request_frames.pack_responses(b"\x92\x01", writes, answers, LIMIT)

    return repeat(200, run)


@workload("request_frames.slot_of")
def slots() -> Run:
    return repeat(6, lambda: sum(map(request_frames.slot_of, KEYS)))


@workload("checksum.crc32c_small", 100, 25_000)
@workload("checksum.crc32c_large", 65536, 1000)
def crc(size: int, times: int) -> Run:
    return repeat(times, checksum.crc32c, text()[:size])


@workload("checksum.digest")
def blake2b() -> Run:
    digest = checksum.new_digest()

    def run() -> bytes:
        for _ in range(3):
            digest.update(text())
        return digest.digest()

    return run


def log_records() -> tuple[bytearray, array[int]]:
    batch = wal_records.RecordBatch(wal_records.record_size(ENTRIES), 1, 0, 0, 0)
    return batch.data, batch.put_entries(1, 1, ENTRIES)[0]


@workload("wal_records.write")
def write_log() -> Run:
    return repeat(700, log_records)


@workload("wal_records.scan")
def scan_log() -> Run:
    return repeat(1000, wal_records.scan, log_records()[0], 0, 1, 0, 0)


@workload("wal_records.decode")
def decode_log() -> Run:
    data, positions = log_records()
    return repeat(200, wal_records.decode, bytes(data), 0, 1, 1, BATCH, 1, positions, Entry)


@workload("records.construct")
def construct() -> Run:
    return partial(deque, starmap(Entry, [tuple(ENTRIES[0])] * 50_000), 1)


@workload("plain_messages.append_entries")
def messages() -> Run:
    message = AppendEntries(1, 1, 2, 1000, 1, 999, 5, ENTRIES[:4])
    return repeat(2500, lambda: decode_plain_frame(encode_frame(message, 1, 1), 1))


@workload("fsync_thread.tickets")
def tickets() -> Run:
    """Time round trips to the fsync thread. No files are submitted, because real syncs would dwarf
    the time of the compiled code."""

    def run(thread: FsyncThread) -> int:
        with closing(thread):
            for ticket in range(1, 250):
                thread.submit(ticket, ())
                while thread.durable() < ticket:
                    select.select(thread.pollables(), (), ())
            return thread.durable()

    return partial(run, FsyncThread())


@workload("message_pipe.echo")
@cache
def echo() -> Run:
    pipe = MessagePipe(*os.pipe())

    def run() -> Any:
        pipe.send(VALUE)
        return pipe.wait()

    return repeat(2000, run)


@workload("zmq_frames.batch")
@cache
def exchange() -> Run:
    router, dealer = map(zmq.Context.instance().socket, (zmq.ROUTER, zmq.DEALER))
    dealer.routing_id = b"client"
    router.bind("inproc://kernels")
    dealer.connect("inproc://kernels")
    server, client = FrameSocket(router, routed=True), FrameSocket(dealer, routed=False)
    frame, poller = envelope.pack(CLIENT_REQUEST, 1, 1, VALUE), Poller()
    poller.add(server)

    def run() -> Any:
        for _ in range(BATCH):
            client.send(None, b"", frame)
        poller.poll(1000)
        received, _ = server.receive(BATCH, LIMIT, {frame[:24]: (b"client", 1)})
        server.send_responses(CLIENT_REQUEST, 1, {1: (b"client", 1)}, received)
        poller.poll(0)
        return client.receive(BATCH, LIMIT)[1]

    return repeat(50, run)


def answer_to(frame: bytes, answers: bytes) -> bytes:
    """Return the answer frame for a full batch, given its packed answers."""
    return frame[:3] + msgpack.packb(resp.response_number(frame)) + answers


def packed_answers(mode: int) -> bytes:
    read = loaded().read(commands.pack_frame(0, commands.get(KEYS[0])))
    return (read if mode == READ else apply(KvStateMachine(), [put_batches()[0][:1]])[0])[
        2:
    ] * BATCH


@workload("load.store", False)
@workload("load.redis", True)
def generate_load(is_redis: bool) -> Run:
    clients, answers = load.Clients(BATCH, b"key/", 100_000), packed_answers(WRITE)
    clients.schedule(0, 10**9, 0, 10**8)
    redis, store = (
        load.RedisCommands(VALUE, 1),
        load.StoreFrames(VALUE, 1, 0, [[]], SESSIONS.__getitem__),
    )
    store.routes[:] = [[0], [0]]

    def run() -> Any:
        for now in range(0, 300_000, 1000):
            due, done = clients.due(now), []
            if is_redis:
                redis.pack(clients, due)
                redis.accept(0, done, b"+OK\r\n" * BATCH)
            else:
                ((_, _, (frame,)),), _ = store.pack(clients, due, now)
                store.accept([answer_to(frame, answers)], done)
            clients.finish(done, now + 500)
        return clients.finished

    return run


def pipeline(name: bytes, *arguments: bytes) -> bytes:
    return flat_replies.encode_items([(name, key, *arguments) for key in KEYS[:BATCH]], False)


@workload("resp.get", READ, pipeline(b"GET"))
@workload("resp.set", WRITE, pipeline(b"SET", VALUE))
def plain_commands(mode: int, data: bytes) -> Run:
    stream, buffer = resp.RespStream(0, LIMIT), resp.RequestBuffer(bytes, bytes, 1024, LIMIT, 60)
    answers = packed_answers(mode)

    def run() -> bytes:
        stream.feed(data)
        stream.next_command(buffer)
        for batch in filter(None, buffer.take(mode)):
            batch.on_response(answer_to(batch.frame(), answers))
        replies = stream.output(LIMIT)
        stream.discard_output(len(replies))
        return replies

    return repeat(300, run)


@workload("resp.other", pipeline(b"HSET", b"field", VALUE))
def other_commands(data: bytes) -> Run:
    stream, buffer = resp.RespStream(0, LIMIT), resp.RequestBuffer(bytes, bytes, 1024, LIMIT, 60)

    def run() -> Any:
        stream.feed(data)
        return [*map(stream.next_command, [buffer] * BATCH)]

    return repeat(250, run)


@workload("flat_replies.texts", KEYS[:100], 1000)
@workload("flat_replies.scores", [(key, i / 4) for i, key in enumerate(KEYS[:100])], 150)
def encode_items(items: list[Any], times: int) -> Run:
    return repeat(times, flat_replies.encode_items, items, True)


@workload("redis.lists", b"RPUSH %b a b c", b"LPOP %b")
@workload("redis.hashes", b"HSET %b a 1 b 2", b"HGET %b a")
def execute(*lines: bytes) -> Run:
    machine, lua = KvStateMachine(), LuaProcess()
    machine.format_level = CURRENT_LEVEL
    tasks = [
        (0, False, -1, [(line % key).split()], ()) for key in KEYS[: BATCH // 2] for line in lines
    ]

    def run() -> Any:
        runner = TaskRunner(Keyspace(machine, 1, 1, ID_MIN), lua, Subscribers(), None)
        request = Request(Link(0, 0), (1, WRITES, SESSIONS[0], 1, tasks, {}), 1)
        batch = Batch(runner, deque([request]), Waiters(), 1, int, 1)
        return (request.answer, batch.effects(True)) if batch.advance() else None

    return repeat(5, run)
