"""Each test works in a folder of its own. A worker that crashes fails its test, also if the job
recovers."""

import pytest
from harness import checked_workers


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(autouse=True)
def worker_crashes():
    """Exits of workers that have crashed. A test that plants a crash clears the list."""
    with checked_workers() as crashes:
        yield crashes
