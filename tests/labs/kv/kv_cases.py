"""Test cases of the KV labs, for any lab with the interface of `kv_lab.Lab`.

They are those of MIT's lab 3 of 2021 (`3A`, `3B`: a replicated store with put, append and get), of
the single servers of 2024 (`kvsrv`) and 2025 (`kvsrv1`, values with versions), its `lock`, and
those of lab 4 of 2025 (`kvraft1`) that require more than the others. Each docstring states
requirements beyond the lab. In all cases replicas crash while clients are active, where the labs
stop clients first, and every history must be linearizable, where the labs' checker may give up.
Memory tests are about the server's process (`kv_memory_cases`).

`rounds` and `seconds` state how often and how long clients work; the defaults are the lab's
numbers.
"""

from __future__ import annotations

import random
import re
import threading
from collections.abc import Callable, Sequence
from typing import Any

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.kv.client.probes import PROBE_AFTER
from engine.kv.locks.fenced import FencedLock
from engine.sansio import SECOND
from engine.verify.history import Operation

Make = Callable[..., Any]
"""`make(servers, unreliable=…, snapshot_bytes=…)`: a store that has just been started."""

LIMIT = 1000
"""The labs' maxraftstate."""
SNAPSHOT_BYTES_MAX = 500
OPERATION_SECONDS_MAX = 0.1 / 3
"""Three operations in a heartbeat interval."""
HEAL_SECONDS = 3.0
"""Limit for requests that waited in a minority to finish after the network healed."""
STUCK_SECONDS = 1.0
"""Time for which requests to a minority must not finish."""
ROUND_SIZE = 1_000_000
"""More than the number of appends of a client in a round."""
OPERATIONS_MIN = 5
"""Minimum number of operations of a client, however long it was cut off."""
UNIQUE_TEXT = re.compile(r"x (\d+) (\d+) y")


def unique_text(me: int, number: int) -> str:
    """Return the text of a client's append with this number, as `UNIQUE_TEXT` finds it."""
    return f"x {me} {number} y"


# --- client load ----------------------------------------------------------------------------------


class Load:
    """Load of the clients in one round. Half of the operations are appends; with random keys, one
    of twenty is a put. `values` has the expected values of clients with keys of their own. Requests
    may time out only with `may_fail`."""

    def __init__(self, keys: int, *, own: bool, may_fail: bool, tag: int) -> None:
        self.keys, self.own, self.may_fail, self.tag = keys, own, may_fail, tag
        self.values: dict[int, str] = {}

    def work(self, clerk: Any, me: int, over: threading.Event) -> int:
        """Run operations until the end of the round, at least `OPERATIONS_MIN`, and return their
        number."""
        rng, expected, number = random.Random(f"{clerk.name} {self.tag}"), "", 0
        own = f"own {me}"
        if self.own:
            clerk.put(own, "")
        while not over.is_set() or number < OPERATIONS_MIN:
            key = own if self.own else f"k {rng.randrange(self.keys)}"
            new, number = unique_text(me, ROUND_SIZE * self.tag + number), number + 1
            chance = rng.random()
            try:
                if chance < 0.5:
                    clerk.append(key, new)
                    expected += new
                elif chance < 0.55 and not self.own:
                    clerk.put(key, new)
                else:
                    found = clerk.get(key)
                    assert not self.own or found == expected, f"{found!r} is not {expected!r}"
            except OutcomeUnknown, ConnectionFailed:
                if not self.may_fail:
                    raise
            over.wait(clerk.lab.pause)
        self.values[me] = expected
        return number


def check_order(value: str, me: int, numbers: Sequence[int]) -> None:
    """Check that the value contains exactly these appends of a client, in order, and nothing but
    whole appends."""
    assert UNIQUE_TEXT.sub("", value) == "", f"torn: {UNIQUE_TEXT.sub('', value)!r}"
    found = [int(number) for client, number in UNIQUE_TEXT.findall(value) if int(client) == me]
    assert found == list(numbers), f"client {me}: {found} is not {list(numbers)}"


def inject_faults(lab: Any, seconds: float, *, restarts: bool, partitions: bool) -> None:
    """Inject faults for so many seconds: a new partition every 1.0 to 1.2 s, and in the middle a
    crash and restart of all replicas. All are connected at the end."""
    lab.leader()
    end, crash_at = lab.now() + seconds, lab.now() + seconds / 2 if restarts else None
    split_at = lab.now() + min(0.2, seconds / 5) if partitions else None
    while (now := lab.now()) < end:
        if crash_at is not None and now >= crash_at:
            crash_at = None
            lab.kill(*range(lab.servers))
            lab.restart(*range(lab.servers))
            lab.leader()
            end = max(end, lab.now() + seconds / 3)
        elif split_at is not None and now >= split_at:
            lab.partition_at_random()
            split_at = lab.now() + 1 + lab.rng.randrange(200) / 1000
        else:
            times = [t for t in (end, crash_at, split_at) if t is not None]
            lab.run_for(max(0.0, min(times) - now))
    lab.connect_all()


def generic(
    make: Make,
    clients: int,
    servers: int,
    *,
    unreliable: bool = False,
    restarts: bool = False,
    partitions: bool = False,
    limit: int = 0,
    random_keys: bool = False,
    short_timeouts: bool = False,
    rounds: int = 3,
    seconds: float = 5.0,
) -> None:
    """Clients use a key of their own, or random ones, while faults of these kinds occur. Each
    append is present once and in order; logs are short if there are snapshots, and no snapshots are
    taken without a limit. Beyond the lab: all replicas crash while clients are active, and with
    `short_timeouts` clients give up early, so that some do not know the outcome of their requests.
    """
    lab = make(servers, unreliable=unreliable, snapshot_bytes=limit)
    clerks = [lab.clerk(0.3) if short_timeouts else lab.clerk() for _ in range(clients)]
    observer = lab.clerk()
    for turn in range(rounds):
        load = Load(clients, own=not random_keys, may_fail=short_timeouts, tag=turn)
        threads = lab.start_threads(clerks, load.work)
        inject_faults(lab, seconds, restarts=restarts, partitions=partitions)
        threads.stop()
        for me, value in load.values.items() if not random_keys else ():
            found = observer.get(f"own {me}")
            assert found == value, f"{found!r} is not {value!r}"
            numbers = [int(number) for _, number in UNIQUE_TEXT.findall(value)]
            check_order(found, me, numbers)
            assert numbers == sorted(set(numbers))
        check_sizes(lab, limit)
    if random_keys:
        lab.set_unreliable(False)
        final = {f"k {n}": observer.get(f"k {n}") for n in range(clients)}
        check_no_duplicates(final, lab.operations("append"))


def check_no_duplicates(final: dict[str, str], operations: Sequence[Operation]) -> None:
    """Check that no append is present twice, independent of the linearizability checker."""
    seen = {(o.key, str(o.result)) for o in operations if o.kind == "get"} | set(final.items())
    for key, value in seen:
        pieces = UNIQUE_TEXT.findall(value)
        assert len(pieces) == len(set(pieces)), f"twice in {key}: {value!r}"


def check_sizes(lab: Any, limit: int) -> None:
    """Check that idle replicas truncate their logs and take a snapshot soon after the last request,
    or that there is no snapshot if `limit` is 0."""
    if limit:
        if not lab.snapshots():  # on a busy machine the clients may have written too little
            lab.clerk().put("k", "." * limit)
        began = lab.now()
        lab.until(lambda: lab.log_bytes() <= 8 * limit, "short logs")
        lab.check_time(began, 2.0, "cutting the log")
        began = lab.now()
        lab.until(lab.snapshots, "a snapshot")
        lab.check_time(began, 1.0, "taking a snapshot")
    else:
        assert not lab.snapshots(), "a snapshot was taken, and none was to be"


# --- 3A: without snapshots -----------------------------------------------------------------------


def isolate_leader(lab: Any) -> tuple[Any, list[Any]]:
    """Partition five replicas into a majority, and the leader with one other. Returns a clerk that
    reaches only the majority, and two that reach only the minority."""
    leader = lab.leader()
    others = [at for at in range(5) if at != leader]
    lab.partition(others[1:], [leader, others[0]])
    clerks = [lab.clerk() for _ in range(3)]
    for clerk, side in zip(clerks, (0, 1, 1), strict=True):
        lab.restrict_clerk(clerk, side)
    return clerks[0], clerks[1:]


def heal_partition(lab: Any, threads: Any) -> None:
    """Connect all replicas, and check that the pending put and get of the minority end soon."""
    assert not threads.results, f"a minority has answered: {threads.results}"
    if lab.may_be_unlucky():
        lab.set_unreliable(False)
    lab.connect_all()
    healed = lab.now()
    assert threads.stop()[1] in ("15", "16")
    lab.check_time(healed, HEAL_SECONDS, "an answer after the heal")


def speed(make: Make, limit: int = 0, operations: int = 1000) -> None:
    """A client that waits for each response completes three operations per heartbeat interval."""
    lab = make(3, snapshot_bytes=limit)
    clerk = lab.clerk()
    clerk.get("x")
    began = lab.now()
    for number in range(operations):
        clerk.append("x", unique_text(0, number))
    lab.check_time(began, operations * OPERATION_SECONDS_MAX, f"{operations} operations")
    check_order(clerk.get("x"), 0, range(operations))
    check_sizes(lab, limit)


def unreliable_one_key(make: Make, clients: int = 5, appends: int = 10, servers: int = 3) -> None:
    """Appends of several clients to one key are present once, and each client's in order."""
    lab = make(servers, unreliable=True)
    observer = lab.clerk()
    observer.put("k", "")

    def work(clerk: Any, me: int, _: threading.Event) -> None:
        for number in range(appends):
            clerk.append("k", unique_text(me, number))

    lab.start_clients(clients, work).stop()
    value = observer.get("k")
    for me in range(clients):
        check_order(value, me, range(appends))


def one_partition(make: Make) -> None:
    """A minority executes nothing, and its pending requests finish after the network heals. The lab
    does not check that the get of the minority ever ends; here it must, like the put, within 3 s.
    """
    lab = make(5)
    first = lab.clerk()
    first.put("1", "13")
    majority, minority = isolate_leader(lab)
    majority.put("1", "14")
    assert majority.get("1") == "14"

    def work(clerk: Any, me: int, _: threading.Event) -> str:
        return clerk.get("1") if me else clerk.put("1", "15") or ""

    threads = lab.start_threads(minority, work)
    lab.run_for(STUCK_SECONDS)
    assert not threads.results, f"a minority has answered: {threads.results}"
    assert majority.get("1") == "14"
    majority.put("1", "16")
    assert majority.get("1") == "16"
    heal_partition(lab, threads)
    assert first.get("1") == "15"


# --- 3B: with snapshots --------------------------------------------------------------------------


def snapshot_rpc(make: Make) -> None:
    """A replica that was cut off while logs were truncated gets a snapshot. Beyond the lab, where
    another replica responds, it must then have the same state; and disks stay small."""
    lab = make(3, snapshot_bytes=LIMIT)
    everywhere, majority = lab.clerk(), lab.clerk()
    everywhere.put("a", "A")
    lab.partition([0, 1], [2])
    lab.restrict_clerk(majority, 0)
    for number in range(50):
        majority.put(f"{number}", f"{number}")
    lab.run_for(1.0)
    majority.put("b", "B")
    check_sizes(lab, LIMIT)
    lab.partition([0, 2], [1])
    for key, value in (("c", "C"), ("d", "D")):
        majority.put(key, value)
    for key, value in (("a", "A"), ("b", "B"), ("1", "1"), ("49", "49")):
        assert majority.get(key) == value
    lab.wait_until_equal(0, 2)
    lab.connect_all()
    everywhere.put("e", "E")
    for key, value in (("c", "C"), ("e", "E"), ("1", "1")):
        assert everywhere.get(key) == value
    assert min(status.snapshot for status in lab.statuses().values()) > 0
    assert lab.disk_bytes() <= 64 << 10, f"{lab.disk_bytes()} bytes on a disk"


def disable_history(lab: Any) -> None:
    """Disable the event history, since the labs' store has no watches."""
    lab.configure(history_events=0)


def snapshot_size(make: Make, rounds: int = 200) -> None:
    """A store with one key has a small snapshot and a short log. Like the labs' store it keeps no
    history."""
    lab = make(3, snapshot_bytes=LIMIT)
    disable_history(lab)
    clerk = lab.clerk()
    began = lab.now()
    for _ in range(rounds):
        for value in ("0", "1"):
            clerk.put("x", value)
            assert clerk.get("x") == value
    lab.check_time(began, rounds / 10, "the load")
    check_sizes(lab, LIMIT)
    assert max(lab.snapshots()) <= SNAPSHOT_BYTES_MAX, f"{lab.snapshots()} bytes of snapshot"


def retry_across_snapshot(make: Make) -> None:
    """An append is executed, its response is lost, and a snapshot replaces its log entry. All
    replicas crash; the client retries, and the append is not executed again. This is beyond the
    labs, where it may occur by chance."""
    lab = make(3, snapshot_bytes=LIMIT)
    clerk, other = lab.clerk(), lab.clerk()
    clerk.append("k", unique_text(0, 0))
    lab.proxy.cut(clerk.name, "*", "reply")
    threads = lab.start_threads([clerk], lambda one, me, over: one.append("k", unique_text(0, 1)))
    lab.until(lambda: unique_text(0, 1) in other.get("k"), "the append")
    before = lab.statuses()[lab.leader()].applied
    number = 0
    while min(s.snapshot for s in lab.statuses().values()) <= before:
        other.put("more", "." * 100)
        number += 1
        assert number < 1000, f"no snapshot: {lab.describe()}"
    assert not threads.results
    lab.kill(0, 1, 2)
    lab.proxy.heal(clerk.name, "*")
    lab.restart(0, 1, 2)
    threads.stop()
    check_order(other.get("k"), 0, [0, 1])


def append_to_deaf_leader(lab: Any, text: str) -> EngineError | None:
    """Cut all messages to the leader, but none from it, and append with a new clerk that reaches
    no other replica. Returns the clerk's error once the network has healed."""
    clerk, name = lab.clerk(4.0), lab.names[lab.leader()]
    for other in set(lab.names) - {name}:
        lab.proxy.cut(other, name, "request")  # its own requests,
        lab.proxy.cut(name, other, "reply")  # and its responses on links that others opened
        lab.proxy.cut(clerk.name, other)
    try:
        clerk.append("k", text)
    except EngineError as error:
        return error
    finally:
        lab.proxy.heal()
    return None


def deposed_leader(make: Make) -> None:
    """A leader receives nothing, but its messages arrive. A request to it is executed by its
    successor without its knowledge, so a client that can only reach the old leader must not get a
    definite failure. This is beyond the labs."""
    lab = make(3)
    observer = lab.clerk()
    observer.put("k", "")
    # A leader holds a request back while an entry is uncommitted, such as that of its format level.
    lab.until(lambda: all(s.applied == s.last for s in lab.statuses().values()), "an idle group")
    error = append_to_deaf_leader(lab, unique_text(0, 0))
    observer.append("k", ".")  # commits or replaces every earlier entry
    if unique_text(0, 0) in observer.get("k"):
        assert isinstance(error, OutcomeUnknown), repr(error)
    else:  # a real leader may step down before the request arrives
        assert not lab.is_simulated, f"the successor has not executed the request: {error!r}"
        assert error is not None, "an acknowledged append is lost"


# --- kvsrv: one server ---------------------------------------------------------------------------


def kvsrv(
    make: Make, clients: int, unreliable: bool = False, rounds: int = 3, seconds: float = 1.0
) -> None:
    """Appends of several clients to keys of their own return the previous value: up to the client's
    last append, without the new one. Beyond the lab half of them use one shared key, where each
    returned value must be exactly the text before the append."""
    lab = make(1, unreliable=unreliable)
    for turn in range(rounds):
        results: list[tuple[int, str, str]] = []

        def work(
            clerk: Any,
            me: int,
            over: threading.Event,
            turn: int = turn,
            results: list[tuple[int, str, str]] = results,
        ) -> None:
            number, expected, own = 0, "", f"own {turn} {me}"
            while not over.is_set() or number < OPERATIONS_MIN:
                new, number = unique_text(me, number), number + 1
                if number % 3 == 0:
                    assert clerk.get(own) == expected
                elif number % 3 == 1:
                    assert clerk.append_old(own, new) == expected
                    expected += new
                else:
                    results.append((me, new, clerk.append_old(f"shared {turn}", new)))

        threads = lab.start_clients(clients, work)
        lab.run_for(seconds)
        threads.stop()
        threads.close_clerks()
        _check_append_order(results, lab.clerk().get(f"shared {turn}"))


def _check_append_order(results: Sequence[tuple[int, str, str]], whole: str) -> None:
    """Check that each append returned exactly the text before it, and that nothing else is
    present."""
    assert results, "nothing was done"
    assert len(whole) == sum(len(new) for _, new, _ in results), f"lost, or done twice: {whole!r}"
    for me, new, old in results:
        assert new not in old, f"{new!r} was reported as present before it was written"
        assert whole.startswith(old + new), (
            f"client {me}: {old + new!r} was never a prefix of {whole!r}"
        )
    assert len({old for _, _, old in results}) == len(results), (
        "two appends returned the same value"
    )


# --- kvsrv1: values with versions ----------------------------------------------------------------


def check_put(clerk: Any, key: str, value: str, version: int, expected: str = "ok") -> None:
    """Check the result of a put of the only writer. A client also retries on a reliable network if
    the response is slow, and may then report "maybe"."""
    began = clerk.lab.now()
    result = clerk.put_version(key, value, version)
    if result != expected:
        assert result == "maybe", f"{result} instead of {expected}"
        assert clerk.lab.now() - began >= PROBE_AFTER / SECOND, "maybe, without a retry"
        assert expected != "ok" or clerk.get_version(key) == (value, version + 1)


def reliable_put(make: Make) -> None:
    """A put succeeds only with the key's current version."""
    lab = make(1)
    clerk = lab.clerk()
    check_put(clerk, "k", "6.824", 0)
    assert clerk.get_version("k") == ("6.824", 1)
    check_put(clerk, "k", "6.824", 0, "version")
    check_put(clerk, "y", "6.824", 1, "nokey")
    assert clerk.get_version("k") == ("6.824", 1)
    assert clerk.get_version("y") == ("", 0)


def put_concurrent(make: Make, clients: int = 10, seconds: float = 1.0) -> None:
    """Exactly one of several concurrent puts with the same version succeeds. The history shows
    that also for puts that were retried after a slow response."""
    lab = make(1)
    won = put_concurrently(lab, clients, lambda: lab.run_for(seconds), keys=1)
    version = lab.clerk().get_version("k 0")[1]
    assert max(1, won["ok"]) <= version <= won["ok"] + won["maybe"], f"version {version}, {won}"


def put_concurrently(
    lab: Any, clients: int, meanwhile: Callable[[], None], *, keys: int, pause: float = 0.0
) -> dict[str, int]:
    """Clients read a version and put the next one while faults occur. Returns the counts of
    results."""
    won = dict.fromkeys(("ok", "version", "maybe", "nokey"), 0)
    lock = threading.Lock()

    def work(clerk: Any, me: int, over: threading.Event) -> None:
        rng, number = random.Random(f"{clerk.name}"), 0
        while not over.is_set() or not number:
            key, number = f"k {rng.randrange(keys)}", number + 1
            version = clerk.get_version(key)[1]
            results = clerk.put_version(key, f"{clerk.name} {number}", version)
            with lock:
                won[results] += 1
            if pause:
                over.wait(pause)

    threads = lab.start_clients(clients, work)
    meanwhile()
    threads.stop()
    threads.close_clerks()
    assert not won["nokey"], "a key has gone"
    return won


def unreliable_net(make: Make, rounds: int = 100) -> None:
    """A client whose retry fails with a newer version cannot know which client wrote it, and
    reports "maybe"."""
    lab = make(1, unreliable=True)
    clerk, maybes = lab.clerk(), 0
    for version in range(rounds):
        first = clerk.put_version("k", f"{version}", version)
        if first == "maybe":
            maybes += 1
            assert clerk.put_version("k", f"{version} again", version) in ("version", "maybe")
        else:
            assert first == "ok", f"{first}, without another writer"
        assert clerk.get_version("k") == (f"{version}", version + 1)
    assert maybes, "no answer was lost"


# --- kvraft1: the same on replicas ---------------------------------------------------------------


def put_at_least_once(clerk: Any, key: str, value: str, version: int) -> int:
    """Put with increasing versions until one is accepted, and return it, like the labs' helper."""
    while (results := clerk.put_version(key, value, version)) != "ok":
        if results == "maybe" and clerk.get_version(key) == (value, version + 1):
            break
        version += 1
    return version


def one_partition_versions(make: Make) -> None:
    """The same as `one_partition`, on an unreliable network and with versions."""
    lab = make(5, unreliable=True)
    first = lab.clerk()
    version = put_at_least_once(first, "1", "13", 0)
    majority, minority = isolate_leader(lab)
    version = put_at_least_once(majority, "1", "14", version + 1)
    assert majority.get_version("1") == ("14", version + 1)

    def work(clerk: Any, me: int, _: threading.Event) -> Any:
        if me:
            return clerk.get_version("1")[0]
        return put_at_least_once(clerk, "1", "15", version + 1)

    threads = lab.start_threads(minority, work)
    lab.run_for(STUCK_SECONDS)
    assert not threads.results, f"a minority has answered: {threads.results}"
    assert majority.get_version("1") == ("14", version + 1)
    put_at_least_once(majority, "1", "16", version + 1)
    assert majority.get_version("1")[0] == "16"
    heal_partition(lab, threads)
    assert first.get_version("1")[0] == "15"


def versions_linearizable(
    make: Make,
    limit: int = 0,
    rounds: int = 3,
    seconds: float = 1.0,
    keys: int = 100,
) -> None:
    """15 clients, seven replicas, an unreliable network, partitions, crashes of all replicas. The
    final versions match the number of successful puts, plus some of unknown outcome."""
    lab = make(7, unreliable=True, snapshot_bytes=limit)
    ok = maybe = 0
    for _ in range(rounds):
        won = put_concurrently(
            lab,
            15,
            lambda: inject_faults(lab, seconds, restarts=True, partitions=True),
            keys=keys,
            pause=lab.pause,
        )
        ok, maybe = ok + won["ok"], maybe + won["maybe"]
        check_sizes(lab, limit)
    lab.set_unreliable(False)
    clerk = lab.clerk()
    versions = sum(clerk.get_version(f"k {number}")[1] for number in range(keys))
    assert ok <= versions <= ok + maybe, f"{versions} versions of {ok} puts and {maybe} maybes"
    assert ok


def snapshot_rpc_versions(make: Make) -> None:
    """The same as `snapshot_rpc`, with versions, which a snapshot contains too."""
    lab = make(3, snapshot_bytes=LIMIT)
    everywhere, majority = lab.clerk(), lab.clerk()
    check_put(everywhere, "a", "A", 0)
    lab.partition([0, 1], [2])
    lab.restrict_clerk(majority, 0)
    for number in range(50):
        put_at_least_once(majority, f"{number % 25}", f"{number}", number // 25)
    lab.run_for(1.0)
    put_at_least_once(majority, "b", "B", 0)
    check_sizes(lab, LIMIT)
    lab.partition([0, 2], [1])
    put_at_least_once(majority, "c", "C", 0)
    for key, found in (("a", ("A", 1)), ("b", ("B", 1)), ("1", ("26", 2)), ("24", ("49", 2))):
        assert majority.get_version(key) == found
    lab.wait_until_equal(0, 2)
    lab.connect_all()
    check_put(everywhere, "1", "27", 2)
    for key, found in (("c", ("C", 1)), ("1", ("27", 3))):
        assert everywhere.get_version(key) == found


def snapshot_size_versions(make: Make, rounds: int = 200) -> None:
    """The same as `snapshot_size`, with versions."""
    lab = make(3, snapshot_bytes=LIMIT)
    disable_history(lab)
    clerk = lab.clerk()
    for number in range(2 * rounds):
        check_put(clerk, "x", f"{number % 2}", number)
        assert clerk.get_version("x") == (f"{number % 2}", number + 1)
    check_sizes(lab, LIMIT)
    assert max(lab.snapshots()) <= SNAPSHOT_BYTES_MAX, f"{lab.snapshots()} bytes of snapshot"


def speed_versions(make: Make, limit: int = 0, operations: int = 1000) -> None:
    """The same as `speed`, with versions."""
    lab = make(3, snapshot_bytes=limit)
    clerk = lab.clerk()
    began = lab.now()
    for number in range(operations):
        check_put(clerk, "x", f"{number}", number)
    lab.check_time(began, operations * OPERATION_SECONDS_MAX, f"{operations} operations")
    assert clerk.get_version("x") == (f"{operations - 1}", operations)


# --- locks ---------------------------------------------------------------------------------------


class VersionLock:
    """The lab's lock, which only uses versioned puts. After "maybe" the client reads who holds the
    lock."""

    def __init__(self, clerk: Any, name: str) -> None:
        self.clerk, self.name, self.me = clerk, name, f"{clerk.name}"
        self._version = 0

    def acquire(self) -> None:
        while True:
            holder, version = self.clerk.get_version(self.name)
            if holder != self.me:
                if holder:
                    self.clerk.lab.run_for(0.01)
                    continue
                results = self.clerk.put_version(self.name, self.me, version)
                if results == "ok":
                    self._version = version + 1
                    return
                continue
            self._version = version
            return

    def release(self) -> None:
        while True:
            if self.clerk.put_version(self.name, "", self._version) == "ok":
                return
            if self.clerk.get_version(self.name)[0] != self.me:
                return


def fenced_lock(clerk: Any, name: str) -> Any:
    """Return a lock whose renewals are so rare that they do not make up for a lost watch."""
    return FencedLock(clerk.store, name, ttl=3600)


def lock_basic(make: Make, lock: Callable[..., Any] = fenced_lock) -> None:
    """A lock is acquired and released, repeatedly."""
    lab = make(1)
    one = lock(lab.clerk(), "l")
    for _ in range(3):
        one.acquire()
        one.release()


def lock_nested(make: Make, lock: Callable[..., Any] = fenced_lock) -> None:
    """Two locks are held at a time, and released in any order."""
    lab = make(1)
    clerk = lab.clerk()
    a, b = lock(clerk, "a"), lock(clerk, "b")
    for first, second, third, last in ((a, b, b, a), (a, b, a, b), (b, a, a, b), (b, a, b, a)):
        first.acquire()
        second.acquire()
        third.release()
        last.release()


def locks(
    make: Make,
    clients: int,
    lock: Callable[..., Any] = fenced_lock,
    unreliable: bool = False,
    seconds: float = 2.0,
) -> None:
    """A lock has one holder at a time: each client writes its name, and must find no other. Beyond
    the lab, where a client that never got the lock passes, each must have held it; and fencing
    tokens increase."""
    lab = make(1, unreliable=unreliable)
    tokens: list[int] = []

    def work(clerk: Any, me: int, over: threading.Event) -> int:
        one, turns = lock(clerk, "lock"), 0
        while not over.is_set() or not turns:
            token = one.acquire()
            holder, version = clerk.get_version("l0")
            assert holder == "", f"{clerk.name} has the lock, and so has {holder}"
            assert clerk.put_version("l0", clerk.name, version) in ("ok", "maybe")
            over.wait(0.01)
            assert clerk.get_version("l0") == (clerk.name, version + 1), (
                "another client wrote meanwhile"
            )
            assert clerk.put_version("l0", "", version + 1) in ("ok", "maybe")
            if token is not None:
                tokens.append(token)
            one.release()
            turns += 1
        return turns

    threads = lab.start_clients(clients, work)
    lab.run_for(seconds)
    threads.stop()
    assert tokens == sorted(set(tokens)), "a token is not greater than the one before"
