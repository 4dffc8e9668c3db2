"""Each test works in a folder of its own. A worker that crashes fails its test, also if the job
recovers."""

import pytest
from harness import checked_workers
from mapreduce.remote_jobs import job_process
from mapreduce.web_servers import ScriptedServer, serving
from support import import_or_skip


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def worker_crashes():
    """Exits of workers that have crashed. A test that plants a crash clears the list."""
    with checked_workers() as crashes:
        yield crashes


@pytest.fixture
def web(monkeypatch):
    """HTTP server whose replies the test writes."""
    import_or_skip("fsspec", "remote")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving(ScriptedServer()) as server:
        yield server


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Process that runs a module's jobs on URLs."""
    with job_process(tmp_path_factory.mktemp("home")) as process:
        yield process
