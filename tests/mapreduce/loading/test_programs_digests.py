"""Digests for `resume`: equal for an unchanged program, and different for a changed variable."""

import decimal
import json
import os
import sys
import tracemalloc
from pathlib import Path
from types import ModuleType

import pytest
import support
from support import import_or_skip

from engine.mapreduce.loading.step_classes import step_classes
from engine.mapreduce.loading.variable_digests import variable_digests

JOB = """
from engine.mapreduce import Job, Pipeline
class Count(Job):
    def map(self, document, line):
        yield value, 1
class Steps(Pipeline):
    steps = [Count]
"""
PRINT_STEP = """
from engine.mapreduce.loading.step_classes import step_classes
from engine.mapreduce.loading.step_digest import step_digest
print(step_digest(Steps, step_classes(Steps, "steps")[0], {}))
"""
PRINT_VARIABLES = """
import json
from engine.mapreduce.loading.variable_digests import variable_digests
print(json.dumps(variable_digests(Count)))
"""
POINT = "import dataclasses\n@dataclasses.dataclass\nclass Point: x: object\n"


@pytest.fixture
def notebook(monkeypatch):
    """Function that runs statements in a new notebook, and returns it with a job."""

    def run_cells(statements):
        monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
        exec(statements + JOB, vars(sys.modules["__main__"]))
        return sys.modules["__main__"]

    return run_cells


def changed(before, after):
    return {name for name in before | after if before.get(name) != after.get(name)}


def output_of(source, **environment):
    Path("script.py").write_text(source)
    ran = support.run([sys.executable, "script.py"], env=os.environ | environment)
    assert ran.code == 0, ran.err
    return ran.out


@pytest.mark.parametrize(
    ("statements", "name"),
    [
        ("LIMIT = $\ndef value(): return LIMIT", "LIMIT"),
        ("def f(n=$): pass\nvalue = [f]", "f"),
        ("class Rule:\n least = $\nvalue = Rule()", "Rule.least"),
        ("class Rule:\n def f(self): return $\nvalue = Rule()", "Rule.f"),
        ("def make(least): return lambda: least\nvalue = make($)", "least"),
        ("import abc\nclass A(abc.ABC): pass\nA.register([0, int, str][$])\nvalue = A", "A"),
        ("value = [{'n': (n, {$})} for n in range(1000)]", "value"),
        ("value = [$ << 70] * 1000", "value"),
        ("value = [[n] for n in range(1000)]\nvalue += value, value[$]", "value"),
        (POINT + "value = [Point(n) for n in range(1000)]\nvalue[7].x = range($)", "value"),
        ("import datetime\nvalue = [datetime.date(2020, 1, $)] * 1000", "value"),
        ("import threading\nvalue = threading.local()\nvalue.n = $", "value"),
        ("import decimal\ndecimal.getcontext().prec = $", "the decimal context"),
    ],
)
def test_change_shows_in_the_digest_of_its_own_name(notebook, statements, name):
    with decimal.localcontext():
        first, again, other = (
            variable_digests(notebook(statements.replace("$", digit)).Count) for digit in "112"
        )
    assert first == again
    assert changed(first, other) == {name}


def test_variables_of_modules_count_for_a_step(notebook, monkeypatch):
    settings = ModuleType("settings")
    vars(settings).update(__file__=os.path.abspath("settings.py"), LEAST=1, UNUSED=1)
    monkeypatch.setitem(sys.modules, "settings", settings)
    cells = notebook("import settings, string\ndef value(): return settings.LEAST, string.digits")
    (step,) = step_classes(cells.Steps, "steps")
    before = variable_digests(step)
    settings.LEAST = settings.UNUSED = 2
    monkeypatch.setattr("string.digits", "01")
    assert changed(before, variable_digests(step)) == {"settings.LEAST", "string.digits"}


@pytest.mark.parametrize(
    ("expression", "marked"),
    [
        ("[hashlib.sha256()]", ["value"]),
        ("sqlite3.connect(':memory:')", ["value"]),
        ("type('Broken', (), {'__getstate__': lambda self: 1 / 0})()", ["value"]),
        ("sqlite3.connect('file')", []),
        ("open('file', 'w')", []),
        ("threading.Lock(), logging.getLogger('a'), object()", []),
    ],
)
def test_state_that_cannot_be_read_is_marked(notebook, expression, marked):
    cells = notebook(f"import hashlib, logging, sqlite3, threading\nvalue = {expression}")
    digests = variable_digests(cells.Count)
    if hasattr(cells.value, "close"):
        cells.value.close()
    assert [name for name, digest in digests.items() if digest.startswith("?")] == marked


@pytest.mark.parametrize("view", ["base", "base.T", "base[:, ::2]", "pandas.DataFrame(base)"])
def test_large_array_is_hashed_without_a_copy(notebook, view):
    import_or_skip("pandas", "test-extras")
    cells = notebook(f"import numpy, pandas\nbase = numpy.ones((1000, 4000))\nvalue = {view}")
    tracemalloc.start()
    try:
        before = variable_digests(cells.Count)
        assert tracemalloc.get_traced_memory()[1] < cells.base.nbytes / 4
    finally:
        tracemalloc.stop()
    cells.value *= 2
    assert changed(before, variable_digests(cells.Count)) == {"value"}


@pytest.mark.parametrize(("mode", "expected"), [("r", {"value"}), ("r+", set())])
def test_mapped_file_counts_only_if_it_is_read_only(notebook, mode, expected):
    import_or_skip("numpy", "test-extras")
    Path("file").write_bytes(b"ab")
    cells = notebook(f"import numpy\nvalue = numpy.memmap('file', mode='{mode}')")
    before = variable_digests(cells.Count)
    Path("file").write_bytes(b"xyz")
    assert changed(before, variable_digests(cells.Count)) == expected


MODELS = """
import pydantic
from sklearn.ensemble import RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.pipeline import make_pipeline
class Review(pydantic.BaseModel):
    text: str
    stars: int = 3
    @pydantic.field_validator("text")
    @classmethod
    def strip(cls, text): return text.strip()
class Words(set): pass
class Tag:
    def __init__(self, name): self.name = name
forest = RandomForestClassifier(2, random_state=1)
model = make_pipeline(TfidfVectorizer(stop_words="english"), forest).fit(["jam", "tea"], [0, 1])
sets = Words("abcde"), set(map(Tag, "abcde")), set(map(frozenset, ["az", "by", "cx", "dw"]))
value = Review(text="a", stars=1), model, sets, set(map(str, range(2000)))
"""


def test_digests_do_not_depend_on_the_process():
    import_or_skip("sklearn", "test-extras")
    import_or_skip("pydantic", "test-extras")
    source = MODELS + JOB + PRINT_STEP + PRINT_VARIABLES
    first, second = (output_of(source, PYTHONHASHSEED=seed) for seed in "12")
    assert first == second
    assert not json.loads(first.splitlines()[1])["value"].startswith("?")
