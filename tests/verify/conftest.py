"""`engine verify` in this process."""

import pytest
from in_process import InProcess


@pytest.fixture
def call(capsys, tmp_path, monkeypatch):
    """Return a function that runs the command in `tmp_path`."""
    monkeypatch.chdir(tmp_path)
    return InProcess(capsys, "verify")
