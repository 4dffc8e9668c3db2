"""A job that changes a variable of its program gives the inline result."""

import tarfile
from pathlib import Path

import pytest
from mapreduce.loading.program_table import ONE_PROCESS
from mapreduce.loading.scripts import inputs, printed, script
from mapreduce.output_jobs import output_lines
from support import engine, import_or_skip, needs_linux

__all__ = ["inputs"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]

JOB = """
import collections, dataclasses, functools, io, logging, re, threading, types
{}
class Work(Job):
    split_bytes = 64 << 10
    {}
    def map(self, document, line):
        yield "result", repr(f(self, line[:3]))
"""
CHANGES = {
    "set": ("seen = set()\ndef f(_, x): return x in seen, seen.add(x)", "seen"),
    "vocabulary": ("ids = collections.defaultdict(lambda: len(ids))\nf = lambda _, x: ids[x]",
        "ids"),
    "same size": ("n = {'all': 0.5}\ndef f(_, x):\n n['all'] += 1\n return n", "n"),
    "nested": ("by = {'a': ([], 1)}\ndef f(_, x): return by['a'][0].append(x), by", "by"),
    "large": ("rows = [{'n': 0} for _ in range(5000)]\n"
        "def f(_, x):\n rows[77]['n'] += 1\n return rows[77]", "rows"),
    "object": ("@dataclasses.dataclass\nclass S: n: int = 0\ns = S()\n"
        "def f(_, x):\n s.n += 1\n return s", "s.n"),
    "object with slots": ("@dataclasses.dataclass(slots=True)\nclass S: n: int = 0\ns = [S()]\n"
        "def f(_, x):\n s[0].n += 1\n return s", "s"),
    "global number": ("n = 0\ndef f(_, x):\n global n\n n += 1\n return n", "n"),
    "previous line": ("last = None\ndef f(_, x):\n global last\n old, last = last, x\n return old",
        "last"),
    "made on first use": ("seen = None\ndef f(_, x):\n global seen\n seen = seen or [x]\n"
        " return seen", "seen"),
    "made by setup": ("made = None\ndef f(_, x): return made.append(x), len(made)", "made"),
    "new attribute": ("class S: first = None\ns = S()\n"
        "def f(_, x):\n s.first = s.first or x\n return s.first", "s.first"),
    "closure": ("def make():\n n = 0\n def f(_, x):\n  nonlocal n\n  n += 1\n  return n\n"
        " return f\nf = make()", "n"),
    "default": ("def f(_, x, seen=collections.deque()): return seen.append(x), len(seen)", "f"),
    "class attribute": ("def f(self, x): return self.kept.append(x), len(self.kept)", "Work.kept"),
    "array": ("import numpy\nsums = numpy.zeros(9)[2:]\n"
        "def f(_, x):\n sums[0] += 1\n return sums[0]", "sums"),
    "frame": ("import numpy, pandas\nt = pandas.DataFrame({'n': [0]})\n"
        "def f(_, x):\n t.loc[0, 'n'] += 1\n return t.n[0]", "t"),
    "nullable column": ("import numpy, pandas\nt = pandas.Series([0], dtype='Int64')\n"
        "def f(_, x):\n t[0] += 1\n return t[0]", "t"),
    "buffer": ("text = io.StringIO()\ndef f(_, x): return text.write(x), text.tell()", "text"),
    "hash": ("import hashlib\nh = hashlib.md5()\ndef f(_, x): return h.update(b'x'), h.digest()",
        "h"),
    "set of a library": ("import sortedcontainers\nseen = sortedcontainers.SortedSet()\n"
        "def f(_, x): return x in seen, seen.add(x)", "seen"),
    "index of a library": ("import datasketch\nseen = datasketch.MinHashLSH()\n"
        "def f(_, x):\n m = datasketch.MinHash()\n return x in seen or seen.insert(x, m)", "seen"),
    "step of a model": ("import sklearn.pipeline as p, sklearn.linear_model as models\n"
        "m = p.make_pipeline(models.SGDRegressor())\n"
        "def f(_, x): return m[-1].partial_fit([[1]], [int(x)]).coef_", "m"),
    "model": ("import numpy, sklearn.linear_model as models\nm = models.SGDRegressor()\n"
        "def f(_, x): return m.partial_fit([[1]], [int(x)]).coef_", "m"),
}  # fmt: skip
CACHES = {
    "functools": "@functools.cache\ndef g(x): return x\nf = lambda _, x: g(x)",
    "logger": "log = logging.getLogger('own')\nf = lambda _, x: log.debug(x)",
    "library": "f = lambda _, x: (re.compile(x).pattern, sys.path.append(x))",
    "lookup in a frame": "import numpy, pandas\nt = pandas.DataFrame({'a': ['x'], 'b': [[1]]})\n"
        "t['c'], t['d'], t['e'] = 1.5, t.a.astype('category'), t.a.astype('string[pyarrow]')\n"
        "t['f'] = pandas.Timestamp(0, tz='UTC')\nf = lambda _, x: (t.loc[0], t.values, t[t.c > 1])",
    "query": "import datasketch\nseen, m = datasketch.MinHashLSH(), datasketch.MinHash()\n"
        "seen.insert('a', m)\nf = lambda _, x: (x in seen, seen.query(m))",
    "position in a list": "import sortedcontainers as s\nrows = s.SortedList(range(5000))\n"
        "f = lambda _, x: rows[2500]",
    "prediction": "import numpy, sklearn.linear_model as models\n"
        "m = models.SGDRegressor().partial_fit([[1]], [1])\nf = lambda _, x: m.predict([[2]])",
    "flags": "import enum\nF = enum.Flag('F', 'A B')\nf = lambda _, x: F.A | F.B",
    "first use": "import sqlite3\nbase = None\ndef f(_, x):\n global base\n"
        " base = base or sqlite3.connect(':memory:')",
    "property": "class C:\n size = functools.cached_property(lambda _: 5)\nc = C()\n"
        "f = lambda _, x: c.size",
    "for each thread": "own = threading.local()\nf = lambda _, x: setattr(own, 'x', x)",
    "in the job": "f = lambda self, x: self.cache.setdefault(x, x)",
    "filled by setup": "f = lambda self, x: len(self.kept)",
    "copied rows": "import copy\nclass R: pass\nrows = [R() for _ in range(5000)]\n"
        "f = lambda _, x: vars(copy.copy(rows[7]))",
}  # fmt: skip
MEMBERS = """kept = []
    @hook
    def setup(self):
        global made
        made, self.cache = [], {}
        self.kept[:] = [1]"""


@pytest.fixture(autouse=True)
def lines(inputs):
    Path("large").write_text("".join(f"{n % 5:03}{'x' * (64 << 10)}\n" for n in range(16)))


def result(top, on):
    for package in ("datasketch", "numpy", "sklearn", "sortedcontainers"):
        if package in top:
            import_or_skip(package, "test-extras")
    ran = script(JOB.format(top, MEMBERS), f"print(list(run(Work, 'large', workers=2, on={on!r})))")
    return ran.out, ran.err


@pytest.mark.parametrize("case", CHANGES)
def test_change_gives_the_inline_result(case):
    top, name = CHANGES[case]
    shown, errors = result(top, "spawn" if case in ("set", "object") else "")
    (line,) = errors.splitlines()
    assert f"{ONE_PROCESS}, in this process, since it changes {name}, " in line
    assert "to keep a cache for each worker" in line
    assert (shown, "") == result(top, "inline")


@pytest.mark.parametrize("case", CACHES)
def test_cache_leaves_the_job_on_workers(case):
    assert result(CACHES[case], "")[1] == ""


COUNTS = """
    import collections
    counts = collections.Counter()
    class First(Job):
        split_bytes = 64 << 10
        def map(self, document, line):
            if {}:
                counts[line[:3]] += 1
            yield line[:3], 1
    class Last(Job):
        def reduce(self, key, ones):
            if {}:
                counts[key] += 1
            yield key, counts[key]
    class Work(First, Last): pass
    class Steps(Pipeline): steps = [First, Last]
"""


@pytest.mark.parametrize(
    ("in_map", "in_reduce", "expected"),
    [("line[:3] == '004'", False, {"004": 3}), (False, "key == '002'", {"002": 1})],
    ids=["late in map", "in reduce"],
)
def test_program_sees_each_change_once(in_map, in_reduce, expected):
    ending = "run(Work, 'large', workers=2); print(dict(counts))"
    assert printed(COUNTS.format(in_map, in_reduce), ending) == expected


@pytest.mark.parametrize("on", ["", "inline"])
def test_archive_with_a_replaced_member_changes_a_variable_once(on):
    with tarfile.open("in.tar", "w") as archive:
        for name in ("in", "large", "in"):
            archive.add(name)
    ending = f"run(Work, 'in.tar', workers=1, on={on!r}); print([counts['a'], counts['004']])"
    assert printed(COUNTS.format(True, False), ending) == [1, 3]


def test_work_that_another_worker_has_finished_without_the_change_is_discarded():
    Path("large").write_text("".join(f"{n:02}{'x' * (64 << 10)}\n" for n in range(16)))
    assert printed("""
        from engine.mapreduce.execution import executor
        executor.COMMIT_COST_FACTOR, header, program = 0, [], os.getpid()
        class Work(Job):
            split_bytes = 64 << 10
            def map(self, document, line):
                if line.startswith("00"):
                    journal, is_worker = Path("out/.job/journal"), os.getpid() != program
                    wait_until(lambda: not is_worker or b"/run-" in journal.read_bytes(), None)
                    header.append(line)
                yield "rows", len(header)
            def reduce(self, key, sizes):
                yield key, sum(sizes)
        print(list(run(Work, "large", out="out", workers=2)))
    """) == ["rows 16"]


@pytest.mark.parametrize("place", ["--workers=2", "--on=spawn"])
def test_later_step_of_a_command_sees_the_changes(place):
    script(COUNTS.format(True, False))
    ran = engine("mr", "run", "script.py:Steps", "large", "--out=out", place)
    assert (ran.code, output_lines()) == (0, ["000 4", "001 3", "002 3", "003 3", "004 3"])


def test_job_that_needs_workers_is_refused():
    script(COUNTS.format(True, False))
    ran = engine("mr", "run", "script.py:Work", "large", "--out=out", "--record-timeout=1000")
    assert (ran.code, "The job changes counts, " in ran.err) == (2, True)


def test_sampling_for_a_total_order_changes_no_result():
    parts = COUNTS.format(True, False), "Work.total_order = True"
    assert printed(*parts, "print(dict(run(Work, 'large', workers=2))['000'])") == 4
    ran = script(*parts, "run(Work, 'large', on='inline')", code=1)
    assert "Work changes counts, which sampling for total_order would spoil" in ran.err


def test_comparison_copies_no_memory_of_the_program():
    sizes = printed("""
        import psutil
        table = {str(number): str(number) for number in range(1_000_000)}
        class Reads(Both):
            def value(self):
                return psutil.Process().memory_full_info().uss + len(table["5"])
        print(both(Reads))
    """)
    assert max(sizes) < 30e6
