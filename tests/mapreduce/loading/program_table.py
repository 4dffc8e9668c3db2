"""The table of programs whose jobs must give the inline result, unless they ask for new processes.

The job of each program yields `f(line)`. Its result also has the files in the folder `FILES`.
"""

import sys
from pathlib import Path
from textwrap import dedent
from typing import NamedTuple

from support import run

ONE_PROCESS = "the job runs on one core"
THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"
LINES = ["red fish", "blue fish", "one", "two old hats"]
CLOSE_FILES = "if globals().get('log'): log.close()"

JOB = """
from engine.mapreduce import Job, main, run
class Apply(Job):
    def map(self, document, line):
        yield line, repr(f(line))
"""
OWN_MODULE = """
LEAST, TABLE = 1, {}
def long_words(line): return [word for word in line.split() if len(word) >= LEAST]
"""


class Program(NamedTuple):
    top: str
    """Defines `f`."""
    setting: str = "pass"
    """One line that follows; in a guarded script it stands under the guard."""
    needs: str = ""
    """A package of the extra `test-extras`."""
    obstacle: str = ""
    """Words of the message if workers cannot be copies, so that the job runs in one process."""
    unsendable: str = ""
    """The variable that cannot be sent."""
    stays_behind: bool = False
    """True if workers that are new processes may give another result."""


VALUES = {
    "fitted pipeline": Program("""
        from sklearn.feature_extraction.text import TfidfVectorizer
        from sklearn.naive_bayes import MultinomialNB
        from sklearn.pipeline import make_pipeline
        model = make_pipeline(TfidfVectorizer(preprocessor=lambda text: text[1:]), MultinomialNB())
        def f(line): return model.predict_proba([line]).round(5).tolist()""",
        "model.fit(['a fish', 'old hats'], [0, 1])", needs="sklearn"),
    "validated model": Program("""
        import pydantic
        class Row(pydantic.BaseModel):
            words: list[str]
            @pydantic.field_validator("words", mode="before")
            @classmethod
            def split(cls, text): return text.split()
        def f(line): return Row(words=line).model_dump_json()""", needs="pydantic"),
    "frame": Program("""
        import pandas
        prices = pandas.DataFrame({"price": [2, 3]}, index=["one", "red fish"])
        def f(line): return int(prices["price"].get(line, 0))""",
        "prices.loc['one'] = 9", needs="pandas"),
    "classes": Program("""
        import collections, dataclasses, enum
        Size = enum.Flag("Size", "SHORT LONG")
        Pair = collections.namedtuple("Pair", "text size")
        @dataclasses.dataclass(frozen=True, slots=True)
        class Word:
            text: str
        class Plugin:
            known = []
            def __init_subclass__(cls): Plugin.known.append(cls.__name__)
        class Upper(Plugin): pass
        KNOWN = {Word("one"): Size.SHORT}
        def f(line): return Pair(line, KNOWN.get(Word(line), Size.LONG)), Plugin.known"""),
    "functions": Program("""
        import functools, re, threading
        def scaler():
            factor = 1
            def set_factor(new):
                nonlocal factor
                factor = new
            return set_factor, lambda number: number * factor
        set_factor, scale = scaler()
        size, vowels = functools.singledispatch(lambda _: 0), re.compile("[aeiou]").findall
        size.register(list, functools.partial(len))
        lock, LIMIT = threading.Lock(), 4
        @functools.cache
        def f(line):
            with lock: return scale(size(vowels(line))), eval("LIMIT")""", "set_factor(7)"),
    "identity": Program("""
        import abc
        class Wordlike(abc.ABC): pass
        Wordlike.register(str)
        ABSENT, NOTHING = "no such word", object()
        notes = {"text": ABSENT, "object": NOTHING}
        rows = [{"number": number} for number in range(3000)]
        index = {row["number"]: row for row in rows}
        def f(line):
            return (notes["text"] is ABSENT, notes["object"] is NOTHING, rows[7] is index[7],
                isinstance(line, Wordlike))"""),
    "own module": Program("""
        import own_module
        from own_module import TABLE
        def f(line): return own_module.long_words(line), TABLE, TABLE is own_module.TABLE""",
        "own_module.LEAST = TABLE['least'] = 4"),
    "compiled object": Program("""
        import hashlib
        salted = hashlib.md5(b"pepper")
        def f(line):
            digest = salted.copy()
            digest.update(line.encode())
            return digest.hexdigest()""", unsendable="salted"),
    "database in memory": Program("""
        import sqlite3
        base = sqlite3.connect(":memory:")
        def f(line): return base.execute("select count(*) from sqlite_master").fetchone()""",
        "base.execute('create table words (word)')", unsendable="base"),
}  # fmt: skip

SETTINGS = {
    "standard library": Program("""
        import csv, decimal
        def f(line): return decimal.Decimal(len(line)) / 7, csv.field_size_limit()""",
        "decimal.getcontext().prec = 3; csv.field_size_limit(1 << 24)"),
    "time zone": Program("""
        import os, time
        def f(line): return time.strftime("%H", time.localtime(0))""",
        "os.environ['TZ'] = 'FAR-5'; time.tzset()", stays_behind=True),
    "patched constant": Program("""
        import string
        def f(line): return line.strip(string.octdigits)""",
        "string.octdigits += 'hs'", stays_behind=True),
    "patched method": Program("""
        import fractions
        def f(line): return str(fractions.Fraction(len(line), 5))""",
        "fractions.Fraction.__str__ = lambda self: 'some'", stays_behind=True),
    "registry of a library": Program("""
        import mimetypes, socket
        def f(line): return mimetypes.guess_type("a.fishy")[0], socket.getdefaulttimeout()""",
        "mimetypes.add_type('x/fish', '.fishy'); socket.setdefaulttimeout(900)", stays_behind=True),
    "option of a library": Program("""
        import numpy
        def f(line): return str(numpy.array([len(line) / 7]))""",
        "numpy.set_printoptions(precision=2)", needs="numpy", stays_behind=True),
    "handler of a signal": Program("""
        import signal
        def f(line): return callable(signal.getsignal(signal.SIGUSR2))""",
        "signal.signal(signal.SIGUSR2, print)", stays_behind=True),
    "order of a set": Program("""
        letters = set("abcdefghijklmnop")
        columns = list(letters)
        def f(line): return list(letters) == columns""", stays_behind=True),
    "hash": Program("""
        hashes = [hash("one")]
        def f(line): return hash(line) in hashes""", stays_behind=True),
}  # fmt: skip

FILES = {
    "prepared folder": Program("""
        import mimetypes, os, shutil
        mimetypes.add_type("x/hat", ".hat")
        shutil.rmtree(FILES)
        os.mkdir(FILES)
        def f(line): return len(line)""", "open(f'{FILES}/report', 'w').close()"),
    "mapped array": Program("""
        import numpy
        seen = numpy.memmap(f"{FILES}/seen", "u1", "w+", shape=20)
        def f(line): seen[len(line)] = 1""", needs="numpy", unsendable="seen"),
    "file with lookups": Program("""
        table = open(f"{FILES}/../letters", "rb", buffering=0)
        def look_up(position):
            table.seek(position)
            return table.read(1)
        def f(line): return sorted({look_up(len(line)) for _ in range(20_000)})""",
        unsendable="table"),
    "file read in order": Program("""
        labels = open(f"{FILES}/../letters")
        def f(line): return labels.read(1)""",
        obstacle="labels", unsendable="labels"),
    "written file": Program("""
        log = open(f"{FILES}/log", "w")
        def f(line): print(line, file=log)""", obstacle="log", unsendable="log"),
    "appended file": Program("""
        log = open(f"{FILES}/log", "a")
        print("started", file=log)
        def f(line): print(line, file=log)""", obstacle="log", unsendable="log"),
    "file that a worker opens": Program("""
        log = None
        def f(line):
            global log
            log = log or open(f"{FILES}/log", "a")
            log.write(f"{line}\\n")"""),
    "database file": Program("""
        import sqlite3
        base = sqlite3.connect(f"{FILES}/../words.db", isolation_level=None)
        base.execute("create table if not exists starts (n)")
        base.execute("insert into starts values (1)")
        def f(line): return base.execute("select count(*) from starts").fetchone()""",
        obstacle=" base", unsendable="base"),  # the space excludes "database"
}  # fmt: skip

THREADS = {
    "pools of BLAS, OpenMP and Arrow": Program("""
        import numpy, pyarrow
        from sklearn.cluster import KMeans
        points = numpy.arange(4000.0).reshape(-1, 2)
        model = KMeans(2, init=points[:2]).fit(points)
        def f(line):
            table = pyarrow.table({"label": model.predict(points)})
            square = numpy.ones((300, 300))
            return len(table.group_by("label").aggregate([])), int((square @ square).sum())""",
        "f('')", needs="sklearn"),
    "pool of Polars": Program("""
        import polars
        numbers = polars.DataFrame({"n": range(50_000)})
        def f(line): return numbers.group_by(polars.col("n") % len(line)).len().height""",
        "f('ab')", needs="polars", obstacle="the job uses polars"),
    "pool of the program": Program("""
        import concurrent.futures
        pool = concurrent.futures.ThreadPoolExecutor(1)
        def f(line): return pool.submit(len, line).result()""",
        "f('')", obstacle="pool", unsendable="pool"),
}  # fmt: skip

PROGRAMS = VALUES | SETTINGS | FILES | THREADS


def prepare(folder, program):
    """Write the files that a program needs, and return its source up to the setting."""
    for name in ("files", "in"):
        (folder / name).mkdir(parents=True)
    for number, line in enumerate(LINES):
        (folder / "in" / f"{number}.txt").write_text(f"{line}\n")
    (folder / "letters").write_text("abcdefghijklmnopqrstuvwxyz")
    (folder / "own_module.py").write_text(OWN_MODULE)
    return f"FILES = '{folder}/files'{dedent(program.top)}{JOB}"


def result_in(folder):
    """Return the lines of the job's output, and those of each file that the program has written."""
    paths = sorted(Path(folder, "out").glob("mr-out-*"))
    output = [line for path in paths for line in path.read_text().splitlines()]
    files = Path(folder, "files").iterdir()
    return output, {path.name: sorted(path.read_bytes().splitlines()) for path in files}


def inline_result(folder, program):
    """Return the result of a program whose job runs in its own process."""
    source = (
        f"{prepare(folder, program)}{program.setting}\nrun(Apply, 'in', out='out', on='inline')"
    )
    ran = run([sys.executable, "-c", f"{source}\n{CLOSE_FILES}"], cwd=folder)
    assert (ran.code, ran.err) == (0, "")
    output, files = result_in(folder)
    assert len(output) == len(LINES)
    return output, files
