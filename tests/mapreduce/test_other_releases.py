"""A job that another release has left unfinished starts over, and keeps its saved inputs.

`interrupted_jobs` describes the folders of release 0.5. `stored/jobs-bbe4c5b.tar.xz` was made by
0.2, with `--on inline --reducers 2`. It contains `job.py`, the inputs `plain` and `packed`, and for
each job and input its output below `expected`, and below `killed` the directory of a job that was
killed when its first run was in the journal.
"""

from __future__ import annotations

import json
import os
import sys
import tarfile
from pathlib import Path

import pytest
from harness import programs
from mapreduce.interrupted_jobs import CASES, JOBS, KILLED, TEXT, interrupt
from support import engine, eventually

from engine import __version__
from engine.errors import JobFailed, RefusedError
from engine.kernels.checksum import crc32c
from engine.mapreduce.client import Request, run
from engine.storage import journal

STORED = Path(__file__).parents[1] / "stored"
NOTICE = "since another release of engine began it"
LATER = "99.0.0"
WITH_DATA = """
import sys
from engine_cmd.main import main
sys.stdin = open("a.txt")
sys.exit(main(sys.argv[1:]))
"""


def enter(name: str, release: str = "0.5") -> list[str]:
    """Change to the folder of a killed command, and return that command with `--resume`."""
    if release == LATER:  # its paths and files are those of today, so only the release differs
        interrupt(CASES[name], Path(name), os.environ | {"RELEASE": LATER})
    else:
        with tarfile.open(STORED / "interrupted-jobs-0.5.tar.xz") as archive:
            archive.extractall(".", filter="data")
    os.chdir(name)
    return [*CASES[name].command.split(), "--resume"]


def files_below(folder: str) -> dict[Path, bytes]:
    paths = (path for path in Path(folder).rglob("*") if path.is_file() and path.name != "lock")
    return {path: path.read_bytes() for path in paths if path.suffix != ".pyc"}


def check_result(name: str, folder: Path = Path()) -> None:
    """Check that the result is whole, that this release did all its work, and that none is left."""
    if name.startswith("count"):
        rows = [line.split(",")[:2] for line in (folder / "out.csv").read_text().splitlines()]
        assert rows[1:] == [["two", "100"], ["one", "50"]]
    else:
        mark = f"@{__version__}" * (2 if name.startswith("steps") else 1)
        text = "".join(path.read_text() for path in folder.glob("out/mr-out-*"))
        assert sorted(text.splitlines()) == [f"one{mark} 50", f"two{mark} 100"]
    assert not list(folder.rglob(".*"))


@pytest.mark.parametrize("release", ["0.5", LATER])
@pytest.mark.parametrize(
    "name",
    [
        "job",
        "job-publishing",
        "steps-first",
        "steps-second",
        "steps-ending",
        "count",
        "count-table",
    ],
)
def test_work_of_another_release_starts_over(name, release):
    ran = engine(*enter(name, release))
    assert (ran.code, NOTICE in ran.err) == (0, True), ran.err
    check_result(name)


@pytest.mark.parametrize("change", ["version", "kind"])
def test_journal_that_cannot_be_decoded_starts_over(change, monkeypatch):
    command, path = enter("job"), Path("out/.job/journal")
    salt = path.read_bytes()[16:32]
    with monkeypatch.context() as patch:
        patch.setattr(journal, "VERSION", journal.VERSION + (change == "version"))
        header = journal._header(salt)
    path.write_bytes(header + journal.pack_record(crc32c(salt), 1, len(header), 249, b"\x90"))
    ran = engine(*command)
    assert (ran.code, NOTICE in ran.err) == (0, True), ran.err
    check_result("job")


def test_step_keeps_its_saved_input_if_its_code_was_adapted():
    command = enter("steps-first")
    Path("jobs.py").write_text(JOBS.replace("line.split()", "line.strip().split()"))
    assert engine(*command).code == 0
    check_result("steps-first")


@pytest.mark.parametrize("name", ["job", "steps-first"])
def test_job_that_fails_after_the_upgrade_keeps_its_saved_input(name):
    command = enter(name)
    Path("jobs.py").write_text(JOBS.replace("line.split()", "line.removed_method()"))
    failed = engine(*command)
    assert (failed.code, "removed_method" in failed.err) == (JobFailed.exit_code, True)
    Path("jobs.py").write_text(JOBS)
    assert engine(*command).code == 0
    check_result(name)


def test_worker_of_another_release_does_no_work(tmp_path):
    Path("a.txt").write_text(TEXT)
    address = f"ipc://{tmp_path}/join"
    flags = "--out", "out", "--listen", address, "--workers", "0"
    with programs(tmp_path) as start:
        coordinator = start("mr", "coordinator", "wordcount", "a.txt", *flags)
        eventually(lambda: "join with" in coordinator.stderr())
        join = "mr", "worker", "--join", address
        other = engine("", *join, code=KILLED, env=os.environ | {"RELEASE": LATER})
        assert (other.code, "install the same" in other.err) == (RefusedError.exit_code, True)
        start(*join).succeed()
        coordinator.succeed()


def test_last_step_of_another_release_is_not_used_after_a_second_kill():
    case = CASES["steps-ending"]._replace(kill="die_at(LocalStepFolder, 'write_manifest')")
    interrupt(case, Path("killed"), os.environ | {"RELEASE": LATER})
    os.chdir("killed")
    command = [*case.command.split(), "--resume"]
    assert engine("die_at(client, '_run_job', 1)", *command, code=KILLED).code == 9
    assert engine(*command).code == 0
    check_result("steps-ending")


def test_older_output_is_not_taken_for_the_result_after_a_second_kill():
    """Its manifest cannot tell it from the result, since the input has kept its size."""
    command = ["a.txt" if word == "-" else word for word in enter("job")[:-1]]
    Path("a.txt").write_text(TEXT.upper())
    assert engine(*command, "--force").code == 0
    Path("a.txt").write_text(TEXT)
    later = os.environ | {"RELEASE": LATER}
    assert engine("die_at(Executor, 'scan')", *command, "--force", code=KILLED, env=later).code == 9
    assert engine("die_at(planner, 'Splits')", *command, "--resume", code=KILLED).code == 9
    assert engine(*command, "--resume").code == 0
    check_result("job")


def test_input_that_was_saved_before_the_journal_is_kept():
    assert engine(*enter("job-planning")).code == 0
    check_result("job")


def test_incomplete_input_is_not_used_and_the_older_output_is_not_its_result():
    command = enter("job-saving")
    older = {path: path.read_bytes() for path in Path("out").glob("m*")}
    assert "give the data again" in engine(*command).err
    assert {path: path.read_bytes() for path in older} == older
    assert engine(*command, code=WITH_DATA).code == 0
    check_result("job")


def test_command_that_would_not_read_the_saved_input_is_refused():
    command, before = enter("job"), files_below(".")
    ran = engine(*("a.txt" if word == "-" else word for word in command))
    assert "a saved input that this command does not read" in ran.err
    assert files_below(".") == before


@pytest.mark.parametrize("name", ["steps-second-stdin", "count-table-stdin"])
def test_finished_work_on_standard_input_is_refused_and_kept(name):
    command, before = enter(name), files_below(".")
    assert "has no copy of its standard input" in engine(*command).err
    assert files_below(".") == before
    assert engine(*command[:-1], "--force", code=WITH_DATA).code == 0
    check_result(name)


def test_changed_step_keeps_its_output_until_standard_input_is_given_again():
    case = CASES["steps-second-stdin"]
    for name in ("undone", "given"):
        interrupt(case, Path(name), os.environ | {"RELEASE": __version__})
        Path(name, "jobs.py").write_text(JOBS.replace("line.split()", "line.strip().split()"))
    command = *case.command.split(), "--resume"
    assert "Standard input is empty" in engine(*command, cwd="undone").err
    Path("undone/jobs.py").write_text(JOBS)
    assert engine(*command, cwd="undone").code == 0
    assert engine(*command, code=WITH_DATA, cwd="given").code == 0
    for name in ("undone", "given"):
        check_result("steps", Path(name))


LATE_JOIN = """
from engine.mapreduce import JoinJob

class Join(JoinJob):
    left_input = 2
    def map_left(self, document, line):
        yield line, 1
    def map_right(self, key, value):
        yield key, value
    def join(self, key, left, right):
        yield key, right

class Late(Pipeline):
    steps = [Words, Join]
"""


def test_last_step_that_starts_over_refuses_empty_standard_input():
    enter("steps-ending")
    Path("jobs.py").write_text(Path("jobs.py").read_text() + LATE_JOIN)
    ran = engine("mr", "run", "jobs.py:Late", "a.txt", "-", "--out", "out", "--resume")
    assert "Standard input is empty" in ran.err


KILLED_AT_EACH_CHANGE = """
import itertools, os, shutil, sys
import engine.mapreduce.pipeline, engine.mapreduce.runners, engine_cmd.count, engine_cmd.mr
import engine.mapreduce.environments.inline_environment, engine.mapreduce.scheduling.scheduler
import engine.mapreduce.execution.python_executor, engine.mapreduce.loading.program_copy
from engine.mapreduce.execution.executor import Executor
from engine_cmd.main import main

def resume(folder, changes=None):
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.chdir(folder)
    if changes is not None:
        made = itertools.count()
        events = ("os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.truncate")
        sys.addaudithook(lambda event, _: event in events and next(made) == changes and os._exit(9))
        Executor.reduce = lambda *_: os._exit(8)
    os._exit(main(sys.argv[1:]))

sys.dont_write_bytecode = True
for changes in itertools.count():
    code = resume(folder := shutil.copytree(".", f"../killed-{changes}"), changes)
    assert code in (8, 9) and resume(folder) == 0, changes
    if code == 8:
        break
"""


@pytest.mark.parametrize("name", ["job-replacing", "job-publishing", "steps-first", "count"])
def test_job_that_is_killed_while_it_starts_over_still_has_its_input(name):
    ran = engine(*enter(name), code=KILLED_AT_EACH_CHANGE)
    assert ran.code == 0, ran.err
    folders = list(Path("..").glob("killed-*"))
    assert len(folders) > 5
    for folder in folders:
        check_result(name, folder)


# --- release 0.2 ---------------------------------------------------------------------------------


@pytest.fixture
def jobs_of_0_2(monkeypatch):
    with tarfile.open(STORED / "jobs-bbe4c5b.tar.xz") as archive:
        archive.extractall(".", filter="data")
    monkeypatch.setattr(sys, "path", list(sys.path))


def resume(app: str, inputs: str, out: str):
    arguments = ("-" if inputs == "stdin" else inputs,)
    return run(Request(app, arguments, out, on="inline", reducers=2, resume=True))


@pytest.mark.usefixtures("jobs_of_0_2")
@pytest.mark.parametrize(
    ("app", "inputs"),
    [("wordcount", "stdin"), ("index", "plain"), ("sort", "packed"), ("job.py", "packed")],
)
def test_job_of_0_2_starts_over_and_gives_the_output_of_that_release(app, inputs, capfd):
    resume(app, inputs, f"killed/{app}-{inputs}")
    assert NOTICE in capfd.readouterr().err
    found, expected = (
        [path.read_bytes() for path in sorted(Path(folder, f"{app}-{inputs}").glob("mr-*"))]
        for folder in ("killed", "expected")
    )
    # A sort samples the boundary between its files anew.
    assert (b"".join(found), len(found)) == (b"".join(expected), 2)


@pytest.mark.usefixtures("jobs_of_0_2")
def test_finished_output_of_0_2_is_kept_and_is_the_result_of_its_own_inputs_only():
    path = Path(out := "expected/wordcount-plain", "manifest.json")
    root = json.loads(path.read_text())["inputs"][0]["path"].partition("/plain/")[0]
    path.write_text(path.read_text().replace(root, os.getcwd()))
    before = files_below(out)
    assert resume("wordcount", "plain", out).notes == {"complete": True}
    with pytest.raises(RefusedError, match="a job with other inputs"):
        resume("wordcount", "packed", out)
    assert files_below(out) == before
