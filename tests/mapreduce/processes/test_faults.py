"""Processes are killed, paused, starved and given bad data; the output must equal a clean run's.

Where a fault must happen at an exact point, the program is started with a few lines that replace a
method by one that injects the fault there, once; the processes, sockets and files are real.
"""

import fcntl
import os
import signal
from collections import Counter

import psutil
import pytest
from harness import APPS, digest, programs, until, write_books
from support import ci_or_full, is_running, needs_linux

from engine.mapreduce import progress
from engine.runtime.workers.progress_pages import ProgressPages

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs]

RUN = "\nimport sys\nfrom engine_cmd.main import main\nsys.exit(main(sys.argv[1:]))"
GATED = f"{APPS}/slow.py:Gated"
PATIENT = """
from engine.mapreduce import runners
from engine.mapreduce.scheduling import dispatcher
runners.LEASE_SECONDS, dispatcher.COPIES_MAX = 3600, 0
"""
"""Without leases and copies, the job waits for each worker, and counts exactly the killed ones."""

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


class Gate:
    """Lock at which the jobs with `slow.pass_gate` wait in one book, from `close` until `open`."""

    def __init__(self, path):
        self.path, self._file = path, None

    def close(self):
        for trace in self.path.parent.glob("gate *"):
            trace.unlink()
        self._file = self.path.open("w")
        fcntl.flock(self._file, fcntl.LOCK_EX)

    def open(self):
        if self._file:
            self._file.close()

    def mappers(self, document="*"):
        """Return the pids of the workers that have begun this book since `close`."""
        return {int(one.name.split()[-1]) for one in self.path.parent.glob(f"gate {document} *")}

    def wait_for_worker(self):
        return psutil.Process(min(until(lambda: self.mappers("pg-grimm.txt"), "the gated book")))


@pytest.fixture
def gate(tmp_path, monkeypatch):
    made = Gate(tmp_path / "gate")
    monkeypatch.setenv("GATE", str(made.path))
    yield made
    made.open()


def check_nothing_left(world, *programs_run):
    """Check that no process and no hidden file is left, only outputs and manifest."""
    assert all(not program.running for program in programs_run)
    names = {path.name for path in world.out.iterdir()}
    assert {name.partition("-")[0] for name in names} == {"mr", "manifest.json"}, names


# --- killed workers ------------------------------------------------------------------------------

PHASES = {
    "before reading": ("scan", "before"),
    "read, not reported": ("scan", "after"),
    "before the run is written": ("commit", "before"),
    "within the run": ("_spill", "after"),
    "run written, not reported": ("commit", "after"),
    "before the reduce": ("reduce", "before"),
    "output written, not reported": ("reduce", "after"),
}


def kill_during(world, method, when, name="SIGKILL"):
    """Return code that sends a signal to the first worker that is before or after a method."""
    code = STRIKE_ONCE.format(marker=str(world.marker), signal=name)
    code += "from engine.mapreduce.execution.executor import Executor\n"
    code += f"original = Executor.{method}\n"
    code += "def replaced(self, *arguments):\n"
    code += "    strike()\n" if when == "before" else ""
    code += "    result = original(self, *arguments)\n"
    code += "    strike()\n" if when == "after" else ""
    code += "    return result\n"
    code += f"Executor.{method} = replaced\n"
    return code + RUN


@pytest.mark.parametrize("app", ["wordcount", "index"])
@pytest.mark.parametrize("phase", PHASES)
@needs_linux
def test_worker_killed_in_every_phase(world, app, phase):
    expected = world.clean(app, "--reducers", 3)
    code = PATIENT + kill_during(world, *PHASES[phase])
    run = world.run(app, "--workers", 2, "--reducers", 3, code=code).succeed()
    assert world.marker.exists(), "no worker was killed: the test proved nothing"
    assert run.json()["deaths"] == 1
    assert digest(world.out) == expected
    check_nothing_left(world, run)


def test_killed_mapper_is_replaced(world, gate):
    expected = world.clean(GATED)
    gate.close()
    run = world.run(GATED, "--workers", 3, code=PATIENT + RUN)
    victim = gate.wait_for_worker()
    victim.kill()
    until(lambda: len(set(run.workers()) - {victim}) == 3, "its replacement")
    gate.open()
    assert run.succeed().json()["deaths"] == 1
    assert digest(world.out) == expected


def test_repeatedly_killed_workers_finish_job(world, gate):
    expected = world.clean(GATED)
    gate.close()
    run = world.run(GATED, "--workers", 2)
    killed = set()
    while len(killed) < 6:
        for worker in until(lambda: set(run.workers()) - killed, "new workers"):
            worker.kill()
            killed.add(worker)
    gate.open()
    run.succeed()
    assert digest(world.out) == expected


def test_killed_workers_keep_value_order(world):
    app = f"{APPS}/slow.py:Order"
    expected = world.clean(app)
    code = kill_during(world, "commit", "before")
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


def test_killed_coordinator_ends_workers_and_resumes(world, gate, monkeypatch):
    app = GATED
    expected = world.clean(app)
    gate.close()
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "random")  # the zygote is a new interpreter
        first = world.run(app, "--workers", 2)
    gate.wait_for_worker()
    family = until(lambda: len(first.workers()) == 2 and first.family(), description="workers")
    first.kill()
    until(lambda: not any(map(is_running, family)), "all of them to be gone")
    gate.open()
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


def test_workers_agree_on_hash_seed(world, gate, monkeypatch):
    """Each word is counted once, after a resume and by workers that were started by hand."""

    def kill_after_a_run(program):
        journal = world.out / ".job" / "journal"
        until(lambda: journal.exists() and b"/run-" in journal.read_bytes(), "a committed run")
        program.kill()
        gate.open()

    monkeypatch.setenv("PYTHONHASHSEED", "random")
    app = f"{APPS}/hashed.py:Hashed"
    expected = Counter(w for path in world.texts.iterdir() for w in path.read_text().split())
    gate.close()
    kill_after_a_run(world.run(app, "--workers", 2))
    world.run(app, "--workers", 2, "--resume").succeed()
    assert record_counts(world.out) == expected
    gate.close()
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", app, world.texts, "--out", world.out, "--listen", address, "--force"
    )
    kill_after_a_run(world.start("mr", "worker", "--join", address))
    world.start("mr", "worker", "--join", address).succeed()
    coordinator.succeed()
    assert record_counts(world.out) == expected


def test_resume_rejects_changed_inputs(world, gate):
    app = GATED
    gate.close()
    first = world.run(app, "--workers", 2)
    gate.wait_for_worker()
    first.kill()
    gate.open()
    book = world.texts / "pg-grimm.txt"
    book.write_text(book.read_text() + "more\n")
    refused = world.run(app, "--workers", 2, "--resume")
    assert refused.wait() == 6
    assert "inputs" in refused.json()["error"]
    world.run(app, "--workers", 2, "--force").succeed()


# --- paused, slow and late workers ---------------------------------------------------------------

SHORT_LEASE = "import engine.mapreduce.runners as runners\nrunners.LEASE_SECONDS = 0.5\n"


@needs_linux
def test_suspended_worker_is_replaced(world):
    expected = world.clean("index")
    code = SHORT_LEASE + kill_during(world, "scan", "after", "SIGSTOP")
    run = world.run("index", "--workers", 1, code=code).succeed()  # no other can run a copy
    assert world.marker.exists()
    assert run.json()["deaths"] >= 1
    assert digest(world.out) == expected
    check_nothing_left(world, run)


def test_worker_in_a_slow_record_has_a_heartbeat(world, gate):
    """A worker in the job's own code sends no messages; its heartbeat renews the lease."""
    gate.close()
    run = world.run(GATED, "--workers", 1, code=PATIENT + RUN)
    gate.wait_for_worker()
    pages = ProgressPages.attach(str(world.out / ".job" / "pages"))
    before = pages.read(0)[progress.HEARTBEAT]
    until(lambda: pages.read(0)[progress.HEARTBEAT] > before + 1, "two heartbeats")
    pages.close()
    gate.open()
    assert run.succeed().json()["deaths"] == 0


def test_resumed_stale_worker_changes_nothing(world):
    """A joined worker is paused after writing its run, and resumes after its lease has ended."""
    expected = world.clean("index", "--reducers", 3)
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", "index", world.texts, "--out", world.out, "--listen", address,
        "--workers", 0, "--reducers", 3, "--json", code=SHORT_LEASE + RUN,
    )  # fmt: skip
    code = kill_during(world, "commit", "after", "SIGSTOP")
    zombie = world.start("mr", "worker", "--join", address, code=code)
    until(lambda: world.marker.exists(), description="the worker to be stopped")
    other = world.start("mr", "worker", "--join", address)
    coordinator.succeed()
    before = digest(world.out)
    until(lambda: zombie.process.send_signal(signal.SIGCONT) or not zombie.running, "its end")
    other.succeed()
    assert digest(world.out) == before == expected
    assert coordinator.json()["workers"] == 2, "the summary counts workers that joined"
    check_nothing_left(world, coordinator)


def test_late_worker_gets_tasks(world, gate):
    gate.close()
    address = f"ipc://{world.folder}/join"
    coordinator = world.start(
        "mr", "coordinator", GATED, world.texts, "--out", world.out, "--listen", address,
        "--workers", 1, "--json",
    )  # fmt: skip
    gate.wait_for_worker()
    late = world.start("mr", "worker", "--join", address)
    until(lambda: len(gate.mappers()) == 2, "a task of the late worker")
    gate.open()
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


@needs_linux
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


def test_changed_input_fails_job(world, gate):
    gate.close()
    run = world.run(GATED, "--workers", 1)
    gate.wait_for_worker()
    for book in world.texts.iterdir():
        os.utime(book, ns=(0, 0))
    gate.open()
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


@needs_linux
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


def test_interrupt_leaves_no_files(world, gate, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "random")  # the zygote is a new interpreter
    gate.close()
    run = world.run(GATED, "--workers", 2)
    family = until(lambda: len(run.workers()) == 2 and run.family(), description="workers")
    run.interrupt()
    assert run.wait() == -signal.SIGINT
    until(lambda: not any(map(is_running, family)), "all processes to exit")
    assert not world.out.exists()


@pytest.mark.parametrize("memory", [1, 4])
def test_small_memory_limit_spills_to_disk(world, memory):
    for app in ("wordcount", "index"):
        expected = world.clean(app)
        out = world.folder / f"out-{app}"
        run = world.run(app, "--workers", 2, "--memory", memory, out=out).succeed()
        assert digest(out) == expected
        assert run.json()["rss_max_bytes"] < (memory + 64) << 20


@needs_linux
def test_workers_have_process_titles(world, gate):
    gate.close()
    run = world.run(GATED, "--workers", 2)
    workers = until(lambda: len(found := run.workers()) == 2 and found, description="two workers")
    assert all("worker" in worker.name() or "worker" in worker.cmdline()[0] for worker in workers)
    gate.open()
    run.succeed()
