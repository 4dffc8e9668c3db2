"""The variables of a program arrive equal in workers, or the job names them.

Each program here asks for workers that are new processes.
"""

import os
import sys
import threading
from pathlib import Path
from textwrap import dedent
from types import ModuleType

import pytest
import support
from documented_examples import run_page
from support import import_or_skip

from engine.errors import JobFailed, UsageError
from engine.mapreduce import run
from engine.mapreduce.loading import capture

JOB = """
from engine.mapreduce import Job, main, run
class Show(Job):
    def map(self, document, line):
        yield repr({}), __import__("os").getpid()
"""
CASES = {
    "sentinel": ("NONE = object()\ndef f(x=NONE): return x is NONE", "f()"),
    "shared": ("a = [1]; b = {'a': a}; a.append(b); t = (a,); a.append(t)", "(t, b['a'] is a)"),
    "deep": ("a = None\nfor n in range(5000): a = [n, a]", "a[1][1][0]"),
    "large": ("""
        rows = {(n, "a"): [{"b": ()}, 1.0, b""] for n in range(1000)}
        same, huge = [[]] * 1000, [[n << 60] for n in range(1000)]""",
        "(rows, same[0] is same[1], huge)"),
    "nan": ("import math\nnames = {math.nan: 1}", "names.get(math.nan)"),
    "subclasses": ("class A: pass\nclass B(A): pass", "A.__subclasses__()"),
    "old default": ("K = 1\ndef f(k=K, *, j=K): return k, j, K\nK = 2", "f()"),
    "closures": ("""
        def make():
            n = 0
            def put(m):
                nonlocal n
                n = m
            def down(m): return m and down(m - 1) + n
            return put, down
        put, down = make()
        put(2)""", "(put(2), down(3))"),
    "old base": ("""
        class A:
            def f(self): return 1
        class B(A):
            def f(self): return super().f() + 1
        class A: pass""", "(B().f(), issubclass(B, A))"),
    "dataclass": ("""
        import dataclasses as d, typing as t
        @d.dataclass(frozen=True, order=True, slots=True)
        class P:
            x: t.Optional["int"]
            y: tuple[int, ...] | None = d.field(default_factory=tuple)
            def known(self): return self in KNOWN
        KNOWN = {P(1), P(2)}
        Q = d.make_dataclass("Q", ["z"])""",
        "(P(1).known(), d.asdict(d.replace(P(3), x=4)), Q(1))"),
    "enum": ("""
        import enum
        class E(enum.Enum):
            A = 1, "a"
            B = 2, "b"
            def __init__(self, n, text): self.text = text
        F = enum.IntFlag("F", "R W")
        S = enum.StrEnum("S", "x y")
        T = {E.B: F.R | F.W}""", "(T[E['B']], E((1, 'a')).text, list(F), S('x') is S.x, ~F.R)"),
    "tuples": ("""
        import collections, typing
        N = collections.namedtuple("N", "a b", defaults=[1])
        class M(typing.NamedTuple):
            c: int
        class D(typing.TypedDict):
            e: int
        n = N(5)""", "(n._replace(a=2), N(3).b, M._make([1])._asdict(), D(e=1))"),
    "abstract": ("""
        import abc, typing
        T, SEEN = typing.TypeVar("T"), []
        class A(abc.ABC, typing.Generic[T]):
            def __init_subclass__(cls, *, tag): SEEN.append(tag)
            @abc.abstractmethod
            def f(self) -> T: ...
        class B(A[int], tag=1):
            f = property(lambda self: 2)
            g, h = staticmethod(abs), classmethod(lambda cls: cls.__name__)
        class Bad(KeyError): pass""", "(SEEN, B().f, B.g(-1), B.h(), isinstance(B(), A), Bad(1))"),
    "decorators": ("""
        import contextlib, functools
        @functools.lru_cache(3)
        def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
        @functools.singledispatch
        def kind(x): return "any"
        kind.register(int, lambda x: "int")
        @contextlib.contextmanager
        def held(): yield 7
        class C:
            v = functools.cached_property(lambda self: 1)
        p = functools.partial(fib, 9)""", "(p(), kind(1), kind(''), held().__enter__(), C().v)"),
    "library": ("""
        import json, logging, re, struct, threading, xml.dom.minidom
        from os import environ
        from random import choice
        from sys import stderr
        find, lock, layout = re.compile("a", re.I).findall, threading.Lock(), struct.Struct("<h")
        log, keys = logging.getLogger("x"), {1: 2}.keys()
        write = json.JSONEncoder(indent=1).encode""",
        "(find('A'), lock.locked(), layout.size, log.name, keys, write([1]), choice([1]),"
        "environ['PATH'], stderr.write(''), xml.dom.minidom.Text)"),
    "by name": ("import threading\nworker = threading.Thread()\nx = 3",
        "(globals()['x'], eval('x'))"),
    "arguments": ("import argparse\nargs = argparse.Namespace(n=1, f=(n for n in ()))", "args.n"),
    "numpy": ("""
        import numpy as np
        from numpy import log
        a = np.arange(60_000, dtype="f4").reshape(3, -1).T[::2]
        others = np.array([(1, "x")], "i2,U3"), np.ma.array([1, 2], mask=[0, 1]), np.array([{}])
        at = np.datetime64(1, "ns")""", "(a, a.sum(), others, at, log(1))"),
    "pandas": ("""
        import pandas as pd
        stock, least = pd.Series({"a": 1, "b": 2, "total": 3}), 0
        total, sample = stock.pop("total"), pd.Series(range(10**5)).sample(1)
        f = pd.DataFrame({"n": pd.array([1, None]), "c": pd.Categorical("a b".split()),
            "t": pd.to_datetime([1, None], utc=True), "o": [{1}, pd.NaT],
            "s": pd.array(["x", None], "string[pyarrow]")}).set_index(["c", "t"])""",
        "(stock, sample, f, f.dtypes, f.query('n > @least', engine='python'))"),
    "polars": ("""
        import polars as pl, pyarrow as pa
        t = pa.table({"d": pa.array(["a", None]).dictionary_encode(), "l": [[1], []]})
        f, e = pl.from_arrow(t), pl.col("l").list.len()
        s = f["l"]""", "(t, f.select(e), s, f.schema)"),
}  # fmt: skip


@pytest.fixture(autouse=True)
def line():
    Path("in.txt").write_text("x\n")


@pytest.fixture(autouse=True)
def second_thread():
    has_ended = threading.Event()
    thread = threading.Thread(target=has_ended.wait)
    thread.start()
    yield
    has_ended.set()
    thread.join()


@pytest.fixture(params=["notebook", "exec"])
def define(request, monkeypatch):
    """Function that returns a job which shows an expression, after some statements."""
    space = {}
    if request.param == "notebook":
        monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
        space = vars(sys.modules["__main__"])

    def define_job(statements, expression):
        exec(dedent(statements) + JOB.format(expression), space)
        return space["Show"]

    return define_job


def shown_by_worker(job):
    ((text, pid),) = run(job, "in.txt", workers=1, reducers=1, record_timeout=1e6, on="spawn")
    assert pid != os.getpid()
    return text


@pytest.mark.parametrize("case", CASES)
def test_worker_computes_what_the_program_does(define, case):
    if case in ("numpy", "pandas", "polars"):
        import_or_skip(case, "test-extras")
    job = define(*CASES[case])
    assert shown_by_worker(job) == next(job().map("", ""))[0]


@pytest.mark.parametrize(
    ("statements", "expression", "name"),
    [
        (
            "import mmap\nfiles = [mmap.mmap(-1, 1)]",
            "len(files)",
            "files, whose object of type mmap",
        ),
        ("import queue\nclass C: q = queue.Queue()", "C.q.maxsize + 1", "C.q, whose .* type Queue"),
        ("from unittest.mock import Mock\nf = Mock(return_value=1)", "f()", "f, whose"),
        (
            "class C:\n def __reduce__(s): return int, ('x',)\nc = C()",
            "len([c])",
            "c, which workers",
        ),
    ],
)
def test_what_cannot_be_sent_is_named(define, capsys, statements, expression, name):
    job = define(statements, expression)
    with pytest.raises(UsageError, match=f"The job uses {name}.*--on inline"):
        shown_by_worker(job)
    assert list(run(job, "in.txt", on="spawn")) == [("1", os.getpid())]
    assert f"on one core, in this process, since it uses {name[:3]}" in capsys.readouterr().err


def test_too_much_data_is_named(define, monkeypatch):
    monkeypatch.setattr(capture, "STATE_BYTES_MAX", 1 << 20)
    with pytest.raises(UsageError, match="uses table, and with it over"):
        shown_by_worker(define("table = bytes(1 << 20)", "len(table)"))


def test_function_that_a_test_has_put_into_a_library_is_sent(define, monkeypatch):
    monkeypatch.setattr("platform.node", lambda: "patched")
    assert shown_by_worker(define("import platform", "platform.node()")) == "'patched'"


def test_workers_read_urls_as_the_program_does(define, monkeypatch):
    fsspec = import_or_skip("fsspec", "remote")
    monkeypatch.setitem(fsspec.config.conf, "s3", {"anon": True})
    job = define("import fsspec", "fsspec.config.conf['s3']")
    assert shown_by_worker(job) == "{'anon': True}"
    monkeypatch.setattr(type(memory := fsspec.filesystem("memory")), "store", {})
    memory.pipe("/in.txt", b"x")
    assert len(list(run(job, "memory://in.txt"))) == 1


def test_page_of_the_manual(capsys):
    run_page(Path(__file__).parents[3] / "docs/jobs/programs.md", capsys)


def test_traceback_has_the_lines_of_a_cell(monkeypatch):
    text = JOB.format("1 / 0")
    monkeypatch.setitem(sys.modules["linecache"].cache, "<cell>", (0, None, text.splitlines(1), ""))
    exec(compile(text, "<cell>", "exec"), space := {})
    with pytest.raises(JobFailed, match=r"(?s)<cell>, line 5, in map.*yield repr\(1 / 0\)"):
        shown_by_worker(space["Show"])


SPAWN = "run(Show, 'in.txt', out='out', on='spawn')"
HELPER = """
import functools, hashlib, random, sqlite3
dice = random.Random(0)
@functools.singledispatch
def kind(x): return 1
salt = hashlib.md5()
def prepare(): salt.update(b'a')
LEAST, NONE, CALLS, BASE = 1, object(), [], sqlite3.connect(":memory:")
def is_none(x): return x is NONE
def one(): return 1
"""
EDIT = "open('helper.py', 'w').write(" + repr(HELPER.replace("return 1", "return 2") + "#") + ")"
SELECT = "BASE.execute('select count(*) from t').fetchone()"
TABLE = "import sqlite3\nBASE = sqlite3.connect(':memory:')\nBASE.execute('create table t (n)')"
PROGRAMS = {
    "import in a function": ("def f():\n from helper import LEAST\n return LEAST",
        "import helper; helper.LEAST = 3", "f()", "3"),
    "module as a value": ("import helper", "helper.LEAST = 3", "getattr(helper, 'LEAST')", "3"),
    "objects of a module": ("from helper import *", "", "is_none(NONE) and bool(BASE)", "True"),
    "callback": ("import helper\ndef f(): return 4", "helper.CALLS += [f]",
        "helper.CALLS[0]()", "4"),
    "edited module": ("import helper", EDIT, "helper.one()", "1"),
    "configured library": ("import mimetypes\nmimetypes.add_type('a/b', '.q')", "",
        "mimetypes.guess_type('x.q')[0]", "'a/b'"),
    "large model": ("import io, os\nmodel = io.BytesIO(b'%d' % os.getpid() + bytes(65 << 20))",
        "", "model.tell()", "0"),
    "model with a lambda": ("import json\nm = json.JSONEncoder(default=lambda x: 0)",
        "m.indent = 5", "m.indent", "5"),
    "cached settings": ("import functools\n@functools.cache\ndef get(): return {'k': 1}",
        "get()['k'] = 2", "get()['k']", "2"),
    "dispatch": ("import helper\ndef f(x): return 2", "helper.kind.register(str, f)",
        "helper.kind('')", "2"),
    "import by name": ("import importlib", "import helper; helper.LEAST = 3",
        "importlib.import_module('helper').LEAST", "3"),
    "generator of a module": ("import helper", "helper.dice.seed(5)",
        "helper.dice.randrange(100)", "79"),
    "connection": (TABLE, "", SELECT, "(0,)"),
    "changed connection": (TABLE, "BASE.execute('insert into t values (1)')", SELECT, "(1,)"),
    "changed file": ("BASE = open('helper.py')", "BASE = open('in.txt')", "BASE.name", "'in.txt'"),
    "object of a library": ("import textwrap\nw = textwrap.TextWrapper()", "w.width = 5",
        "w.width", "5"),
}  # fmt: skip


@pytest.mark.parametrize("call", [SPAWN, "main(Show, ['in.txt', '--out=out', '--on=spawn'])"])
@pytest.mark.parametrize("case", PROGRAMS)
def test_script_and_its_modules(case, call):
    *program, expected = PROGRAMS[case]
    shown, errors = run_script(*program, call)
    assert shown == expected
    assert (
        ("since it uses BASE" in errors) if "changed" in case else not errors or case == "dispatch"
    )


def test_object_that_the_program_changes_through_a_function_is_named():
    program = "import helper", "helper.prepare()", "helper.salt.hexdigest()[:4]"
    for call in (SPAWN, "main(Show, ['in.txt', '--out=out', '--force', '--on=spawn'])"):
        shown, errors = run_script(*program, call)
        assert (shown, "since it uses salt" in errors) == ("'0cc1'", True)


def test_import_in_a_worker_empties_no_file_of_the_program():
    Path("report.py").write_text("file = open('report', 'w', 1)\nN = 1")
    shown, errors = run_script("import report", "report.file.write('a\\n')", "report.N")
    assert (shown, Path("report").read_text(), "report.py, line 1 would write" in errors) == (
        "1",
        "a\n",
        True,
    )


def run_script(top, guarded, expression, call=SPAWN):
    Path("helper.py").write_text(HELPER)
    ending = f"if __name__ == '__main__':\n {guarded}\n {call}\n"
    Path("script.py").write_text(top + JOB.format(expression) + ending)
    ran = support.run([sys.executable, "script.py"])
    assert ran.code == 0, ran.err
    return "".join(map(Path.read_text, Path("out").glob("mr-out-*"))).split()[0], ran.err
