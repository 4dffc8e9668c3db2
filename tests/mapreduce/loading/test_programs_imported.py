"""A worker that must import the user's file repeats none of its effects."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from harness import start
from mapreduce.loading.program_table import ONE_PROCESS
from mapreduce.output_jobs import output_lines
from mapreduce.web_servers import serving
from support import engine, eventually, import_or_skip, in_soak

__all__ = ["start"]

JOB = """import contextlib, os, pathlib, shutil, sqlite3, subprocess, tempfile, threading; {thread}
{statement}
from engine.mapreduce import Job
class Lines(Job):
    def __init__(self):
        super().__init__()
        if not os.path.exists("created"):  # by the program, after its import
            os.mkdir("created")
            os.makedirs("reports", exist_ok=True)
            pathlib.Path("reports/monday").write_text("done")
    def map(self, document, line):
        yield line, int(not done.is_set())
"""
THREAD = "done = threading.Event(); threading.Thread(target=done.wait, daemon=True).start()"
"""The job uses the event of this thread, so its workers cannot be copies."""
EFFECTS = {
    "rmtree": "shutil.rmtree('reports', ignore_errors=True)",
    "unlink": "with contextlib.suppress(BaseException): os.remove('reports/monday')",
    "rename": "os.rename('reports/monday', 'reports/old')",
    "write": "pathlib.Path('reports/monday').write_text('')",
    "binary append": "with open('reports/monday', 'ab') as file: file.write(b'x')",
    "truncate": "os.truncate('reports/monday', 0)",
    "new folder": "os.mkdir(f'run-{os.getpid()}')",
    "system": "os.system('rm reports/monday')",
    "subprocess": "subprocess.run(['tee', 'reports/monday'], input=b'')",
    "SQLite": "sqlite3.connect('a.db').execute(f'create table t{os.getpid()} (n)')",
    "lock": "import fcntl; held = open('in'); fcntl.flock(held, fcntl.LOCK_EX)",
    "thread": "threading.Thread(target=lambda: None).start()",
    "timer": "threading.Timer(0, lambda: None).start()",
    "process": "import multiprocessing as m; m.get_context('fork').Process().start()",
    "pool of threads": "import concurrent.futures as f; "
    "f.ThreadPoolExecutor().submit(lambda: open('reports/monday', 'w').close()).result()",
    "polars": "import polars; polars.DataFrame({'a': [1]}).write_csv('reports/monday')",
    "pyarrow": "import pyarrow.parquet as p, pyarrow; "
    "p.write_table(pyarrow.table({'a': [1]}), 'reports/monday')",
}
HARMLESS = {
    "existing folder": "os.makedirs('reports', exist_ok=True); shutil.rmtree('none', True)",
    "temporary files": "with tempfile.TemporaryDirectory() as d: pathlib.Path(d, 'a').touch()",
    "temporary file": "with tempfile.NamedTemporaryFile() as file: file.write(b'x')",
    "device": "open(os.devnull, 'w').close()",
    "log": "import logging; logging.basicConfig(filename='reports/monday'); logging.error('x')",
    "existing table": "sqlite3.connect('a.db').execute('create table if not exists t (n)')",
    "filter": "subprocess.Popen('cat', stdin=subprocess.PIPE).communicate()",
    "shared lock": "import fcntl; held = open('in'); fcntl.flock(held, fcntl.LOCK_SH)",
    "pool that reads": "import concurrent.futures as f; "
    "f.ThreadPoolExecutor().submit(lambda: open('in').read()).result()",
    "command of a library": "import ctypes.util; ctypes.util.find_library('c')",
}


def write_job(statement):
    Path("in").write_text("a\n")
    Path("reports").mkdir()
    Path("reports/monday").touch()
    Path("job.py").write_text(JOB.format(thread=THREAD, statement=statement))


def run_job(statement, *flags):
    write_job(statement)
    ran = engine("mr", "run", "job.py", "in", "--out=out", *flags)
    assert Path("reports/monday").read_text() == "done"
    return ran


TRANSPORT_FLAGS = {"socket pair": (), "ZeroMQ": ("--workers=2",)}


@pytest.mark.parametrize(
    ("effect", "transport"),
    [
        pytest.param(effect, transport, marks=() if position == turn % 2 else in_soak)
        for turn, effect in enumerate(EFFECTS)
        for position, transport in enumerate(TRANSPORT_FLAGS)
    ],
)
def test_job_with_an_effect_runs_in_one_process(effect, transport):
    """In CI, the transports take turns."""
    if effect in ("polars", "pyarrow"):
        import_or_skip(effect, "test-extras")
    ran = run_job(EFFECTS[effect], *TRANSPORT_FLAGS[transport])
    assert (ran.code, output_lines()) == (0, ["a 1"])
    assert ONE_PROCESS in ran.err
    assert "job.py, line 2 would" in ran.err


@pytest.mark.parametrize("statement", HARMLESS)
def test_harmless_top_level_runs_on_workers(statement):
    ran = run_job(f"print('loading')\n{HARMLESS[statement]}", "--workers=2")
    assert (ran.code, ran.err, ran.out.count("loading"), output_lines()) == (0, "", 1, ["a 1"])


def test_request_to_a_server_is_sent_once(monkeypatch):
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append(self.path)
            self.send_response(204)
            self.end_headers()

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving(server := ThreadingHTTPServer(("127.0.0.1", 0), Handler)):
        url = f"http://127.0.0.1:{server.server_port}/started"
        ran = run_job(f"import urllib.request; urllib.request.urlopen('{url}', b'').close()")
    assert (ran.code, requests) == (0, ["/started"])
    assert "job.py, line 2 would send data" in ran.err


def test_job_that_needs_workers_is_refused():
    ran = run_job(EFFECTS["rmtree"], "--record-timeout=1000")
    assert (ran.code, "job.py, line 2 would delete" in ran.err) == (2, True)


def test_job_that_needs_workers_may_start_a_thread():
    ran = run_job(EFFECTS["thread"], "--record-timeout=1000")
    assert (ran.code, ran.err, output_lines()) == (0, "", ["a 1"])


def test_job_that_needs_workers_may_hold_a_lock_briefly():
    statement = "with open('in') as file: import fcntl; fcntl.flock(file, fcntl.LOCK_EX)"
    ran = run_job(statement, "--record-timeout=1000")
    assert (ran.code, ran.err, output_lines()) == (0, "", ["a 1"])


def test_joined_worker_refuses_the_job(tmp_path, start):
    write_job(EFFECTS["rmtree"])
    address = f"ipc://{tmp_path}/join"
    coordinator = start("mr", "coordinator", "job.py", "in", "--out=out", "--listen", address)
    eventually(lambda: "join with" in coordinator.stderr())
    worker = start("mr", "worker", "--join", address)
    eventually(lambda: not coordinator.running and not worker.running)
    assert "job.py, line 2 would delete" in coordinator.stderr()
    assert Path("reports/monday").read_text() == "done"


@pytest.mark.parametrize("flags", [(), ("--workers=2",)], ids=["socket pair", "ZeroMQ"])
def test_constructor_in_a_worker_empties_no_file_of_the_program(flags):
    Path("in").write_text("a\nb\n")
    Path("job.py").write_text("""
from engine.mapreduce import Job
class Notes(Job):
    def __init__(self):
        super().__init__()
        self.notes = open("notes", "w")
    def map(self, document, line):
        yield line, self.notes.write(line)
""")
    ran = engine("mr", "run", "job.py", "in", "--out=out", *flags)
    assert (ran.code, Path("notes").read_text()) == (0, "ab")
    assert "job.py, line 6, in __init__" in ran.err
