"""Fixed costs of a job, as counts: where it runs, which modules it imports, how often it syncs."""

import json
import os
import sys
from pathlib import Path

import msgpack
import pytest
import support

import engine
import engine_cmd.main
from engine.mapreduce import client, runners
from engine.runtime.limits import usable_cores

LIST_MODULES = """
import os, sys
sys.path += {paths!r}
before = set(sys.modules)
from engine_cmd.main import main
assert main(sys.argv[1:]) == 0
print(*set(sys.modules) - before)
"""
SLOW = {"argparse", "json", "psutil", "shutil", "socket", "threading", "zmq"}
OWN_MODULES_MAX = 75
"""Each module adds about 0.3 ms to the start."""

PID_JOB = """
import os
from engine.mapreduce import Job

class Pids(Job):
    def map(self, document, record):
        yield os.getpid(), os.getppid()

    def reduce(self, key, values):
        yield key, values[0]
"""


@pytest.fixture
def texts(tmp_path):
    folder = tmp_path / "texts"
    folder.mkdir()
    for number in range(3):
        (folder / f"{number}.txt").write_text("to be or not to be, naïve Ω\n" * (number + 1))
    return folder


def count_words(texts, out, *flags):
    ran = support.engine("mr", "run", "wordcount", str(texts), "--out", str(out), "--json", *flags)
    assert ran.code == 0, ran.out + ran.err
    return json.loads(ran.out), {path.name: path.read_bytes() for path in out.iterdir()}


def imported_by(folder, *arguments):
    """Return the modules that a command imports, without those of `site` and its `.pth` files."""
    packages = folder / "packages"
    packages.mkdir()
    for module in (engine, engine_cmd.main, msgpack):
        (packages / module.__name__.partition(".")[0]).symlink_to(Path(module.__file__).parent)
    code = LIST_MODULES.format(paths=[str(packages)])
    ran = support.run([sys.executable, "-S", "-c", code, *map(str, arguments)], cwd=folder)
    assert ran.code == 0, ran.err
    return set(ran.out.splitlines()[-1].split())


@pytest.mark.parametrize("flags", [(), ("--json", "--fold-case", "--reducers=3")], ids=" ".join)
def test_small_word_count_imports_no_slow_module(texts, tmp_path, flags):
    modules = imported_by(tmp_path, "mr", "run", "wordcount", texts, "--out", "out", *flags)
    assert not modules & SLOW
    own = {name for name in modules if name.startswith("engine")}
    assert "engine.kernels.words" in own
    assert len(own) <= OWN_MODULES_MAX, sorted(own)


@pytest.mark.skipif(sys.platform != "linux", reason="workers are forked on Linux")
def test_word_count_on_workers_imports_no_slow_module(texts, tmp_path):
    command = ("mr", "run", "wordcount", texts, "--out", "out", "--workers", "2")
    assert not imported_by(tmp_path, *command) & SLOW


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other calls")
def test_small_word_count_syncs_only_its_output(texts, tmp_path, monkeypatch):
    synced = []

    def record(fd):
        synced.append(os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), tmp_path.resolve()))

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "fdatasync", record)
    client.run(client.Request("wordcount", (str(texts),), str(tmp_path / "out")))
    assert all(path.startswith("out/.job/parts/part-") for path in synced[:10])
    assert synced[10:] == ["out/.job/parts/manifest.json", "out/.job", "out", ".", "out", "out"]


def test_output_and_result_do_not_depend_on_where_a_job_runs(texts, tmp_path):
    result, files = count_words(texts, tmp_path / "small")
    assert result["workers"] == 1
    for number, flags in enumerate([("--workers", "2"), ("--on", "local", "--workers", "2")]):
        other, its_files = count_words(texts, tmp_path / str(number), *flags)
        assert its_files == files
        assert other["workers"] == 2
        assert (other.keys(), other["notes"].keys()) == (result.keys(), result["notes"].keys())


def test_input_at_the_limit_gets_workers(tmp_path):
    with open(tmp_path / "text", "wb") as file:
        request = client.Request("wordcount", (file.name,), "out")
        file.truncate(runners.INLINE_BYTES_MAX - 1)
        assert runners.choose_runner(request)[0] is runners.run_small
        file.truncate(runners.INLINE_BYTES_MAX)
        assert runners.choose_runner(request)[0] in (runners.run_native, runners.run_local)


@pytest.mark.skipif(sys.platform != "linux", reason="workers are forked on Linux")
def test_small_python_job_gets_a_process_for_each_core_and_split(texts, tmp_path):
    (tmp_path / "job.py").write_text(PID_JOB)
    ran = support.engine("mr", "run", "job.py", str(texts), "--out", "out", "--json", cwd=tmp_path)
    assert json.loads(ran.out)["workers"] == min(usable_cores(), 3)
    lines = "".join(path.read_text() for path in tmp_path.glob("out/mr-out-*")).splitlines()
    assert lines
    assert all(int(line.split()[1]) != os.getpid() for line in lines), "map ran in the coordinator"
