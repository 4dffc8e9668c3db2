"""One suite of jobs gives the same bytes in every way of starting one. Spark has its own tests."""

import sys
from pathlib import Path
from textwrap import indent

import psutil
import pytest
from harness import start
from mapreduce.loading import portable
from mapreduce.loading.portable import EXPECTED, SOURCE
from support import WATCHDOG, engine, eventually, import_or_skip, is_running, run

__all__ = ["start"]
GUARD = "if __name__ == '__main__':\n"


@pytest.fixture
def folder(tmp_path):
    portable.prepare(tmp_path)
    Path("jobs.py").write_text(SOURCE)
    return tmp_path


def flags(folder, name, together):
    options = ["--set", f"folder={folder}", "--set", f"together={together}"]
    return ["numbers", "--out", name, "--reducers", str(len(EXPECTED[name])), *options]


@pytest.mark.parametrize("where", ["", "--on inline", "--workers 2"])
def test_command(folder, where):
    for name in EXPECTED:
        words = flags(folder, name, 2 if "workers" in where else 1) + where.split()
        ran = engine("mr", "run", f"jobs.py:{name}", *words)
        assert (ran.code, ran.err) == (0, "")
    portable.check(folder, is_inline="inline" in where)


def test_joined_workers(folder, start):
    for name in EXPECTED:
        address, count = f"ipc://{folder}/join", 1 if name == "Digits" else 2
        words = [*flags(folder, name, count), "--listen", address, "--workers", 0]
        coordinator = start("mr", "coordinator", f"jobs.py:{name}", *words)
        eventually(lambda one=coordinator: "join with" in one.stderr() or not one.running)
        for worker in [start("mr", "worker", "--join", address) for _ in range(count)]:
            worker.succeed()
        coordinator.succeed()
    portable.check(folder)


@pytest.mark.parametrize("how", ["main", "script", "module", "exec"])
def test_program(folder, how):
    calls = portable.calls(folder, "workers=2", together=2)
    mains = (f"assert not main({n}, {[*flags(folder, n, 2), '--workers', 2]})\n" for n in EXPECTED)
    programs = {
        "main": f"{SOURCE}from engine.mapreduce import main\n{GUARD}{indent(''.join(mains), ' ')}",
        "script": SOURCE + calls,
        "module": f"from jobs import *\n{calls}",
        "exec": f"exec({SOURCE + calls!r}, {{}})",
    }
    Path("program.py").write_text(programs[how])
    ran = run([sys.executable, "program.py"])
    assert (ran.code, ran.err) == (0, "")
    portable.check(folder)


@pytest.fixture
def cell(tmp_path, monkeypatch):
    """Function that runs a cell in a Jupyter kernel, and returns all that it shows."""
    import_or_skip("ipykernel", "test-extras")
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    monkeypatch.setenv("JUPYTER_PLATFORM_DIRS", "1")
    from jupyter_client import KernelManager

    manager = KernelManager(transport="ipc", ip="kernel")
    manager.start_kernel()
    client = manager.client()

    def run_cell(text):
        shown = []
        client.execute_interactive(
            text, timeout=WATCHDOG, output_hook=shown.append, stop_on_error=False
        )
        contents = [message["content"] for message in shown]
        return "".join(one.get("text") or one.get("evalue", "") for one in contents)

    try:
        client.start_channels(hb=False)
        client.wait_for_ready(WATCHDOG)
        yield run_cell
    finally:
        family = psutil.Process(manager.provisioner.pid).children(recursive=True)
        client.stop_channels()
        manager.shutdown_kernel(now=True)
    eventually(lambda: not any(map(is_running, family)))


PRINTS = """%%time
class Prints(Job):
    def map(self, document, line):
        print("fee", fees["x"], "€")
        yield line, 1 / int(line)
"""


def test_jupyter_kernel(folder, cell):
    assert cell(SOURCE) == cell(portable.calls(folder, "workers=2", together=2)) == ""
    portable.check(folder)
    Path("zero.txt").write_text("0\n")
    cell("import pandas as pd\nfees = pd.Series({'x': 5})")
    assert cell("1 / 0\nfees = pd.Series({'x': 999})") == "division by zero"
    cell(PRINTS)
    shown = cell("run(Prints, 'zero.txt')")
    assert shown.startswith("fee 5 €\n")
    assert "line 4, in map" in shown
