"""Each program of the table, in each way of starting it. The tests of Spark have its column.

CI runs each program in a script, as a command, beside a thread and in new processes, except that
the two slow ones with scikit-learn run once. The soak runs the whole table.
"""

import sys
from functools import cache
from pathlib import Path

import pytest
from mapreduce.loading.jupyter import cell
from mapreduce.loading.program_table import (
    CLOSE_FILES,
    ONE_PROCESS,
    PROGRAMS,
    THREAD,
    inline_result,
    prepare,
    result_in,
)
from support import engine, import_or_skip, in_soak, needs_linux, run

__all__ = ["cell"]
pytestmark = [needs_linux, pytest.mark.new_interpreters]

RUN = "run(Apply, 'in', out='out', workers=2)"
GUARDED = "{top}if __name__ == '__main__':\n    {setting}\n    "
SCRIPTS = {
    "plain": "{top}{setting}\n" + RUN,
    "guarded": GUARDED + RUN,
    "module": "from job import *\n{setting}\n" + RUN,
    "main": GUARDED + "assert not main(Apply, ['in', '--out=out', '--workers=2'])",
}
COMMAND_FLAGS = {"socket pair": (), "ZeroMQ": ("--workers=2",)}
NOTEBOOKS_IN_CI = (
    "frame",
    "classes",
    "functions",
    "standard library",
    "hash",
    "written file",
    "database file",
    "pool of Polars",
    "pool of the program",
)
GUARD_MATTERS = ("prepared folder", *(name for name, one in PROGRAMS.items() if one.unsendable))
"""Programs whose workers may have to import the script, where a guard changes what they run."""
FITTED, POOLS = "fitted pipeline", "pools of BLAS, OpenMP and Arrow"
"""The slow programs. The first is hard to send to a worker, and the second is hard to fork."""


def in_turns(ways, *, all_ways=(), only_in_soak=()):
    """Run a test with each program in each way. In CI the ways take turns, so a program gets one of
    them, unless it is named in `all_ways` or `only_in_soak`."""
    cases = []
    for turn, name in enumerate(PROGRAMS):
        for position, way in enumerate(ways):
            has_turn = position == turn % len(ways) or name in all_ways
            is_in_ci = has_turn and name not in only_in_soak
            cases.append(pytest.param(name, way, marks=() if is_in_ci else in_soak))
    return pytest.mark.parametrize(("program", "way"), cases, indirect=["program"])


@pytest.fixture(scope="module")
def inline(tmp_path_factory):
    return cache(lambda program: inline_result(tmp_path_factory.mktemp("inline"), program))


@pytest.fixture
def program(request, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    found = PROGRAMS[request.param]
    if found.needs:
        import_or_skip(found.needs, "test-extras")
    return found


def run_script(folder, program, way, first="pass", on=""):
    """Return the messages of a script."""
    top = prepare(folder, program)
    Path("job.py").write_text(top)
    text = SCRIPTS[way].format(top=top, setting=f"{first}; {program.setting}")
    Path("script.py").write_text(f"{text}\n".replace("workers=2)", f"workers=2, on={on!r})"))
    ran = run([sys.executable, "script.py"])
    assert ran.code == 0, ran.err
    return ran.err


def check_cell(program, messages, result, expected):
    """Check a run in which workers are copies unless the program has an obstacle."""
    if program.obstacle:
        (line,) = messages.splitlines()
        assert ONE_PROCESS in line
        assert program.obstacle in line
    else:
        assert messages == ""
    assert result == expected


@in_turns(SCRIPTS, only_in_soak=[FITTED])
def test_script(tmp_path, program, inline, way):
    messages = run_script(tmp_path, program, way)
    check_cell(program, messages, result_in(tmp_path), inline(program))


@pytest.mark.parametrize(
    "program",
    [pytest.param(name, marks=() if name in NOTEBOOKS_IN_CI else in_soak) for name in PROGRAMS],
    indirect=True,
)
def test_notebook(tmp_path, program, inline, cell):
    assert cell(prepare(tmp_path, program)) == cell(program.setting) == ""
    messages = cell(f"{RUN}\n{CLOSE_FILES}")
    check_cell(program, messages, result_in(tmp_path), inline(program))


@in_turns(COMMAND_FLAGS, only_in_soak=[FITTED, POOLS])
def test_command(tmp_path, program, inline, way):
    Path("job.py").write_text(prepare(tmp_path, program) + program.setting)
    ran = engine("mr", "run", "job.py", "in", "--out=out", *COMMAND_FLAGS[way])
    assert ran.code == 0, ran.err
    assert program.obstacle or ran.err == ""
    assert result_in(tmp_path) == inline(program)


@in_turns(SCRIPTS, only_in_soak=[FITTED])
def test_script_with_a_thread(tmp_path, program, inline, way):
    messages = run_script(tmp_path, program, way, THREAD)
    check_cell(program, messages, result_in(tmp_path), inline(program))


def test_most_programs_run_on_workers():
    """These are the programs that need no package but NumPy; each runs in three kinds of script."""
    programs = [one for one in PROGRAMS.values() if one.needs in ("", "numpy")]
    assert 3 * sum(not one.obstacle for one in programs) >= 57


@in_turns(["plain", "guarded"], all_ways=GUARD_MATTERS, only_in_soak=[POOLS])
def test_script_with_new_processes(tmp_path, program, inline, way):
    messages = run_script(tmp_path, program, way, on="spawn")
    if messages:
        assert ONE_PROCESS in messages
        assert program.unsendable or "script.py, line 4 would delete" in messages
    if messages or not program.stays_behind:
        assert result_in(tmp_path) == inline(program)
