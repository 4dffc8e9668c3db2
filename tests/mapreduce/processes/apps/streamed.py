"""A job that depends on the order of its records, and faults at exact points of any job's workers.

The faults exist if `STREAM_FOLDER` is set, into whose file `log` workers write what they do.
`STREAM_FAULT` is "TARGET ACTION": a signal for the decoder, a mapper or the coordinator, or the
damage that every second chunk file gets.
"""

import faulthandler
import json
import os
import resource
import signal
import time
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from engine.mapreduce import Job, job, runners
from engine.mapreduce.execution import executor
from engine.mapreduce.job_reads import ReadRecorder
from engine.mapreduce.scheduling import dispatcher

SPLIT_BYTES = 64 << 10
POISON = "poison"


class Places(Job):
    """first word of a line -> checksum of the documents and lines that begin with it, in order"""

    split_bytes = SPLIT_BYTES

    def map(self, document, line):
        self.increment("lines")
        if line == POISON:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            faulthandler.disable()
            os.kill(os.getpid(), signal.SIGSEGV)
        yield line.partition(" ")[0], f"{document} {line}"

    def reduce(self, word, places):
        yield word, crc32("\n".join(places).encode())


class Hooks:
    """Replaces methods of the executor."""

    def __init__(self, folder):
        self.folder, self.workers = Path(folder), int(os.environ["STREAM_WORKERS"])
        self.target, _, self.action = os.environ["STREAM_FAULT"].partition(" ")
        self.tasks = 0
        base = executor.Executor
        start, scan, decode = base.__init__, base.scan, base.decode
        base.__init__ = lambda *arguments: self.start(start, *arguments)
        base.scan = lambda *arguments: self.scan(scan, *arguments)
        base.decode = lambda *arguments: self.decode(decode, *arguments)
        job.NATIVE_SPLIT_BYTES = SPLIT_BYTES
        runners.LEASE_SECONDS = float(os.environ["STREAM_LEASE"])
        dispatcher.WAITS_PER_LEASE = int(10 * runners.LEASE_SECONDS)  # 0.1 s, whatever the lease
        if not self.target:
            # Another worker would take over the stream from a stalled decoder.
            dispatcher.StragglerDetector.observe = lambda *arguments: None
        if self.target == "coordinator":
            executor.COMMIT_COST_FACTOR = 0  # one run per split

    def start(self, original, *arguments):
        original(*arguments)
        self.log("start")

    def scan(self, original, worker, task):
        """Map a task, when all workers are there; without a fault, none can take all chunks."""
        self.wait_for_all("start")
        self.log("scan", task=task.task, buffered=bool(task.buffer_path), files=len(task.files))
        if task.buffer_path and not self.target:
            self.wait_for_all("scan")
        report = original(worker, task)
        if task.buffer_path or task.files:
            self.tasks += 1
            if self.tasks >= 2 and self.target in ("mapper", "coordinator"):
                self.strike()
        return report

    def decode(self, original, worker, task):
        report = original(worker, task)
        self.log("decode", task=task.task, threads=task.threads, disk=self.temporary_bytes())
        self.tasks += 1
        if self.target == "decoder" and self.tasks == 3:
            self.strike()
        elif self.target == "chunk" and self.tasks % 2:
            self.damage(Path(report.path))
        return report

    def strike(self):
        pid = os.getpid()
        if self.target == "coordinator":
            pid = int(os.environ["STREAM_COORDINATOR"])
            if b"/run-" not in (self.folder / "out/.job/journal").read_bytes():
                return
        with suppress(FileExistsError):
            os.symlink(str(pid), self.folder / "victim")
            os.kill(pid, signal.Signals[self.action])
            (self.folder / "signalled").touch()

    def damage(self, path):
        data = bytearray(path.read_bytes())
        if self.action == "remove":
            path.unlink()
        elif self.action == "truncate":
            path.write_bytes(data[:-1])
        else:
            data[len(data) // 2] ^= 4
            path.write_bytes(data)

    def temporary_bytes(self):
        """Return the size of all files of the job but its runs and the progress pages."""
        total = 0
        for folder, _, names in os.walk(self.folder / "out"):
            for name in (one for one in names if not one.startswith(("run-", "pages"))):
                with suppress(FileNotFoundError):
                    total += os.stat(f"{folder}/{name}").st_size
        return total

    def log(self, event, **details):
        with open(self.folder / "log", "a") as file:
            file.write(json.dumps({"event": event, "pid": os.getpid(), **details}) + "\n")

    def wait_for_all(self, event):
        while True:
            entries = map(json.loads, (self.folder / "log").read_text().split("\n")[:-1])
            if len({one["pid"] for one in entries if one["event"] == event}) >= self.workers:
                return
            time.sleep(0.005)


if "STREAM_FOLDER" in os.environ:
    ReadRecorder.add = lambda *_: None  # a resume would notice that the fault is gone
    Hooks(os.environ["STREAM_FOLDER"])
