"""Commands without a leader or without an answer, and elements whose reply no gateway has passed
on."""

from __future__ import annotations

import pytest
from simulated_store import KEYS, TICK, SimulatedStore
from support import needs_linux

from engine.kv.messages import EXECUTE
from engine.redis.executor import requests
from engine.redis.replies import NO_DISK_SPACE
from engine.redis.store.in_flight_frame import FRAME_TIMEOUT
from engine.sansio import SECOND

A, B = f"{{{KEYS[0]}}}a", f"{{{KEYS[0]}}}b"
LIST, SORTED_SET = f"rpush {A} 1 2 3 4", f"zadd {A} -inf 1 0.1 2 3e300 3 inf 4"
CONTENT = {LIST: f"lrange {A} 0 -1", SORTED_SET: f"zrange {A} 0 -1 withscores"}
POPS = [
    *[(LIST, f"{end}pop {A}{count}") for end in "lr" for count in ("", " 3", " 9")],
    *[(LIST, f"b{end}pop {B} {A} 0") for end in "lr"],
    (LIST, f"lmpop 2 {B} {A} RIGHT count 2"),
    (LIST, f"BLMPOP 0 1 {A} left count 2"),
    (LIST, f"brpoplpush {A} {B} 0"),
    (LIST, f"blmove {A} {B} LEFT right 0"),
    (LIST, f"blmove {A} {A} left right 0"),
    (LIST, f"lpop {A};rpop {A};lpop {A}"),
    (LIST, f"multi;lpop {A};rpop {B};lpop {A} 2;exec"),
    *[(SORTED_SET, f"zpop{end} {A}{count}") for end in ("min", "max") for count in ("", " 9")],
    *[(SORTED_SET, f"bzpop{end} {B} {A} 0") for end in ("min", "max")],
    (SORTED_SET, f"zmpop 1 {A} max count 3"),
    (SORTED_SET, f"bzmpop 0 1 {A} min count 3"),
]


@pytest.fixture(params=["plain", "sharded"])
def store(request):
    made = SimulatedStore(sharded=request.param == "sharded", gateways=2)
    made.run(f"persist {A}")
    return made


def run_for(store, seconds, *, deaf=(), mute=()):
    """Let time pass. The gateways in `deaf` get no responses, and those in `mute` send nothing."""
    deliver = store.deliver
    store.deliver = lambda index, *rest: index in deaf or deliver(index, *rest)
    for _ in range(round(seconds * 50)):
        store.serve(*[one for one in store.step(SECOND // 50) if one.gateway not in mute])
    store.deliver = deliver


def pop_at_gateway_that_dies(store, *commands):
    client = store.connect(1)
    client.run(f"persist {A}", *commands[:-1])
    client.send(*commands[-1].split(";"))
    run_for(store, 0.1, deaf=[1])
    store.gateways.pop()


def length(store, key=A):
    return int(store.run(f"llen {key}")[1:])


def cut_off(store):
    connected = store.gateways[0].store.connections.connected
    servers = set(connected)
    connected.clear()
    return lambda: connected.update(servers)


# --- outages --------------------------------------------------------------------------------------


@pytest.mark.parametrize("when", ["waiting", "new", "after a failure", "after an element"])
def test_blocking_command_waits_through_an_outage(store, when):
    worker = store.connect()
    if when == "after an element":
        assert worker.run(f"rpush {A} 0", f"brpop {A} 0").endswith(b"0\r\n")
    if when == "waiting":
        worker.send(f"brpop {A} 0")
        run_for(store, 0.1)
    reconnect = cut_off(store)
    if when == "after a failure":
        assert store.connect().run(f"incr {B}") == b""
    if when != "waiting":
        worker.send(f"brpop {A} 0")
    run_for(store, 30)
    assert not worker.is_done
    reconnect()
    store.connect(1).run(f"rpush {A} job")
    assert worker.run().endswith(b"job\r\n")


@pytest.mark.parametrize("timeout", [1, 12])
@pytest.mark.parametrize("has_failed", [False, True])
def test_blocking_command_ends_at_its_timeout_during_an_outage(store, timeout, has_failed):
    cut_off(store)
    if has_failed:
        store.connect().run(f"incr {B}")
    store.client.send(f"blpop {A} {timeout}")
    run_for(store, timeout - 0.1)
    assert not store.client.is_done
    run_for(store, 0.8)
    assert store.client.take_replies() == b"*-1\r\n"
    assert not store.client.is_hung_up


def test_pop_that_commits_during_an_outage_reaches_its_client(store):
    store.run(LIST)
    store.client.send(f"blpop {A} 0")
    store.serve(*store.step(TICK), is_lost=True)
    for _ in range(30):
        store.step(SECOND)
    assert store.run().endswith(b"\r\n1\r\n")
    run_for(store, 5)
    assert length(store) == 3


@pytest.mark.parametrize(
    "line", [f"get {A}", f"incr {A}", "dbsize", "keys *", f"del {A} {KEYS[1]}", "subscribe c"]
)
def test_other_command_loses_its_connection_after_the_earlier_replies(store, line):
    cut_off(store)
    assert store.run("ping", line, "ping") == b"+PONG\r\n"
    assert store.client.is_hung_up


@pytest.mark.parametrize(("seconds", "reply"), [(12, b":1\r\n"), (17, b"")])
def test_command_waits_longer_for_a_leader_that_computes(store, seconds, reply):
    store.client.send(f"incr {A}")
    for _ in range(4 * seconds):
        store.replica.busy_at = store.now
        store.step(SECOND // 4)
    assert store.run() == reply


# --- elements that no client has received ---------------------------------------------------------


@pytest.mark.parametrize(("fill", "pop"), POPS)
@pytest.mark.parametrize("setup", ["hello 2", "hello 3", "select 3"])
def test_elements_of_a_dead_gateway_return_to_their_places(fill, pop, setup):
    store = SimulatedStore(gateways=2)
    store.run(setup, fill)
    before = store.run(CONTENT[fill], f"exists {B}")
    pop_at_gateway_that_dies(store, setup, pop)
    assert store.run(CONTENT[fill], f"exists {B}") != before
    run_for(store, 4)
    assert store.run(CONTENT[fill], f"exists {B}") == before


def test_binary_element_returns_once_and_wakes_a_waiter(store):
    element = b"$3\r\n,1\r\n\xff"
    store.run([b"rpush", A, element])
    pop_at_gateway_that_dies(store, f"blpop {A} 0")
    assert store.run(f"blpop {A} 0").endswith(b"\r\n" + element + b"\r\n")
    run_for(store, 10)
    assert length(store) == 0


@pytest.mark.parametrize("event", ["election", "move", "quota"])
def test_element_returns_after(event):
    store = SimulatedStore(sharded=True, gateways=2)
    store.run(f"rpush {A} {'x' * 5000}")
    pop_at_gateway_that_dies(store, f"lpop {A}")
    if event == "election":
        store.replica.raft.term += 1
    elif event == "move":
        store.move(0)
    else:
        store.set_limits(state_bytes=1)
    assert length(store) == 0
    run_for(store, 4.5)
    assert length(store) == 1


def test_elements_of_several_frames_return_in_their_order(store):
    store.run(LIST)
    store.connect(1).run(f"persist {A}")
    for _ in range(3):
        store.connect(1).send(f"blpop {A} 0")
        run_for(store, 0.04, deaf=[1])
    store.gateways.pop()
    run_for(store, 5)
    assert store.run(f"lrange {A} 0 -1").split()[2::2] == [b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("pop", [f"lpop {A}", f"blpop {A} 0", f"lpop {A};blpop {B} 0"])
def test_element_that_was_passed_on_stays_away(store, pop):
    store.run(LIST)
    worker = store.connect(1).send(*pop.split(";"))
    store.run_until(worker.take_replies)
    run_for(store, 0.2)
    store.replica.raft.term += 1
    run_for(store, 10, mute=[1])
    assert length(store) == 3


@pytest.mark.parametrize("reads", [False, True])
def test_element_waits_for_a_client_that_does_not_read(store, reads):
    store.run(LIST)
    worker = store.connect(1).send(f"lpop {A}")
    run_for(store, 10)
    assert length(store) == 3
    assert not reads or worker.take_replies() == b"$1\r\n1\r\n"
    worker.close()
    run_for(store, 0.2)
    assert length(store) == (3 if reads else 4)


def test_only_the_closed_client_of_a_frame_loses_its_element(store):
    store.run(LIST)
    first, second = store.connect().send(f"lpop {A}"), store.connect().send(f"lpop {A}")
    (request,) = store.step(TICK) or store.step(TICK)
    second.close()
    store.serve(request)
    assert first.take_replies() == b"$1\r\n1\r\n"
    run_for(store, 0.2)
    assert store.run(f"lrange {A} 0 -1").split()[2::2] == [b"2", b"3", b"4"]


@pytest.mark.parametrize(
    ("pop", "silent_ms", "is_gone"),
    [(f"blpop {A} 0", 0, True), (f"lpop {A}", 0, False), (f"lpop {A}", 5000, True)],
)
@needs_linux
def test_client_that_has_closed_its_end_gets_an_element_only_if_it_reads(
    store, pop, silent_ms, is_gone
):
    store.run(LIST)
    worker = store.connect()
    worker.close_own_end(silent_ms)
    assert (worker.run(pop) == b"") is is_gone
    run_for(store, 0.2)
    assert length(store) == 3 + is_gone


@pytest.mark.parametrize("in_one_batch", [False, True])
@pytest.mark.parametrize("pop_is_first", [False, True])
def test_late_copy_of_a_failed_pop_takes_nothing(store, in_one_batch, pop_is_first):
    store.run(LIST)
    store.connect().send(f"lpop {A}")
    (pop,) = store.step(TICK) or store.step(TICK)
    (ending,) = [one for one in store.step(FRAME_TIMEOUT) if requests.PASSED_ON in one.frame]
    frames = [pop, ending] if pop_is_first else [ending, pop]
    for batch in [frames] if in_one_batch else [[one] for one in frames]:
        store.serve(*batch)
    assert length(store) == 4


def test_gateway_that_was_cut_off_waits_again_for_an_element_that_has_returned(store):
    store.run(f"rpush {A} job")
    worker = store.connect(1)
    worker.run(f"persist {A}")
    worker.send(f"blpop {A} 0")
    run_for(store, 0.1, deaf=[1])
    run_for(store, 5, mute=[1])
    assert length(store) == 1
    assert worker.run().endswith(b"job\r\n")
    run_for(store, 5)
    assert length(store) == 0


@pytest.mark.parametrize("seconds", [2.5, 5])
def test_gateway_that_was_stopped_passes_on_no_element_that_has_returned(store, seconds):
    store.run(f"rpush {A} job")
    worker, unread, deliver = store.connect(1), [], store.deliver
    worker.run(f"persist {A}")
    worker.send(f"blpop {A} 0")
    store.deliver = lambda *message: unread.append(message)
    store.serve(*store.step(TICK))
    store.deliver, stopped = deliver, store.gateways.pop()
    run_for(store, seconds)
    store.gateways.append(stopped)
    for message in unread:
        store.deliver(*message)
    assert worker.run().endswith(b"job\r\n")
    run_for(store, 5)
    assert length(store) == 0


def test_element_that_has_left_its_second_list_does_not_return(store):
    store.run(LIST)
    pop_at_gateway_that_dies(store, f"blmove {A} {B} left left 0")
    store.run(f"lrem {B} 1 1")
    run_for(store, 5)
    assert (length(store), length(store, B)) == (3, 0)


def test_element_returns_only_in_its_shard_once_the_store_is_sharded():
    plain, sharded = SimulatedStore(gateways=2), SimulatedStore(sharded=True)
    plain.run(f"rpush {A} job")
    pop_at_gateway_that_dies(plain, f"lpop {A}")
    for machine in sharded.machines:
        machine.sessions.copy_sessions(plain.machines[0].sessions)
        machine.limits = machine.limits._replace(session_timeout=1 << 60)
    run_for(sharded, 5)
    assert (length(sharded), sharded.run("dbsize")) == (1, b":1\r\n")


def test_key_of_another_kind_is_left_alone(store):
    store.run(f"rpush {A} job")
    pop_at_gateway_that_dies(store, f"lpop {A}")
    store.run(f"set {A} text")
    run_for(store, 5)
    assert store.run(f"get {A}") == b"$4\r\ntext\r\n"


def test_pop_beside_other_writes_stays():
    store = SimulatedStore(gateways=2)
    store.run(LIST)
    pop_at_gateway_that_dies(store, f"multi;lpop {A};incr {B};exec")
    run_for(store, 5)
    assert length(store) == 3


def test_write_whose_session_expires_before_its_answer_arrives_does_not_run_again(store):
    """The gateway has not learnt that the session timeout was shortened."""
    store.client.send(f"incr {A}")
    store.serve(*store.step(TICK), is_lost=True)
    store.set_limits(session_timeout=SECOND // 10)
    store.now += SECOND // 5
    assert store.connect(1).run(f"incr {B}", f"get {A}") == b":1\r\n$1\r\n1\r\n"
    assert (store.run(), store.client.is_hung_up) == (b"", True)
    assert store.connect(1).run(f"get {A}") == b"$1\r\n1\r\n"


def test_consumer_that_waits_longer_than_the_session_timeout_is_served(store):
    store.set_limits(session_timeout=5 * FRAME_TIMEOUT)
    store.run(f"xgroup create {A} g $ mkstream")
    store.client.send(f"xreadgroup group g c block 0 streams {A} >")
    for _ in range(30):
        run_for(store, 1)
        store.connect(1).run(f"incr {B}")
    store.connect(1).run(f"xadd {A} 1-0 field value")
    assert store.run().endswith(b"value\r\n")


def test_full_disks_refuse_a_write_only_if_no_copy_of_it_can_run(store):
    store.replica.has_full_disks = True
    assert store.run(f"incr {A}") == NO_DISK_SPACE
    store.client.send(f"incr {A}")
    delayed = []
    while not any(one.mode == EXECUTE for one in delayed):
        store.serve(*delayed)
        delayed = store.step(TICK)
    run_for(store, 1)
    assert store.client.take_replies() == b""
    store.replica.has_full_disks = False
    store.serve(*delayed)
    assert store.run() == b":1\r\n"
