"""Program state: values that a program has set are captured, written, and set in a worker."""

from __future__ import annotations

import collections
import datetime
import functools
import itertools
import operator
import os
import statistics
import string
import sys
import threading
import time
import tracemalloc
import types
import zoneinfo
from decimal import Decimal
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from mapreduce.corpora import write

from engine.errors import UsageError
from engine.mapreduce.loading import object_codec, program_state
from engine.mapreduce.loading.collector import Collector
from engine.mapreduce.loading.program_state import (
    ProgramState,
    encode_state,
    read_state,
)

JOB = """
import argparse, collections, dataclasses, enum, re, threading
from engine.mapreduce import Job

import state_helper

LEAST = 1
FLOOR = 1
UNUSED = threading.Lock()
PATTERN = re.compile("a")
LOCK = threading.Lock()
words = str.split


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


@dataclasses.dataclass
class Point:
    x: int


def longer(word):
    return len(word) >= LEAST


def unused(self):
    return FLOOR


class Own(Job):
    limit = 1

    def map(self, document, line):
        with LOCK:
            yield PATTERN.search(line), (longer(line), state_helper.FACTOR, args.n, self.UNUSED)

    def reduce(self, key, values):
        yield key, VALUE
"""


def import_job(patch: pytest.MonkeyPatch, name: str) -> types.ModuleType:
    """Return a new module with the code of `JOB`."""
    module = types.ModuleType(name)
    module.__file__ = write(os.path.abspath(f"{name}.py"), JOB)
    patch.setitem(sys.modules, name, module)
    exec(compile(JOB, module.__file__, "exec"), vars(module))
    return module


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Module of the program, which has set the two globals that `JOB` uses but does not define."""
    write("state_helper.py", "FACTOR = 1\nOTHER = object()\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    module = import_job(monkeypatch, "state_program")
    module.args, module.VALUE = types.SimpleNamespace(n=1), 0
    yield module
    sys.modules.pop("state_helper", None)


@pytest.fixture
def worker(program, monkeypatch):
    """New import of the program's module, as in a worker."""
    return import_job(monkeypatch, "state_worker")


def capture_values(cls):
    collector = Collector(cls.__module__, lambda module: False)
    collector.add_class(cls, by_name=True)
    return collector.values


def transfer_state(program, worker) -> None:
    """Capture the state in the program and apply it in the worker."""
    ProgramState("", capture_values(program.Own)).write("state")
    read_state("state").apply(worker)


VALUES = [
    None, True, 7, -(1 << 70), 1.5, float("inf"), "naïve", b"\0\xff", [1, [2]], (1, (2,)),
    {"a": {1: 2}}, {1, 2}, frozenset({7}), Decimal("1.10"), Path("a/b"),
    datetime.datetime(2026, 1, 2, 3, 4, tzinfo=datetime.UTC), datetime.date(2026, 1, 2),
    collections.Counter(a=2), collections.deque([1], 3), collections.defaultdict(int, a=1),
    collections.OrderedDict(b=1, a=2), zoneinfo.ZoneInfo("UTC"), range(3), bytearray(b"a"), 1j,
    len, str.split, {(1, "a"): [None]}, {1, (2,)}, "\udcff", urlsplit("//host/path"),
    time.gmtime(0), statistics.NormalDist(1, 2),
]  # fmt: skip


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_values_are_restored_in_the_worker(program, worker, value):
    program.VALUE = value
    transfer_state(program, worker)
    assert value == worker.VALUE
    assert type(worker.VALUE) is type(value)


def test_operator_objects_are_restored_in_the_worker(program, worker):
    program.args = types.SimpleNamespace(n=string.Template("<$word>"))
    program.VALUE = [operator.itemgetter(1), operator.attrgetter("n"), operator.methodcaller("pop")]
    worker.args = types.SimpleNamespace(n=string.Template("$word"))
    worker.VALUE = [operator.itemgetter(0), operator.attrgetter("x"), operator.methodcaller("sort")]
    transfer_state(program, worker)
    assert worker.args.n.substitute(word="a") == "<a>"
    item, attribute, method = worker.VALUE
    assert (item("ab"), attribute(types.SimpleNamespace(n=3)), method([4])) == ("b", 3, 4)


def test_a_method_of_a_class_is_found_by_name(program, worker):
    program.VALUE = datetime.date.fromisoformat
    transfer_state(program, worker)
    assert worker.VALUE("2026-01-02") == datetime.date(2026, 1, 2)


def test_objects_of_the_jobs_own_classes_become_those_of_the_worker(program, worker):
    program.args = types.SimpleNamespace(n=[program.Point(3), program.Colour.BLUE])
    program.VALUE = program.longer
    transfer_state(program, worker)
    assert worker.args.n == [worker.Point(3), worker.Colour.BLUE]
    assert worker.VALUE is worker.longer


class Wrapper:
    """An object that gets missing attributes from another one."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def test_object_with_getattr_is_restored_in_the_worker(program, worker):
    program.VALUE = Wrapper("word")
    transfer_state(program, worker)
    assert worker.VALUE.upper() == "WORD"


def test_globals_of_helpers_and_class_attributes_are_captured(program, worker):
    program.LEAST, program.Own.limit, program.Own.added = 3, 4, "new"
    program.state_helper.FACTOR = 5
    values = capture_values(program.Own)
    assert list(values["state_helper"]) == ["FACTOR"]
    program.state_helper.FACTOR = 1  # the worker of this test has the same module
    ProgramState("", values).apply(worker)
    assert (worker.LEAST, worker.Own.limit, worker.Own.added) == (3, 4, "new")
    assert worker.state_helper.FACTOR == 5


def test_attributes_of_functions_are_captured(program, worker):
    worker.longer.least, program.longer.least = 1, 5
    transfer_state(program, worker)
    assert worker.longer.least == 5


def test_unchanged_value_keeps_the_object_of_the_worker(program, worker):
    """Code such as `x is MISSING`, and default arguments, depend on it."""
    for module in (program, worker):
        module.VALUE = module.Point(1)
    own = worker.VALUE
    transfer_state(program, worker)
    assert worker.VALUE is own


def counted(function):
    """Return a wrapper, which hides the function from the job's class."""

    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@pytest.mark.parametrize("wrap", [counted, functools.cache, functools.cached_property])
def test_globals_of_decorated_functions_are_captured(program, worker, wrap):
    for module in (program, worker):
        module.args, module.VALUE = types.SimpleNamespace(n=1), 0
        module.Own.extra = wrap(module.unused)
    program.FLOOR = 7
    transfer_state(program, worker)
    assert worker.FLOOR == 7


def test_objects_that_refer_to_each_other_are_sent(program, worker):
    for module in (program, worker):
        module.args = types.SimpleNamespace(n=1)
        points = [module.Point(x) for x in range(2000)]
        for before, after in itertools.pairwise(points):
            before.next, after.others = after, {Key(before), Key(after)}
        module.VALUE = points[0]
    program.VALUE.next.x = -1
    transfer_state(program, worker)
    first = worker.VALUE
    assert first.next.x == -1
    assert {id(key.value) for key in first.next.others} == {id(first), id(first.next)}


class Key:
    """An object in a set that refers back to the owner of the set."""

    def __init__(self, value):
        self.value = value


def test_attributes_of_unsendable_object_are_sent_one_by_one(program, worker):
    """The worker keeps its own lock and gets the number."""
    for module in (program, worker):
        module.args = types.SimpleNamespace(n=1, lock=threading.Lock())
    program.args.n = 5
    lock = worker.args.lock
    transfer_state(program, worker)
    assert (worker.args.n, worker.args.lock) == (5, lock)


class Items(dict):
    """A dict subclass, which has items besides attributes."""


class Slots:
    __slots__ = ("lock", "n")


@pytest.mark.parametrize("kind", [Items, Slots])
def test_items_and_slots_of_an_object_are_sent(program, worker, kind):
    change = dict.__setitem__ if kind is Items else setattr
    for module in (program, worker):
        module.VALUE = kind()
        change(module.VALUE, "lock", threading.Lock())
        change(module.VALUE, "n", 1)
    own = worker.VALUE
    lock = own["lock"] if kind is Items else own.lock
    transfer_state(program, worker)
    assert worker.VALUE is own
    change(program.VALUE, "n", 5)
    transfer_state(program, worker)
    sent = worker.VALUE
    assert (sent if kind is Items else {"lock": sent.lock, "n": sent.n}) == {"lock": lock, "n": 5}


def test_a_table_with_a_default_of_its_own_is_sent(program, worker):
    table = "import collections\nVALUE = collections.defaultdict(lambda: 'none')\n"
    for module in (program, worker):
        exec(table, vars(module))
    program.VALUE["a"] = "some"
    transfer_state(program, worker)
    assert (worker.VALUE["a"], worker.VALUE["b"]) == ("some", "none")


def test_data_beside_an_object_that_cannot_be_sent_may_differ(program, worker):
    """A time or a process ID differs although the program has not set it."""
    for number, module in enumerate((program, worker)):
        module.VALUE = {"lock": threading.Lock(), "started": number}
    lock = worker.VALUE["lock"]
    transfer_state(program, worker)
    assert (worker.VALUE["lock"], worker.VALUE["started"]) == (lock, 0)


def test_a_changed_value_that_cannot_be_sent_is_refused(program, worker, monkeypatch):
    program.args = worker.args = types.SimpleNamespace(n=1)
    program.VALUE, worker.VALUE = [threading.Lock(), 1], [threading.Lock(), 1]
    transfer_state(program, worker)
    program.VALUE[1] = threading.Lock()
    with pytest.raises(UsageError, match=r"uses VALUE.*type list"):
        transfer_state(program, worker)
    monkeypatch.setattr(program_state, "SENT_BYTES_MAX", 10)
    program.VALUE, worker.VALUE = "long" * 10, "long" * 10
    transfer_state(program, worker)
    program.VALUE = "longer" * 10
    with pytest.raises(UsageError, match=r"uses VALUE.*type str"):
        transfer_state(program, worker)


@pytest.mark.parametrize("decorator", ["", "@functools.cache\n"])
def test_a_function_that_the_program_defines_again_is_refused(program, worker, decorator):
    """The worker has another function with the same name."""
    again = f"import functools\n{decorator}def longer(word):\n    return None\n"
    exec(again, vars(program))
    with pytest.raises(UsageError, match=r"uses longer.*is different.*--on inline"):
        transfer_state(program, worker)


def test_a_function_to_which_the_program_has_given_a_cache_is_the_same(program, worker):
    program.longer = functools.cache(program.longer)
    transfer_state(program, worker)
    assert worker.longer("word")


def test_another_lambda_of_the_same_line_is_refused(program, worker):
    for module in (program, worker):
        exec("ORDERS = [lambda x: x, lambda x: -x]\nVALUE = ORDERS[0]", vars(module))
    transfer_state(program, worker)
    program.VALUE = program.ORDERS[1]
    with pytest.raises(UsageError, match=r"uses VALUE.*type function"):
        transfer_state(program, worker)


def test_only_the_arguments_that_a_job_uses_are_captured(program, worker):
    """Others may differ when the job is resumed, such as the flag `resume`."""
    program.args = types.SimpleNamespace(n=1, resume=False)
    first = capture_values(program.Own)
    program.args.resume = True
    assert capture_values(program.Own) == first
    program.args.n = 2
    assert capture_values(program.Own) != first
    transfer_state(program, worker)
    assert vars(worker.args) == {"n": 2}
    program.VALUE = program.args
    transfer_state(program, worker)
    assert vars(worker.VALUE) == {"n": 2, "resume": True}


def test_only_what_the_job_uses_is_captured(program):
    del program.args, program.VALUE
    assert "UNUSED" not in capture_values(program.Own)[""]
    assert "LOCK" in capture_values(program.Own)[""]


def test_an_object_that_each_import_makes_is_left_to_the_worker(program, worker):
    lock = worker.LOCK
    transfer_state(program, worker)
    assert worker.LOCK is lock


def test_an_object_that_only_the_program_has_is_refused_by_name(program, worker):
    program.VALUE = program.LOCK
    with pytest.raises(UsageError, match=r"uses VALUE.*type lock.*--on inline"):
        transfer_state(program, worker)


def test_equal_values_have_equal_bytes(program):
    program.VALUE = {"b", "a", "c"}
    first = encode_state(ProgramState("", capture_values(program.Own)))
    program.VALUE = {"c", "a", "b"}
    assert encode_state(ProgramState("", capture_values(program.Own))) == first


def test_a_large_value_is_not_copied(monkeypatch):
    """A global may use most of the memory."""
    monkeypatch.setattr(program_state, "SENT_BYTES_MAX", 1 << 20)
    value = bytes(8 << 20)
    tracemalloc.start()
    try:
        assert program_state.encode_variable(value, "job")[0].digest
        assert tracemalloc.get_traced_memory()[1] < 0.5 * len(value)
    finally:
        tracemalloc.stop()


def test_a_class_is_looked_up_once_for_all_of_its_objects(monkeypatch):
    found: list[str] = []
    find = object_codec.find_by_name
    monkeypatch.setattr(
        object_codec, "find_by_name", lambda *name: found.append(name[1]) or find(*name)
    )
    object_codec.Encoder("job").encode([datetime.date.fromordinal(day) for day in range(1, 1000)])
    assert found == ["date"]
