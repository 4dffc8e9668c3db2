"""A small job on real processes, with gates at which a test injects faults, and its oracle.

The job is `apps/faulty.py`; its coordinator is started by `apps/faulty_coordinator.py`.
"""

import fcntl
import json
import os
import random
import shutil
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager

import psutil
from harness import APPS, programs, until
from support import is_running

from engine.mapreduce import messages
from engine.storage.journal import Journal

FILES, LINES, PARTITIONS = 6, 5, 4
"""Each file is one split."""
MARKED_WORD = "marked"
MARKED_FILE, MARKED_LINE = "text-3", 2


@contextmanager
def fault_bench(folder):
    with programs(folder) as start, ExitStack() as gates:
        yield FaultBench(folder, start, gates)


def partition_of(word):
    return sum(word.encode()) % PARTITIONS


class FaultBench:
    def __init__(self, folder, start, gates):
        self.folder, self.out, self._start = folder, folder / "out", start
        self.runs = 0
        rng = random.Random(1)
        self.texts = {
            f"text-{file}": [
                f"L{line:02} " + " ".join(f"w{rng.randrange(40)}" for _ in range(8))
                for line in range(LINES)
            ]
            for file in range(FILES)
        }
        self.texts[MARKED_FILE][MARKED_LINE] += f" {MARKED_WORD}"
        (folder / "texts").mkdir()
        for name, lines in self.texts.items():
            (folder / "texts" / name).write_text("".join(f"{line}\n" for line in lines))
        self.worker_gate = gates.enter_context((folder / "worker-gate").open("w"))
        self.publish_gate = gates.enter_context((folder / "publish-gate").open("w"))
        fcntl.flock(self.worker_gate, fcntl.LOCK_EX)

    # --- running ---

    def run(self, fault, phase, *flags, workers=2, job="Faulty", **settings):
        """Start the job; `settings` are further variables of the environment."""
        self.runs += 1
        variables = {"FAULT": fault, "FAULT_PHASE": phase, "FAULT_FOLDER": self.folder}
        variables |= {"FAULT_RUN": self.runs, "FAULT_ARGUMENT": "", **settings}
        code = (
            f"import os, runpy; os.environ.update({ {k: str(v) for k, v in variables.items()} })\n"
            f"runpy.run_path({str(APPS / 'faulty_coordinator.py')!r})"
        )
        return self._start(
            "mr", "run", f"{APPS}/faulty.py:{job}", self.folder / "texts", "--out", self.out,
            "--json", "--workers", workers, "--reducers", PARTITIONS, *flags, code=code,
        )  # fmt: skip

    def victim(self, run):
        """Return the first worker that reaches the point of the fault, once it is there."""
        link = self.folder / "victim"
        until(lambda: link.is_symlink() or not run.running, description="a worker at the fault")
        assert link.is_symlink(), run.stdout() + run.stderr()
        return psutil.Process(int(os.readlink(link)))

    def open_gate(self, gate):
        fcntl.flock(gate, fcntl.LOCK_UN)

    def close_gate(self, gate):
        fcntl.flock(gate, fcntl.LOCK_EX)

    def wait_for(self, name):
        until((self.folder / name).exists, description=f"the file {name!r}")

    def kill_coordinator(self, run):
        family = run.family()
        run.kill()
        until(lambda: not any(map(is_running, family)), description="the end of its workers")

    # --- observations ---

    def journal(self):
        """Return the records after the plan. Opening a journal may repair it, so a copy is read."""
        copy = shutil.copy(self.folder / "journal", self.folder / "journal-copy")
        journal, records = Journal.open(str(copy))
        journal.close()
        return records[1:]

    def result(self):
        """Return the counters of the scheduler."""
        return json.loads((self.folder / "result").read_text())

    def accepted_tasks(self):
        """Return how often each task is accepted according to the journal."""
        accepted, runs = Counter(), {}
        for record in self.journal():
            if isinstance(record, messages.RunAccepted):
                runs[record.run] = [f"map text-{task}" for task in record.tasks]
                accepted.update(runs[record.run])
            elif isinstance(record, messages.RunDropped):
                accepted.subtract(runs[record.run])
            elif isinstance(record, messages.OutputAccepted):
                accepted[f"reduce {record.partition}"] += 1
            elif isinstance(record, messages.OutputDropped):
                accepted[f"reduce {record.partition}"] -= 1
            assert set(accepted.values()) <= {0, 1}, f"accepted twice at {record}"
        return +accepted

    def executed_tasks(self):
        """Return the tasks for which the last run has called the job's code."""
        log = self.folder / f"calls-{self.runs}"
        calls = [line.split() for line in log.read_text().splitlines()] if log.exists() else []
        return {f"{kind} {name if kind == 'map' else partition_of(name)}" for kind, name in calls}

    # --- checks ---

    def check_success(self, run, skipped=""):
        """Compare outputs and counters with a sequential computation. `skipped` is the phase in
        which the marked record or key is left out."""
        report = run.succeed().json()
        places, lines = defaultdict(list), 0
        for name, text in self.texts.items():
            for line in text:
                if skipped != "map" or MARKED_WORD not in line:
                    lines += 1
                    for word in line.split():
                        places[word].append(f"{name}:{line[:3]}")
        if skipped:
            places.pop(MARKED_WORD, None)
        expected = {f"mr-out-{partition}": "" for partition in range(PARTITIONS)}
        for word in sorted(places):
            expected[f"mr-out-{partition_of(word)}"] += f"{word} {','.join(places[word])}\n"
        found = {path.name: path.is_file() and path.read_text() for path in self.out.iterdir()}
        manifest = json.loads(found.pop("manifest.json"))
        assert found == expected
        assert report["counters"] == manifest["counters"] == {"lines": lines, "words": len(places)}
        assert (report["words"], report["skipped"]) == (FILES * LINES, bool(skipped))
        assert not report.get("warnings")
        assert len(self.accepted_tasks()) == FILES + PARTITIONS
        return report

    def check_failure(self, run, *words):
        """Check that the job fails with a sentence that has these words, and leaves nothing."""
        assert run.wait() == 1, run.stdout() + run.stderr()
        error = run.json()["error"]
        assert all(word in error for word in words), error
        assert "\n" not in error
        assert not self.out.exists()
        self.accepted_tasks()
