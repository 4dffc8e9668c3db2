"""Processes are killed, paused, starved and given bad data; the output must equal a clean run's.

Where a fault must happen at an exact point, the program is started with a few lines that replace a
method by one that injects the fault there, once; the processes, sockets and files are real.
"""

from __future__ import annotations

import os
import signal
from collections import Counter

import psutil
import pytest
from harness import APPS, digest, programs, until, write_books
from support import ci_or_full, is_running

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs]

RUN = "\nimport sys\nfrom engine_cmd.main import main\nsys.exit(main(sys.argv[1:]))"

STRIKE_ONCE = """
import os, signal
def strike(marker={marker!r}):
    try:
        os.close(os.open(marker, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.{signal})
"""


CLEAN = {}
"""Inputs and outputs of clean runs, which many tests compare with."""


@pytest.fixture
def world(tmp_path):
    """Texts, a function that starts programs, and the digest of a clean run of an app."""

    class World:
        texts = tmp_path / "texts"
        out = tmp_path / "out"
        marker = tmp_path / "struck"
        folder = tmp_path

    World.texts.mkdir()
    write_books(World.texts)
    with programs(tmp_path) as start:

        def run(app, *flags, out=World.out, code=None):
            return start("mr", "run", app, World.texts, "--out", out, "--json", *flags, code=code)

        def clean(app, *flags):
            key = app, flags, *digest(World.texts).items()
            if key not in CLEAN:
                out = tmp_path / f"clean-{len(list(tmp_path.iterdir()))}"
                run(app, "--on", "inline", *flags, out=out).succeed()
                CLEAN[key] = World.texts, digest(out)
            texts, found = CLEAN[key]  # the manifest has the paths of its inputs
            here = str(World.texts).encode()
            return {name: data.replace(str(texts).encode(), here) for name, data in found.items()}

        World.start = staticmethod(start)
        World.run, World.clean = staticmethod(run), staticmethod(clean)
        yield World


def check_nothing_left(world, *programs_run):
    """Check that no process and no hidden file is left, only outputs and manifest."""
    assert all(not program.running for program in programs_run)
    names = {path.name for path in world.out.iterdir()}
    assert {name.partition("-")[0] for name in names} == {"mr", "manifest.json"}, names


# --- killed workers ------------------------------------------------------------------------------

PHASES = {
    "before reading": ("executor", "Executor", "scan", "before"),
    "read, not reported": ("executor", "Executor", "scan", "after"),
    "before the run is written": ("executor", "Executor", "commit", "before"),
    "within the run": ("executor", "Executor", "_spill", "after"),
    "run written, not reported": ("executor", "Executor", "commit", "after"),
    "before the reduce": ("executor", "Executor", "reduce", "before"),
    "output written, not reported": ("executor", "Executor", "reduce", "after"),
}


def kill_during(world, module, cls, method, when, name="SIGKILL"):
    """Return code that sends a signal to the first worker that reaches this point."""
    code = STRIKE_ONCE.format(marker=str(world.marker), signal=name)
    code += f"import engine.mapreduce.execution.{module} as module\n"
    code += f"original = module.{cls}.{method}\n"
    code += "def replaced(self, *arguments):\n"
    code += "    strike()\n" if when == "before" else ""
    code += "    result = original(self, *arguments)\n"
    code += "    strike()\n" if when == "after" else ""
    code += "    return result\n"
    code += f"module.{cls}.{method} = replaced\n"
    return code + RUN


@pytest.mark.parametrize("app", ["wordcount", "index"])
@pytest.mark.parametrize("phase", PHASES)
def test_worker_killed_in_every_phase(world, app, phase):
    expected = world.clean(app, "--reducers", 3)
    code = kill_during(world, *PHASES[phase])
    run = world.run(app, "--workers", 2, "--reducers", 3, code=code).succeed()
    assert world.marker.exists(), "no worker was killed: the test proved nothing"
    assert run.json()["deaths"] == 1
    assert digest(world.out) == expected
    check_nothing_left(world, run)


def test_killed_mapper_is_replaced(world):
    app = f"{APPS}/slow.py:Slow"
    expected = world.clean(app, "--set", "seconds=0")
    run = world.run(app, "--workers", 3, "--set", "seconds=0.0005")
    victims = until(
        lambda: len(world_workers := run.workers()) == 3 and world_workers, description="3"
    )
    victims[1].kill()
    run.succeed()
    assert run.json()["deaths"] == 1
    produced = digest(world.out)
    produced.pop("manifest.json"), expected.pop("manifest.json")
    assert produced == expected


def test_repeatedly_killed_workers_finish_job(world):
    app = f"{APPS}/slow.py:Slow"
    expected = world.clean(app, "--set", "seconds=0")
    run = world.run(app, "--workers", 2)
    killed: set[int] = set()
    while len(killed) < 6:
        fresh = until(
            lambda: [w for w in run.workers() if w.pid not in killed] or not run.running,
            description="new workers",
        )
        if fresh is True:
            break
        for worker in fresh:
            worker.kill()
            killed.add(worker.pid)
    run.succeed()
    assert len(killed) >= 6, "the job was over before it was attacked enough"
    produced = digest(world.out)
    produced.pop("manifest.json"), expected.pop("manifest.json")
    assert produced == expected


def test_killed_workers_keep_value_order(world):
    app = f"{APPS}/slow.py:Order"
    expected = world.clean(app)
    code = kill_during(world, "executor", "Executor", "commit", "before")
    world.run(app, "--workers", 3, code=code).succeed()
    assert digest(world.out) == expected


# --- killed coordinator --------------------------------------------------------------------------

POINTS = """
import os, signal
import engine.mapreduce.environments.coordinator as server
count = 0
def crash_point(self, name):
    global count
    if name == "written" or name.startswith("publish"):
        count += 1
        if count == {count}:
            os.kill(os.getpid(), signal.SIGKILL)
server.CoordinatorEnvironment.crash_point = crash_point
"""


def test_coordinator_killed_at_every_journal_transition(world):
    expected = world.clean("wordcount", "--reducers", 2)
    flags = ("--workers", 2, "--reducers", 2)
    transitions = 0
    while True:
        transitions += 1
        out = world.folder / f"out-{transitions}"
        first = world.run("wordcount", *flags, out=out, code=POINTS.format(count=transitions) + RUN)
        family = until(
            lambda run=first: run.family() or not run.running, description="its processes"
        )
        if first.wait() == 0:
            break
        assert first.wait() == -signal.SIGKILL, first.stderr()
        for process in family if isinstance(family, list) else []:
            until(
                lambda p=process: not is_running(p),
                description=f"{process} to follow its coordinator",
            )
        world.run("wordcount", *flags, "--resume", out=out).succeed()
        assert digest(out) == expected, f"killed at transition {transitions}"
        assert not (out / ".job").exists()
    assert transitions > 8


def expected_points(world):
    """Return whether the journal has the plan: before that there is nothing to resume."""
    journal = world.out / ".job" / "journal"
    return journal.exists() and b"slow.py" in journal.read_bytes()


def test_killed_coordinator_ends_workers_and_resumes(world, monkeypatch):
    app = f"{APPS}/slow.py:Slow"
    expected = world.clean(app)
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "random")  # the zygote is a new interpreter
        first = world.run(app, "--workers", 2)
    until(lambda: expected_points(world), description="the plan in the journal")
    family = until(lambda: len(first.workers()) == 2 and first.family(), description="workers")
    first.kill()
    until(
        lambda: not any(is_running(process) for process in family),
        description="all of them to be gone",
    )
    refused = world.run(app, "--workers", 2)
    assert refused.wait() == 6
    assert "--resume" in refused.json()["error"]
    other = world.run(app, "--workers", 2, "--reducers", 7, "--resume")
    assert other.wait() == 6
    assert "--reducers" in other.json()["error"]
    world.run(app, "--workers", 2, "--resume").succeed()
    assert digest(world.out) == expected
    again = world.run(app, "--workers", 2, "--resume").succeed()
    assert again.json()["distinct"] > 1000
    check_nothing_left(world, again)


def record_counts(out):
    """Return the counts of an output, in which each word must be there once."""
    lines = [line for path in out.glob("mr-out-*") for line in path.read_text().splitlines()]
    found = {word: int(count) for word, _, count in (line.rpartition(" ") for line in lines)}
    assert len(found) == len(lines), "a word stands there twice"
    return found


def test_workers_agree_on_hash_seed(world, monkeypatch):
    """Each word is counted once, after a resume and by workers that were started by hand."""
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    app = f"{APPS}/hashed.py:Hashed"
    expected = Counter(w for path in world.texts.iterdir() for w in path.read_text().split())
    slow = ("--set", "seconds=0.0005")
    first = world.run(app, "--workers", 2, *slow)
    journal = world.out / ".job" / "journal"
    until(
        lambda: journal.exists() and b"/run-" in journal.read_bytes(), description="a committed run"
    )
    first.kill()
    world.run(app, "--workers", 2, *slow, "--resume").succeed()
    assert record_counts(world.out) == expected
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", app, world.texts, "--out", world.out, "--listen", address, "--force",
        *slow,
    )  # fmt: skip
    joined = [world.start("mr", "worker", "--join", address) for _ in range(2)]
    coordinator.succeed()
    for worker in joined:
        worker.wait()  # a worker that starts after the job's end finds no coordinator
    assert record_counts(world.out) == expected


def test_resume_rejects_changed_inputs(world):
    app = f"{APPS}/slow.py:Slow"
    first = world.run(app, "--workers", 2)
    until(lambda: first.workers() and expected_points(world), description="the plan in the journal")
    first.kill()
    book = world.texts / "pg-grimm.txt"
    book.write_text(book.read_text() + "more\n")
    refused = world.run(app, "--workers", 2, "--resume")
    assert refused.wait() == 6
    assert "inputs" in refused.json()["error"]
    world.run(app, "--workers", 2, "--force").succeed()


# --- paused, slow and late workers ---------------------------------------------------------------

SHORT_LEASE = "import engine.mapreduce.runners as runners\nrunners.LEASE_SECONDS = 0.5\n"


def test_suspended_worker_is_replaced(world):
    expected = world.clean("index")
    code = SHORT_LEASE + kill_during(world, "executor", "Executor", "scan", "after", "SIGSTOP")
    run = world.run("index", "--workers", 1, code=code).succeed()  # no other can run a copy
    assert world.marker.exists()
    assert run.json()["deaths"] >= 1
    assert digest(world.out) == expected
    check_nothing_left(world, run)


def test_slow_record_outlives_lease(world):
    """A worker in the job's own code sends no messages, but it is alive."""
    run = world.run(
        f"{APPS}/slow.py:Slow", "--workers", 2, "--set", "seconds=0",
        "--set", "long=1.5", code=SHORT_LEASE + RUN,
    ).succeed()  # fmt: skip
    assert run.json()["deaths"] == 0


def test_resumed_stale_worker_changes_nothing(world):
    """A joined worker is paused after writing its run, and resumes after its lease has ended."""
    expected = world.clean("index", "--reducers", 3)
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", "index", world.texts, "--out", world.out, "--listen", address,
        "--workers", 0, "--reducers", 3, "--json", code=SHORT_LEASE + RUN,
    )  # fmt: skip
    code = kill_during(world, "executor", "Executor", "commit", "after", "SIGSTOP")
    zombie = world.start("mr", "worker", "--join", address, code=code)
    until(lambda: world.marker.exists(), description="the worker to be stopped")
    other = world.start("mr", "worker", "--join", address)
    coordinator.succeed()
    before = digest(world.out)
    zombie.process.send_signal(signal.SIGCONT)
    other.succeed()
    zombie.wait()
    assert digest(world.out) == before == expected
    assert coordinator.json()["workers"] == 2, "the summary counts workers that joined"
    check_nothing_left(world, coordinator)


def test_late_worker_gets_tasks(world):
    app = f"{APPS}/slow.py:Slow"
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", app, world.texts, "--out", world.out, "--listen", address,
        "--workers", 1, "--json",
    )  # fmt: skip
    until(lambda: coordinator.workers(), description="the first worker")
    late = world.start("mr", "worker", "--join", address)
    coordinator.succeed()
    late.succeed()
    assert coordinator.json()["distinct"] > 1000


def add_poison(world, count=1):
    book = world.texts / "pg-grimm.txt"
    lines = book.read_text().split("\n")
    for number in range(count):
        lines[100 + 50 * number] = "poison here"
    book.write_text("\n".join(lines))
    return len("\n".join(lines[:100]).encode()) + 1


def test_exception_report_has_file_offset_and_traceback(world):
    offset = add_poison(world)
    run = world.run(f"{APPS}/slow.py:Poison", "--workers", 2)
    assert run.wait() == 1
    error = run.json()["error"]
    for text in ("pg-grimm.txt", f"byte {offset}", "poison here", "ValueError"):
        assert text in error, error
    assert "Traceback" in run.json()["detail"]
    assert "suffer" in run.json()["detail"]
    assert not world.out.exists(), "a failed job leaves nothing"


def test_bad_records_are_skipped_up_to_limit(world):
    add_poison(world, count=3)
    app = f"{APPS}/slow.py:Poison"
    run = world.run(app, "--workers", 2, "--skip-bad", 3).succeed()
    assert run.json()["skipped"] == 3
    too_many = world.run(app, "--workers", 2, "--skip-bad", 2, out=world.folder / "other")
    assert too_many.wait() == 1
    harmless = world.clean(app, "--set", "marker=nowhere")
    lines = b"".join(v for k, v in digest(world.out).items() if k.startswith("mr-out"))
    everything = b"".join(v for k, v in harmless.items() if k.startswith("mr-out"))
    assert b"\npoison " not in lines
    assert b"poison 3\n" in everything


def test_segfault_reports_or_skips_record(world):
    add_poison(world)
    app = f"{APPS}/slow.py:Poison"
    run = world.run(app, "--workers", 2, "--set", "what=segfault")
    assert run.wait() == 1
    assert "pg-grimm.txt" in run.json()["error"]
    assert "SIGSEGV" in run.json()["error"]
    skipped = world.run(app, "--workers", 2, "--set", "what=segfault", "--skip-bad", 1)
    assert skipped.succeed().json()["skipped"] == 1


def test_record_timeout_ends_hang(world):
    add_poison(world)
    flags = ("--workers", 2, "--set", "what=hang", "--record-timeout", 0.5)
    run = world.run(f"{APPS}/slow.py:Poison", *flags)
    assert run.wait() == 1
    assert "--record-timeout" in run.json()["error"]
    skipped = world.run(f"{APPS}/slow.py:Poison", *flags, "--skip-bad", 1).succeed()
    assert skipped.json()["skipped"] == 1


# --- jobs that change their process --------------------------------------------------------------

WHERE = {"child": (), "worker": ("--workers", 1), "inline": ("--on", "inline")}


@pytest.mark.parametrize("where", WHERE)
@pytest.mark.parametrize("what", ["fork_and_exit", "fork_and_return", "change_folder"])
def test_job_may_fork_and_change_folder(world, what, where):
    """A forked copy of a worker ends when it leaves the job's code, and does not continue as a
    worker."""
    add_poison(world)
    app = f"{APPS}/odd.py:Odd"
    expected = world.clean(app, "--set", "marker=nowhere")
    run = world.run(app, *WHERE[where], "--set", f"what={what}").succeed()
    produced = digest(world.out)
    produced.pop("manifest.json"), expected.pop("manifest.json")
    assert produced == expected
    assert run.json()["deaths"] == 0
    check_nothing_left(world, run)


def test_leftover_child_does_not_block_job(world):
    add_poison(world)
    run = world.run(f"{APPS}/odd.py:Odd", "--set", "what=leave_a_child").succeed()
    left = psutil.Process(int(run.stderr().removeprefix("left ")))
    assert is_running(left), "the test proved nothing"
    left.kill()
    assert run.json()["distinct"] > 1000


def test_job_that_closes_descriptors_gets_clear_error(world):
    add_poison(world)
    run = world.run(f"{APPS}/odd.py:Odd", "--set", "what=close_descriptors")
    assert run.wait() == 1
    assert "closed file descriptors that it did not open" in run.json()["error"]
    assert run.stderr() == ""
    assert not world.out.exists()


# --- inputs, disks, files ------------------------------------------------------------------------


def test_missing_and_unreadable_inputs_are_reported(world):
    run = world.start("mr", "run", "wordcount", world.texts / "no", "--out", world.out, "--json")
    assert run.wait() == 3
    assert "texts/no" in run.json()["error"]
    assert not world.out.exists()


def test_changed_input_fails_job(world):
    app = f"{APPS}/slow.py:Slow"
    run = world.run(app, "--workers", 2, "--set", "seconds=0.002")
    until(lambda: expected_points(world), description="the plan in the journal")
    for book in world.texts.iterdir():
        os.utime(book, ns=(0, 0))
    assert run.wait() == 1
    assert "changed while the job ran" in run.json()["error"]
    assert not world.out.exists()


DAMAGE = """
import os
import engine.mapreduce.environments.coordinator as server
from engine.mapreduce.messages import {record}
original = server.CoordinatorEnvironment.write
done = False
def write(self, group):
    global done
    for item in group:
        if isinstance(item.record, {record}) and not done:
            done = True
            {damage}
    return original(self, group)
server.CoordinatorEnvironment.write = write
"""
FLIP = """f = open(item.record.path, "r+b"); f.seek(60); c = f.read(1); f.seek(60); \
f.write(bytes([c[0] ^ 4])); f.close()"""


@pytest.mark.parametrize("record", ["RunAccepted", "OutputAccepted"])
@pytest.mark.parametrize("damage", ["flip", "missing", "truncated"])
@pytest.mark.parametrize("app", ci_or_full(ci=["wordcount"], full=["wordcount", "index"]))
def test_damaged_files_are_recomputed(world, app, damage, record):
    expected = world.clean(app, "--reducers", 2)
    how = {
        "flip": FLIP,
        "missing": "os.unlink(item.record.path)",
        "truncated": "os.truncate(item.record.path, 70)",
    }[damage]
    code = DAMAGE.format(record=record, damage=how) + RUN
    run = world.run(app, "--workers", 2, "--reducers", 2, code=code).succeed()
    assert digest(world.out) == expected
    assert run.json()["attempts"]["committed"] > 2
    check_nothing_left(world, run)


def test_full_disk_gives_clear_error(world):
    """The file system is really full: 1 MB, mounted in a namespace that ends with the program."""
    small = world.folder / "small"
    small.mkdir()
    for seed in range(2, 8):
        (world.texts / str(seed)).mkdir()
        write_books(world.texts / str(seed), size=60_000, seed=seed)
    code = (
        "import os, subprocess, sys\n"
        f"subprocess.run(['mount', '-t', 'tmpfs', '-o', 'size=1m', 'none', {str(small)!r}],"
        " check=True)" + RUN
    )
    unshare = (
        "import os, sys\n"
        "flags = ['-m'] if os.geteuid() == 0 else ['-rm']\n"
        f"os.execvp('unshare', ['unshare', *flags, sys.executable, '-c', {code!r}, *sys.argv[1:]])"
    )
    run = world.run(f"{APPS}/slow.py:Order", "--workers", 2, "--scratch", small, code=unshare)
    assert run.wait() == 1, run.stderr()
    assert "no space left" in run.json()["error"]
    assert "--scratch" in run.json()["error"]
    assert not world.out.exists()


def test_interrupt_leaves_no_files(world, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")  # the zygote is a new interpreter
    app = f"{APPS}/slow.py:Slow"
    run = world.run(app, "--workers", 2)
    family = until(lambda: len(run.workers()) == 2 and run.family(), description="workers")
    run.interrupt()
    assert run.wait() == -signal.SIGINT
    until(
        lambda: not any(is_running(process) for process in family),
        description="all processes to exit",
    )
    assert not world.out.exists()


@pytest.mark.parametrize("memory", [1, 4])
def test_small_memory_limit_spills_to_disk(world, memory):
    for app in ("wordcount", "index"):
        expected = world.clean(app)
        out = world.folder / f"out-{app}"
        run = world.run(app, "--workers", 2, "--memory", memory, out=out).succeed()
        assert digest(out) == expected
        assert run.json()["rss_max_bytes"] < (memory + 64) << 20


def test_workers_have_process_titles(world):
    run = world.run(f"{APPS}/slow.py:Slow", "--workers", 2)
    workers = until(lambda: len(found := run.workers()) == 2 and found, description="two workers")
    assert all("worker" in worker.name() or "worker" in worker.cmdline()[0] for worker in workers)
    run.succeed()
