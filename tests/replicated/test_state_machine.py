"""The state machine of a class, without processes: sessions, checks, snapshots and bad frames."""

import copy
import pickle
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

import pytest
from kv.machine_requests import apply, read

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.class_data import CLASS_ENTRY
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.state_machine import SnapshotPostponed
from engine.replicated import MethodFailed
from engine.replicated.calls import CALL, pack_arguments, result_of
from engine.replicated.client import prepare_call
from engine.replicated.definition import COMMAND, load_class
from engine.replicated.fingerprint import ReachedCode
from engine.replicated.outside_state import OutsideState
from engine.replicated.request_handler import ServedClass
from engine.replicated.state_machine import ClassStateMachine
from engine.replicated.trail import describe_difference
from engine.shards.group.group_snapshot import read_snapshot

pytestmark = pytest.mark.usefixtures("only_new_modules_watched")

CLASSES = Path(__file__).with_name("example_classes.py")
SESSION = bytes(16)


class Replica:
    def __init__(self, name, path=CLASSES):
        self.definition = load_class(f"{path}:{name}")
        self.machine = self.new_machine()
        self.binding = CLASS_ENTRY + ReachedCode(self.definition).fingerprint().encode()
        self.machine.apply(self.binding)

    def new_machine(self):
        return ClassStateMachine(1, self.definition, self.definition.create(), lambda _: None)

    def write(self, *requests):
        entry = commands.pack_entry(1, 0, [(0, commands.pack_frame(1, *requests))])
        (frame,) = self.machine.apply(entry)
        return commands.unpack_answers(frame)[1] if frame else None

    def call(self, method, *arguments, session=b""):
        data = pack_arguments(self.definition, method, arguments, {})
        request = prepare_call(self.definition, method, data)
        if self.definition.methods[method] == COMMAND:
            (answer,) = self.write((session, 1, *request.command))
        else:
            (answer,) = read(self.machine, request.command)
        return result_of(self.definition, method, request.decode(answer, 1)[1][0])

    def restart(self):
        chunks, self.machine = list(self.machine.snapshot_chunks()), self.new_machine()
        self.machine.restore(filter(None, chunks))

    def rows(self):
        trail = self.machine.trail
        return dict(enumerate(trail, self.machine.revision - len(trail) + 1))

    def difference(self, other):
        assert self.machine.digest != other.machine.digest
        return describe_difference(self.rows().items(), other.rows())


def test_repeated_command_takes_effect_once_also_after_a_snapshot():
    replica = Replica("Counter")
    assert [replica.call("add", 5, session=SESSION) for _ in range(2)] == [5, 5]
    replica.restart()
    assert (replica.call("add", 5, session=SESSION), replica.call("get")) == (5, 5)


def test_restarted_replica_keeps_the_digest_of_one_that_runs():
    steady, restarted = Replica("Box"), Replica("Box")
    for number in range(150):
        for replica in (steady, restarted):
            replica.call("put", number % 40, {f"member {n}" * 9 for n in range(number % 7)})
        steady.call("get", 0)
        if number % 11 == 0:
            restarted.restart()
        assert steady.machine.digest == restarted.machine.digest


def test_clock_is_named_in_a_large_object():
    replicas = Replica("WithClock"), Replica("WithClock")
    for replica in replicas:
        replica.machine.instance.ballast = bytes(1 << 20)
        for method in ["add"] * 20 + ["touch"] + ["add"] * 3:
            replica.call(method)
    assert replicas[0].difference(replicas[1]) == (
        "touch (command 22) left different objects on two replicas"
    )


def test_change_between_two_checks_names_the_commands_since():
    replicas = Replica("Box"), Replica("Box")
    for number, replica in enumerate(replicas):
        replica.call("put", "ballast", bytes(1 << 19))
        for step in range(16):
            replica.call("put", 1, 1)
            replica.call("pad", 0)
            if step == 11:
                replica.machine.instance.items["stray"] = number
    assert replicas[0].difference(replicas[1]).startswith("put or pad (before command ")


def test_no_command_is_blamed_for_a_difference_before_the_trail():
    replicas = Replica("WithClock"), Replica("WithClock")
    for replica in replicas:
        replica.call("touch")
        replica.machine.trail.clear()
        replica.call("add")
    assert "differ since command 3 or an earlier one" in replicas[0].difference(replicas[1])


def test_query_that_changes_the_object_fails_and_is_undone():
    replica = Replica("Box")
    replica.call("put", "a", 1)
    for _ in range(3):
        with pytest.raises(MethodFailed, match=r"query Box\.take has changed the object"):
            replica.call("take", "a")
    assert replica.call("get", "a") == 1


@pytest.mark.parametrize(("width", "stages"), [(4, 40), (1, 2100)])
def test_shared_objects_and_deep_chains_cost_their_size(width, stages):
    steady, restarted = replicas = Replica("Scheduler"), Replica("Scheduler")
    for replica in replicas:
        jobs, before = replica.machine.instance.jobs, []
        job_class = replica.definition.codec.find("", "Job")
        for stage in range(stages):
            before = [job_class(f"{stage}-{n}", [*before]) for n in range(width)]
            jobs |= {job.name: job for job in before}
    assert sum(map(len, restarted.machine.snapshot_chunks())) < 200 * width * stages
    restarted.restart()
    for replica in replicas:
        job = replica.call("submit", "last", [job.name for job in before])
        for _ in range(stages):
            job = job.after[-1]
        assert (job.name, job.after) == (f"0-{width - 1}", [])
    assert steady.machine.digest == restarted.machine.digest
    assert [*steady.machine.state_hash()] == [*restarted.machine.state_hash()] != [0]
    restarted.machine.instance.jobs["0-0"].name = "other"
    assert [*steady.machine.state_hash()] != [*restarted.machine.state_hash()]


def test_argument_in_the_extended_encoding_needs_version_2_of_the_binding():
    replica, shared = Replica("Box"), [[bytes(10_000)]] * 1000
    with pytest.raises(MethodFailed, match="Nothing was done"):
        replica.call("put", "a", shared)
    replica.machine.apply(CLASS_ENTRY + replica.machine.binding._replace(version=2).encode())
    replica.machine.apply(replica.binding)
    replica.restart()
    assert replica.call("put", "a", shared) == shared


HEAD = """
import array, dataclasses, enum, functools, io, itertools, logging, queue, re, threading, types
from collections import ChainMap, defaultdict
from random import Random, random
from engine.replicated import command, query

def counting():
    seen = []
    def add(item):
        seen.append(item)
    return add

def with_default(item, seen=[]):
    seen.append(item)

@functools.cache
def square(number):
    return number * number

__caches__ = ["hits"]
LIMITS, total, pattern, ids, in_closure = {"a": [1]}, 0, None, itertools.count(), counting()
log, lock, rate_cache, hits, memory = logging.getLogger("app"), threading.Lock(), {}, [], []

@dataclasses.dataclass
class Ticket:
    id: int = dataclasses.field(default_factory=itertools.count(1).__next__)
    tags: list = dataclasses.field(default_factory=list)

class Color(enum.Flag):
    RED, BLUE = 1, 2
    def __init__(self, value):
        self.uses = 0
    @functools.cached_property
    def label(self):
        return self.name.lower()

class Table(dict):
    pass

def numbers():
    yield from itertools.count()

def ring():
    items = []
    items.append(items)
    return items

hit, note, steps = hits.append, log.debug, {"a": functools.partial(max, 1), "b": lambda: 1}
unused = numbers(), itertools.cycle("ab"), iter([1]), array.array("i", [1]), ring(), Table(a=1)

class App:
    votes, lazy, value = {}, defaultdict(lambda: 0), 0

    def __init__(self, items=[]):
        self.items = items

    @command
    def run(self, own={}):
        global total, pattern
"""


def app_that_runs(statement, tmp_path, ending=""):
    path = tmp_path / f"app_{crc32((statement + ending).encode())}.py"
    path.write_text(f"{HEAD}        {statement}\n{ending}\n")
    replica = Replica("App", path)
    attributes = vars(replica.machine.instance).values()
    replica.machine.outside = OutsideState(replica.definition, attributes)
    return replica


@pytest.mark.parametrize(
    ("statement", "text"),
    [
        ("self.votes['a'] = 1", "the class attribute App.votes"),
        ("self.lazy['a'] += 1", "the class attribute App.lazy"),
        ("App.value += 1; return self.value", "the class attribute App.value"),
        ("App.added = 1", "the class attribute App.added"),
        ("total += 1; return total", "the global variable total"),
        ("LIMITS['a'].append(2)", "the global variable LIMITS"),
        ("memory.append(lock)", "the global variable memory"),
        ("rate_cache[1] = 2", "the global variable rate_cache"),
        ("App.memo = 1", "the class attribute App.memo"),
        ("App._last_ = 1", "the class attribute App._last_"),
        ("pattern = re.compile(str(self.value))", "the global variable pattern"),
        ("next(ids)", "the global variable ids"),
        ("own['a'] = 1", "the default value of App.run.own"),
        ("with_default(1)", "the default value of with_default.seen"),
        ("in_closure(1)", "the closure variable counting.<locals>.add.seen"),
        ("counting.calls = 1", "the function attribute counting.calls"),
        ("Ticket()", "the default factory of Ticket.id"),
        ("Color.RED.uses += 1; return Color.RED.uses", "the attribute Color.RED.uses"),
    ],
)
def test_state_outside_of_self_is_reported_and_keeps_snapshots_away(tmp_path, statement, text):
    replica = app_that_runs(statement, tmp_path)
    replica.call("run")
    assert replica.machine.outside_problem.startswith(f"{text} has changed")
    with pytest.raises(SnapshotPostponed, match=text):
        replica.machine.snapshot_chunks()


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("itertools.count(1).__next__", "assert x() == 1"),
        ("functools.partial(next, itertools.count())", "x()"),
        ("Random(1).randrange", "x(5)"),
        ("[].append", "x(1)"),
        ("numbers()", "next(x)"),
        ("numbers(); next(x)", "next(x)"),
        ("(n for n in range(9)); next(x)", "next(x)"),
        ("itertools.cycle('ab')", "next(x)"),
        ("itertools.product('ab', 'cd'); next(x)", "next(x)"),
        ("itertools.tee(range(5))", "next(x[0])"),
        ("iter(range(1 << 70))", "next(x)"),
        ("map(str, [1, 2])", "next(x)"),
        ("{'ids': itertools.count()}", "next(x['ids'])"),
        ("defaultdict(itertools.count().__next__)", "x['a']; x.clear()"),
        ("[counting()]", "x[0](1)"),
        ("[types.SimpleNamespace(n=0)]", "x[0].n += 1"),
        ("[Table()]", "x[0]['a'] = 1"),
        ("Table()", "x.n = 1"),
        ("__import__('configparser').ConfigParser()", "x['a'] = {}"),
        ("__import__('weakref').WeakValueDictionary()", "x['a'] = App"),
        ("ChainMap()", "x['a'] = 1"),
        ("ring()", "x.append(1)"),
        ("array.array('i', [0])", "x[0] += 1"),
        ("memoryview(bytearray(1))", "x[0] += 1"),
        ("io.StringIO()", "x.write('a')"),
        ("queue.Queue()", "x.put(1)"),
    ],
)
def test_state_in_iterators_buffers_and_callables_is_reported(tmp_path, value, change):
    replica = app_that_runs(change, tmp_path, f"x = {value}")
    replica.machine.snapshot_chunks()
    replica.call("run")
    with pytest.raises(SnapshotPostponed, match=r"variable x has changed.* an int for a counter"):
        replica.machine.snapshot_chunks()


def test_looking_at_an_iterator_consumes_nothing(tmp_path):
    ending = "x = numbers(), itertools.cycle('ab'), iter([1, 2]), zip('ab')"
    replica = app_that_runs("self.items += map(next, x)", tmp_path, ending)
    replica.call("run")
    replica.call("run")
    assert replica.machine.instance.items == [0, "a", 1, ("a",), 1, "b", 2, ("b",)]


def test_counter_in_self_is_refused_with_what_to_use(tmp_path):
    with pytest.raises(MethodFailed, match=r"self\.ids has .*count.*use an int for a counter"):
        app_that_runs("self.ids = itertools.count()", tmp_path).call("run")


@pytest.mark.parametrize(("read", "name"), [("self.size", "size"), ("self.items[0].sum", "sum")])
def test_query_that_fills_a_cached_property_is_told_so(tmp_path, read, name):
    ending = f"""
    size = functools.cached_property(lambda self: 1)
    get = query(lambda self: {read})

class Order:
    sum = functools.cached_property(lambda self: 1)
"""
    replica = app_that_runs("self.items.append(Order())", tmp_path, ending)
    replica.call("run")
    with pytest.raises(MethodFailed, match=rf"cached_property {name} .* a @property"):
        replica.call("get")


@pytest.mark.parametrize(
    "statement",
    [
        "self.value += LIMITS['a'][0]; self.items.append(1)",
        "log.setLevel(10); log.debug('a'); lock.acquire()",
        "square(3); hits.append(1)\n        if pattern is None: pattern = re.compile('a')",
        "hit(1); note('a'); random(); steps['a'](2); Ticket(5); Color.RED.label; ~Color.RED",
    ],
)
def test_constants_loggers_and_caches_are_no_state(tmp_path, statement):
    replica = app_that_runs(statement, tmp_path)
    replica.call("run")
    replica.restart()


SEEDED = """
    SHARED = []

    def __init__(self):
        self.first, self.second, self.SEED = SEED, self.SHARED, 1

SEED = []
"""


@pytest.mark.parametrize(
    ("statement", "text"),
    [
        ("self.first.append(self.SEED); self.second.append(1)", ""),
        ("SEED.append(1)", "the global variable SEED"),
        ("self.first.append(1); return len(SEED)", "the global variable SEED"),
        ("self.SHARED.append(1)", "the class attribute App.SHARED"),
    ],
)
def test_variable_that_is_also_in_self_may_be_used_only_there(tmp_path, statement, text):
    replica = app_that_runs(statement, tmp_path, SEEDED)
    replica.call("run")
    assert replica.machine.outside_problem.partition(" has changed")[0] == text


@pytest.mark.parametrize(
    ("statement", "helper"),
    [
        ("Helper()", "class Helper:\n    def __init__(self): SEED.append(1)"),
        ("Helper()", "class Helper:\n    def __init__(self, to=SEED): to.append(1)"),
        ("self.first.append(1); self.__init__()", ""),
        ("App().first.append(1)", ""),
        ("type(self)().first.append(1)", ""),
    ],
)
def test_only_the_first_call_of_the_own_constructor_may_use_it(tmp_path, statement, helper):
    replica = app_that_runs(statement, tmp_path, SEEDED + helper)
    replica.call("run")
    assert "has changed" in replica.machine.outside_problem


ZONE = """
import datetime

class Local(datetime.tzinfo):
    def utcoffset(self, moment):
        return datetime.timedelta(hours=1)

NOW = datetime.datetime(2030, 1, 1, tzinfo=Local())
"""


def test_time_in_a_zone_without_a_name_is_neither_returned_nor_saved(tmp_path):
    replica = app_that_runs("self.items = NOW; return NOW", tmp_path, ZONE)
    with pytest.raises(MethodFailed, match=r"result of App\.run has a datetime in a zone of type"):
        replica.call("run")
    with pytest.raises(SnapshotPostponed, match=r"self\.items has a datetime in a zone of type"):
        replica.machine.snapshot_chunks()


def test_snapshots_return_when_the_state_outside_of_self_is_removed(tmp_path):
    replica = app_that_runs(
        "self.votes.clear() if self.votes else self.votes.update(a=1)", tmp_path
    )
    replica.call("run")
    assert replica.machine.outside_problem
    replica.call("run")
    replica.restart()


def test_exception_with_a_constructor_of_its_own_survives_pickle_and_copy():
    with pytest.raises(Exception, match="ann lacks 5") as caught:
        Replica("Box").call("fail", "own")
    error = caught.value
    for duplicate in (copy.copy, copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one))):
        twice = duplicate(duplicate(error))
        assert (type(twice), str(twice), twice.missing) == (type(error), "ann lacks 5", 5)
        assert twice.__notes__ == error.__notes__


def test_unsupported_attribute_postpones_snapshots_until_it_is_removed():
    replica = Replica("Box")
    with pytest.raises(MethodFailed, match=r"was carried out, but now self\.items has a value"):
        replica.call("keep_function")
    with pytest.raises(SnapshotPostponed, match=r"self\.items"):
        replica.machine.snapshot_chunks()
    assert replica.call("put", "function", 1) == 1
    replica.restart()
    assert replica.call("get", "function") == 1


@pytest.mark.parametrize("unsupported", [range(3), "cycle"])
def test_query_is_checked_while_an_attribute_is_unsupported(unsupported):
    replica = Replica("Box")
    replica.call("put", "a", 1)
    instance = replica.machine.instance
    if unsupported == "cycle":
        unsupported = instance.other = []
        unsupported.append(unsupported)
    else:
        instance.other = instance.items["other"] = unsupported
    with pytest.raises(MethodFailed, match=r"query Box\.take has changed the object"):
        replica.call("take", "a")
    assert replica.call("get", "a") == 1
    assert replica.machine.instance.other is unsupported
    with pytest.raises(SnapshotPostponed):
        replica.machine.snapshot_chunks()


def test_only_a_restored_backup_gets_the_defaults_of_missing_fields():
    replica = Replica("Bank")
    replica.call("deposit", "ann", 1)
    del replica.machine.instance.accounts["ann"].tags
    replica.restart()
    assert not hasattr(replica.machine.instance.accounts["ann"], "tags")
    machine, (_, *backup) = replica.new_machine(), replica.machine.snapshot_chunks()
    machine.restore(filter(None, backup))
    assert machine.instance.accounts["ann"].tags == set()


@pytest.mark.parametrize(
    "request_",
    [
        (b"", 1, CALL, (), ()),
        (b"", 1, CALL, (b"Counter.add",), ()),
        (b"", 1, CALL, ("Counter.add",), (b"",)),
        (b"short", 1, CALL, (b"Counter.add",), (b"\x91\x80",)),
        (SESSION, 1 << 63, CALL, (b"Counter.add",), (b"\x91\x80",)),
        (b"", 1, CALL),
        7,
    ],
)
def test_malformed_frame_is_dropped(request_):
    assert Replica("Counter").write(request_) is None


@pytest.mark.parametrize("name", [b"Counter.add", b"Counter.get", b"Counter.__init__", b"\xff"])
@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x90", b"\x91\x01", b"\x92\x80\xd4\x6e\x00"])
def test_invalid_call_is_an_outcome(name, data):
    replica = Replica("Counter")
    ((code, _, ((exception, _),)),) = replica.write((b"", 1, CALL, (name,), (data,)))
    assert (code, bool(exception), replica.call("get")) == (commands.OK, True, 0)


def test_store_and_class_refuse_each_others_log_and_snapshot():
    replica, store = Replica("Counter"), KvStateMachine()
    with pytest.raises(RefusedError, match="holds a replicated class"):
        store.apply(replica.binding)
    with pytest.raises(RefusedError, match="holds a replicated class"):
        read_snapshot(1, replica.machine.snapshot_chunks())
    with pytest.raises(RefusedError, match="holds a key/value store"):
        apply(replica.new_machine(), commands.put(b"k", b""))
    with pytest.raises(RefusedError, match="holds a key/value store"):
        replica.new_machine().restore(store.snapshot_chunks())


def test_idle_group_gets_no_entry_that_would_precede_its_class(tmp_path):
    served = ServedClass(load_class(f"{CLASSES}:Counter"), str(tmp_path))
    handler = served.create_handler(1, lambda reason: None, False)
    raft = SimpleNamespace(term=1, leader=0, node_id=1)
    handler.replica = SimpleNamespace(raft=raft, applied_index=1, has_backlog=False, group=1)
    assert handler.deadlines.step(0) == handler.deadlines.step(10**15) == []
