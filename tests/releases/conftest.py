"""Tests with real processes of earlier releases."""

from __future__ import annotations

from pathlib import Path

import pytest
from releases.installation import Installation


@pytest.fixture
def installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    """Installation of 0.2, from which all programs of the test start."""
    installed = Installation(tmp_path, "0.2")
    monkeypatch.setenv("PYTHONPATH", str(installed.path))
    monkeypatch.chdir(tmp_path)  # `python -m` prefers the packages of the working directory
    return installed
