"""Programs that start jobs, as users write them, with all ways to run a job."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from mapreduce.output_jobs import output_lines
from support import CommandResult, engine, run

TEXT = "x y zz the one two\nx again three\n"
LONG = ["again", "one", "the", "three", "two"]
"""Words of `TEXT` with at least three letters."""
WHERE = ([], ["--on", "inline"], ["--workers", "2"])


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "in.txt").write_text(TEXT)
    return tmp_path


def script(folder: Path, text: str, *arguments: str, name: str = "job.py") -> CommandResult:
    """Run a program with `in.txt` as its input and `out` as its output."""
    (folder / name).write_text("from engine.mapreduce import Job, main\n" + text)
    return run([sys.executable, name, "in.txt", "--out", "out", "--force", *arguments])


def keys() -> list[str]:
    return [line.split()[0] for line in output_lines()]


COUNT = """
class Count(Job):
    least = 0
    def map(self, document, line):
        for word in line.split():
            if len(word) >= max(LEAST, self.least):
                yield word, 1
    def reduce(self, word, ones):
        yield word, sum(ones)
"""


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
@pytest.mark.parametrize("setting", ["LEAST = 3", "Count.least = 3"])
def test_values_set_before_main_reach_workers(folder, where, setting):
    text = f"LEAST = 0\n{COUNT}\nif __name__ == '__main__':\n    {setting}\n    main(Count)\n"
    assert script(folder, text, *where).code == 0
    assert keys() == LONG


ON_DEMAND = """
import collections, functools, sqlite3
numbers = collections.defaultdict(lambda: 7)
base = None
bases = {}
class Base:
    one = None
    @classmethod
    def get(cls):
        if cls.one is None:
            cls.one = sqlite3.connect(":memory:")
        return cls.one
class Lazy:
    def __init__(self):
        self.base = None
    def get(self):
        if self.base is None:
            self.base = sqlite3.connect(":memory:")
        return self.base
    @functools.cached_property
    def cached(self):
        return sqlite3.connect(":memory:")
lazy = Lazy()
def get():
    global base
    if base is None:
        base = sqlite3.connect(":memory:")
    return base
def get_named(name):
    if name not in bases:
        bases[name] = sqlite3.connect(":memory:")
    return bases[name]
def all_of_them():
    return [get(), get_named("a"), Base.get(), lazy.get(), lazy.cached]
class Select(Job):
    def map(self, document, line):
        for number, found in enumerate(all_of_them()):
            yield str(number), found.execute("select 7").fetchone()[0]
        if "two" not in numbers:
            numbers["two"] = 2
        yield "numbers", "{one} {two}".format_map(numbers)
    def reduce(self, key, values):
        yield key, values[0]
if __name__ == "__main__":
    all_of_them()
    numbers["one"] = 1
    raise SystemExit(main(Select))
"""


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_lazily_created_objects_are_created_by_workers(folder, where):
    ran = script(folder, ON_DEMAND, *where)
    assert ran.code == 0, ran.err
    assert output_lines() == [*(f"{number} 7" for number in range(5)), "numbers 1 2"]


SETTINGS = """
import csv, decimal, sys
def depth(n):
    return n and 1 + depth(n - 1)
class Settings(Job):
    def map(self, document, line):
        yield "quotient", str(decimal.Decimal(1) / 3)
        yield "field", next(csv.reader([f"x;{'y' * 200_000}"], "semicolons"))[0]
        yield "depth", str(depth(2_000))
        yield "digits", str(len(str(10**5_000)))
    def reduce(self, key, values):
        yield key, values[0]
if __name__ == "__main__":
    decimal.getcontext().prec = 3
    csv.field_size_limit(1_000_000)
    csv.register_dialect("semicolons", delimiter=";")
    sys.setrecursionlimit(5_000)
    sys.set_int_max_str_digits(0)
    raise SystemExit(main(Settings))
"""


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_standard_library_settings_reach_workers(folder, where):
    ran = script(folder, SETTINGS, *where)
    assert ran.code == 0, ran.err
    assert output_lines() == ["depth 2000", "digits 5001", "field x", "quotient 0.333"]


LOGGING = """
import logging
log = logging.getLogger(__name__)
class Logs(Job):
    def map(self, document, line):
        log.debug("seen %s", line)
        yield "n", 1
    def reduce(self, key, values):
        yield key, len(values)
if __name__ == "__main__":
    logging.basicConfig(format="%(name)s|%(levelname)s|%(message)s", TARGET)
    log.setLevel(logging.DEBUG)
    raise SystemExit(main(Logs))
"""


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
@pytest.mark.parametrize("target", ["level=logging.INFO", "filename='job.log'"])
def test_logging_configuration_reaches_workers(folder, where, target):
    ran = script(folder, LOGGING.replace("TARGET", target), *where)
    assert ran.code == 0, ran.err
    logged = (folder / "job.log").read_text() if "job.log" in target else ran.err
    assert "__main__|DEBUG|seen x again three\n" in logged


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_arguments_parsed_at_import_are_accepted(folder, where):
    text = f"""
import argparse
args, rest = argparse.ArgumentParser(add_help=False).parse_known_args()
LEAST = 3
{COUNT}
if __name__ == "__main__":
    raise SystemExit(main(Count, rest))
"""
    assert script(folder, text, *where).code == 0
    assert keys() == LONG


def test_a_module_of_a_package_with_relative_imports(folder):
    (folder / "pack").mkdir()
    (folder / "pack" / "__init__.py").write_text("")
    (folder / "pack" / "near.py").write_text("LEAST = 3\n")
    (folder / "pack" / "job.py").write_text(
        "from engine.mapreduce import Job, main\nfrom .near import LEAST\n"
        f"{COUNT}\nif __name__ == '__main__':\n    raise SystemExit(main(Count))\n"
    )
    command = [sys.executable, "-m", "pack.job", "in.txt", "--out", "out", "--workers", "2"]
    assert run(command).code == 0
    assert keys() == LONG
    refused = engine("mr", "run", "pack/job.py", "in.txt", "--out", "other")
    assert (refused.code, "pack.job:CLASS" in refused.err) == (1, True), refused.err


def test_file_without_main_guard_starts_its_job_once(folder):
    text = f"""
with open("starts", "a") as file:
    file.write("x")
LEAST = 3
{COUNT}
import sys
code = main(Count)
raise SystemExit(code)
"""
    assert script(folder, text).code == 0
    assert keys() == LONG
    assert (folder / "starts").read_text() == "x"
    ran = script(folder, text, "--workers", "1")
    assert (ran.code, keys(), (folder / "starts").read_text()) == (0, LONG, "xx")
    ran = engine("mr", "run", "job.py", "in.txt", "--out", "other")
    assert ran.code == 2
    assert 'if __name__ == "__main__"' in ran.err
    assert "bug" not in ran.err


CODE = f"from engine.mapreduce import Job, main\nLEAST = 3\n{COUNT}\n"


@pytest.mark.parametrize("where", ["-c", "-", "function"])
def test_a_class_without_a_file_runs_on_workers(folder, where):
    code = CODE
    if where == "function":
        body = "\n".join("    " + line for line in CODE.splitlines())
        code = f"LEAST = 3\ndef make():\n{body}\n    return Count\nCount = make()\n"
    for arguments in (
        ["in.txt", "--out", "out"],
        ["in.txt", "--out", "out", "--force", "--workers", "2"],
    ):
        call = f"{code}\nraise SystemExit(main(Count, {arguments}))\n"
        if where == "-":
            (folder / "piped").write_text(call)
            ran = run(["sh", "-c", '"$0" - < piped', sys.executable])
        elif where == "-c":
            ran = run([sys.executable, "-c", call])
        else:
            (folder / "made.py").write_text("from engine.mapreduce import main\n" + call)
            ran = run([sys.executable, "made.py"])
        assert (ran.code, ran.err, keys()) == (0, "", LONG)


def test_arguments_may_be_paths_and_numbers(folder):
    call = 'main(Count, [Path("in.txt"), "--out", Path("out"), "--force", "--reducers", 2])'
    text = f"from pathlib import Path\nLEAST = 3\n{COUNT}\nif __name__ == '__main__':\n    {call}\n"
    ran = script(folder, text)
    assert (ran.code, keys()) == (0, LONG), ran.err


def test_help_shows_job_description_and_options(folder):
    text = 'class Mine(Job):\n    """Counts sheep."""\n    options = {"least": 3}\nmain(Mine)\n'
    ran = script(folder, text, "--help")
    assert ran.code == 0
    assert ran.out.startswith("usage: job.py ")
    assert "Counts sheep." in ran.out
    assert "least  default: 3" in ran.out
    assert "APP" not in ran.out


NOISY = "LEAST = 0\n" + COUNT.replace(
    "        for word", "        print('seen', line)\n        for word"
)


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_job_prints_to_stderr_with_json_output(folder, where):
    text = f"{NOISY}\nif __name__ == '__main__':\n    raise SystemExit(main(Count))\n"
    ran = script(folder, text, "--json", *where)
    assert json.loads(ran.out)["error"] is None
    assert "seen x again three" in ran.err
    assert "seen x again three" in script(folder, text, *where).out


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_saved_stdout_writes_to_stderr_with_json_output(folder, where, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    noisy = NOISY.replace("'seen', line", "'seen', line, file=OUT")
    text = f"import sys\nOUT = sys.stdout\n{noisy}"
    text += "\nif __name__ == '__main__':\n    raise SystemExit(main(Count))\n"
    ran = script(folder, text, "--json", *where)
    assert json.loads(ran.out)["error"] is None
    assert "seen x again three" in ran.err


def test_worker_output_is_flushed_before_it_is_killed(folder, monkeypatch):
    """Workers are killed at the end of the job; this one kills itself after its `map` tasks."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    text = f"""
import os
{NOISY}
        if not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
if __name__ == "__main__":
    raise SystemExit(main(Count))
"""
    ran = script(folder, text, "--workers", "1")
    assert ran.code == 0
    assert "seen x again three" in ran.out


@pytest.mark.parametrize("where", [[], ["--workers", "2"]], ids=" ".join)
def test_a_job_may_replace_stdout_by_an_object_that_can_only_write(folder, where):
    (folder / "upper.py").write_text("""
import sys
from engine.mapreduce import Job
class Upper:
    def write(self, text):
        sys.__stderr__.write(text.upper())
class Loud(Job):
    def map(self, document, line):
        sys.stdout = Upper()
        print("seen", line)
        yield line, 1
    def reduce(self, line, ones):
        yield line, sum(ones)
""")
    ran = engine("mr", "run", "upper.py", "in.txt", "--out", "out", *where)
    assert ran.code == 0
    assert "SEEN X AGAIN THREE" in ran.err


def test_buffered_program_output_is_printed_once(folder, monkeypatch):
    """Workers are forked with a copy of the program's buffered output."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    text = """
import contextlib, io
from engine.mapreduce.client import Request, run
print("begin")
with contextlib.redirect_stdout(io.StringIO()):
    run(Request("index", ("in.txt",), "out", force=True))
    run(Request("index", ("in.txt",), "out", force=True, workers=1))
"""
    ran = script(folder, text)
    assert (ran.code, ran.out) == (0, "begin\n")


# --- subclasses, options -------------------------------------------------------------------------

SUBCLASS = """
from engine.mapreduce.apps.wordcount import WordCount
class Fewer(WordCount):
    def map(self, document, line):
        for word, one in super().map(document, line):
            if len(word) > 2:
                yield word, one
class Same(WordCount):
    options = {**WordCount.options, "fold_case": "yes"}
"""


def test_a_subclass_of_a_built_in_job_uses_its_own_methods(folder):
    (folder / "sub.py").write_text(SUBCLASS)
    for where in WHERE:
        ran = engine("mr", "run", "sub.py:Fewer", "in.txt", "--out", "out", "--force", *where)
        assert (ran.code, keys()) == (0, LONG), ran.err
    ran = engine("mr", "run", "sub.py:Same", "in.txt", "--out", "out", "--force", "--json")
    assert json.loads(ran.out)["notes"]["native"], "a subclass without methods keeps the kernel"


OPTIONS = """
class Show(Job):
    options = {"n": 3, "ratio": 0.5, "flag": False, "name": "x", "odd": []}
    def map(self, document, line):
        yield "k", repr([self.settings[name] for name in ("n", "ratio", "flag", "name")])
    def reduce(self, key, values):
        yield key, values[0]
"""


def test_options_have_the_type_of_their_default(folder):
    (folder / "options.py").write_text("from engine.mapreduce import Job\n" + OPTIONS)

    def with_options(*settings: str) -> CommandResult:
        flags = [word for setting in settings for word in ("--set", setting)]
        return engine("mr", "run", "options.py", "in.txt", "--out", "out", "--force", *flags)

    assert with_options("n=5", "ratio=2", "flag=False", "name=7").code == 0
    assert output_lines() == ["k [5, 2.0, False, '7']"]
    assert with_options("flag=yes").code == 0
    assert output_lines() == ["k [3, 0.5, True, 'x']"]
    for setting, text in (("n=x", "whole number"), ("flag=maybe", "yes or no"), ("odd=1", "list")):
        refused = with_options(setting)
        assert (refused.code, text in refused.err) == (2, True), refused.err


# --- a job that cannot be imported ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("import no_such_thing\n", "line 1: cannot import 'no_such_thing'"),
        ("def x(:\n", "line 1: invalid syntax"),
        ("a = 1\nb = a.missing\n", "line 2: AttributeError"),
        ("import sys\nsys.exit(3)\n", "line 2: the file ended the program (exit code 3)"),
    ],
)
def test_a_file_that_cannot_be_imported_is_named_with_its_line(folder, text, expected):
    (folder / "bad.py").write_text(text)
    for where in WHERE:
        ran = engine("mr", "run", "bad.py", "in.txt", "--out", "out", *where)
        assert ran.code == 1
        assert f"bad.py, {expected}" in ran.err
        assert "bug" not in ran.err
        assert "engine/mapreduce" not in ran.err, "frames of the engine do not help a user"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("(self, **settings):\n        self.table = {}['x']", "line 5, in __init__: KeyError: 'x'"),
        ("(self):\n        super().__init__()", "write `def __init__(self, **settings)`"),
    ],
)
def test_a_job_that_cannot_be_made_is_named_with_its_line(folder, text, expected):
    job = f"class Made(Job):\n    options = {{'n': 1}}\n    def __init__{text}\n"
    (folder / "made.py").write_text(f"from engine.mapreduce import Job\n{job}")
    for where in WHERE:
        ran = engine("mr", "run", "made.py", "in.txt", "--out", "out", "--set", "n=2", *where)
        assert (ran.code, expected in ran.err, "bug" in ran.err) == (1, True, False), ran.err


def test_a_function_that_needs_a_list_of_many_values_is_explained(folder):
    text = """
import json
class Dump(Job):
    def map(self, document, line):
        for number in range(50_000):
            yield "k", line
    def reduce(self, key, values):
        yield key, len(json.dumps(values))
if __name__ == "__main__":
    raise SystemExit(main(Dump))
"""
    assert script(folder, text).code == 0
    ran = script(folder, text, "--memory", "1")
    assert (ran.code, "use list(values)" in ran.err) == (1, True), ran.err


# --- records that crash the process --------------------------------------------------------------

POISON = """
import ctypes, faulthandler, os, time
from engine.mapreduce import Job
faulthandler.disable()
class Poison(Job):
    options = {"how": ""}
    def map(self, document, line):
        if line == "poison":
            {"segfault": lambda: ctypes.string_at(0), "exit": lambda: os._exit(0),
             "hang": lambda: time.sleep(1e6)}[self.settings["how"]]()
        yield "n", 1
    def reduce(self, key, values):
        yield key, len(values)
"""


@pytest.mark.parametrize("how", ["segfault", "exit", "hang"])
def test_a_small_job_survives_a_record_that_ends_its_process(folder, how):
    (folder / "poison.py").write_text(POISON)
    (folder / "in.txt").write_text("good\npoison\ngood\n")
    command = ["mr", "run", "poison.py", "in.txt", "--out", "out", "--set", f"how={how}"]
    command += ["--record-timeout", "0.5"] if how == "hang" else []
    failed = engine(*command)
    assert failed.code == 1
    assert "record 1 of" in failed.err
    passed = engine(*command, "--skip-bad", "1", "--json")
    assert json.loads(passed.out)["skipped"] == 1
    assert output_lines() == ["n 2"]


THREADED = """
import queue, threading
from engine.mapreduce import Job
class Upper(Job):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.asked, self.answered = queue.Queue(), queue.Queue()
        threading.Thread(target=self.serve, daemon=True).start()
    def serve(self):
        while True:
            self.answered.put(self.asked.get().upper())
    def map(self, document, line):
        self.asked.put(line)
        yield self.answered.get(), 1
    def reduce(self, key, values):
        yield key, len(values)
"""


def test_a_small_job_may_start_threads_in_its_constructor(folder):
    """A process that is forked later would not have these threads."""
    (folder / "upper.py").write_text(THREADED)
    assert engine("mr", "run", "upper.py", "in.txt", "--out", "out").code == 0
    assert output_lines() == sorted(f"{line} 1" for line in TEXT.upper().splitlines())


ENDED = """
import multiprocessing, signal
from engine.mapreduce import Job
class Ended(Job):
    def map(self, document, line):
        for number in range(20):
            child = multiprocessing.get_context("fork").Process(target=signal.pause)
            child.start()
            child.terminate()  # often before Python has set up the child
            child.join()
            yield str(child.exitcode), 1
    def reduce(self, key, values):
        yield key, len(values)
"""


@pytest.mark.parametrize("where", WHERE, ids=" ".join)
def test_a_job_may_end_processes_of_its_own(folder, where):
    (folder / "ended.py").write_text(ENDED)
    ran = engine("mr", "run", "ended.py", "in.txt", "--out", "out", *where)
    assert (ran.code, ran.err) == (0, "")
    assert output_lines() == [f"-15 {20 * len(TEXT.splitlines())}"]


# --- stdout --------------------------------------------------------------------------------------


def test_closed_or_full_stdout_is_no_internal_error(folder):
    command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", "wordcount", "in.txt", "--out"]
    closed = run(["sh", "-c", 'exec "$@" >&-', "sh", *command, "out"])
    assert (closed.code, closed.err) == (0, "")
    full = run(["sh", "-c", 'exec "$@" >/dev/full', "sh", *command, "other"])
    assert full.code == 1
    assert "standard output cannot be written" in full.err
    assert os.path.exists("other/manifest.json")
