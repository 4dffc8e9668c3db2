"""A word count is killed, or loses power, before each of its changes to the disk.

At every point a manifest describes complete outputs, and `--resume` or `--force` finishes the job.
"""

import itertools
import os
import signal
import sys

import pytest
from support import ci_or_full, power_or_skip, run

from engine.mapreduce import client
from engine.mapreduce.outputs.output_committer import read_manifest
from engine.testing.chaos.power_loss.controller import PowerLoss

pytestmark = pytest.mark.processes

PROGRAM = """
import os, sys
from engine_cmd.main import main

pid, left = os.getpid(), int(sys.argv[1])

def counted(call):
    def change(path, *arguments):
        global left
        if os.getpid() == pid and "__pycache__" not in str(path):
            left -= 1
            if not left:
                os.kill(pid, 9)
        return call(path, *arguments)
    return change

for name in ("fsync", "fdatasync", "rename", "unlink", "mkdir", "rmdir"):
    setattr(os, name, counted(getattr(os, name)))
os._exit(main(sys.argv[2:]))
"""
FAULTS = ("kill", "all", "prefix", "torn")
RECOVERIES = ("resume", "force")


def contents(folder):
    paths = [*folder.iterdir(), *folder.parent.glob(f".{folder.name}.manifest.json")]
    names = {path: path.name.removeprefix(f".{folder.name}") for path in paths}
    return {name: path.read_bytes() for path, name in names.items() if name != ".job"}


class Bench:
    """Inputs of an old and of a new job, and the outputs of both."""

    def __init__(self, folder, manifest):
        self.folder, self.numbers, self.manifest = folder, itertools.count(), manifest
        (folder / "old.txt").write_text("the old job has three outputs\n")
        (folder / "new.txt").write_text("to be or not to be, that is the question\n")
        self.count("old", folder / "old")
        self.count("new", folder / "new", on="inline")
        self.old, self.new = contents(folder / "old"), contents(folder / "new")

    def count(self, name, out, **flags):
        inputs, reducers = (str(self.folder / f"{name}.txt"),), 3 if name == "old" else 2
        flags["manifest"] = self.manifest
        client.run(client.Request("wordcount", inputs, str(out), reducers=reducers, **flags))

    def start(self, point, out, flags, power):
        """Run the new job up to a point; return whether it has finished."""
        job = ["mr", "run", "wordcount", str(self.folder / "new.txt"), "--reducers", "2"]
        job += ["--manifest", self.manifest] if self.manifest else []
        command = [sys.executable, "-c", PROGRAM, str(point), *job, "--out", str(out), *flags]
        ran = run(command, env={**os.environ, **power.environment()})
        assert ran.code in (0, -signal.SIGKILL), ran.err
        return ran.code == 0

    def crash(self, before, flags, point, fault, recovery):
        """Crash the new job, check its output and recover; return whether it had finished."""
        disk = self.folder / f"disk-{next(self.numbers)}"
        disk.mkdir()
        out = disk / "results" / "out"
        if before != "nothing":
            self.count("old", out)
            flags = (*flags, "--force")
        if before == "half an output":
            (out / "manifest.json").unlink()
            (out / ".job").mkdir(0o700)
            (out / ".job" / "journal").touch()
        with power_or_skip(), PowerLoss(disk, point, mappings=True) as power:
            finished = self.start(point, out, flags, power)
            if finished or fault != "kill":
                power.apply("all" if finished else fault)
        has_manifest = read_manifest(str(out)) is not None
        if finished:
            assert contents(out) == self.new, "a finished job is not durable"
        elif has_manifest:
            assert contents(out) in (self.old, self.new), "a manifest describes other outputs"
        if has_manifest and contents(out) == self.old:
            recovery = "force"  # the new job may have left nothing to resume
        self.count("new", out, **{recovery: True})
        assert contents(out) == self.new
        assert not (out / ".job").exists()
        return finished


CASES = {
    "small": ("nothing", ()),
    "small over an output": ("an output", ()),
    "small over a killed job": ("half an output", ()),
    "workers": ("nothing", ("--workers", "2")),
    "workers over an output": ("an output", ("--workers", "2")),
}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("case", "manifest"),
    ci_or_full(
        [("small", ""), ("small over an output", ""), ("small over an output", "beside")],
        [
            *((case, "") for case in CASES),
            *itertools.product(list(CASES)[:2], ("hidden", "beside")),
        ],
    ),
)
def test_job_survives_a_crash_at_every_point(tmp_path, case, manifest):
    bench = Bench(tmp_path, manifest)
    pairs = list(itertools.product(RECOVERIES, FAULTS))
    for point in itertools.count(1):
        chosen = ci_or_full([pairs[point % len(pairs)]], pairs)
        if any(bench.crash(*CASES[case], point, fault, recovery) for recovery, fault in chosen):
            break
    assert point > 10
