"""Tests with real processes of earlier releases."""

from __future__ import annotations

from pathlib import Path

import pytest
from releases.installation import Installation


@pytest.fixture
def release() -> str:
    """Release that is installed at first; a test may have it as a parameter."""
    return "0.2"


@pytest.fixture
def installation(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    """Installation from which all programs of the test start."""
    installed = Installation(tmp_path, release)
    monkeypatch.setenv("PYTHONPATH", str(installed.path))
    monkeypatch.chdir(tmp_path)  # `python -m` prefers the packages of the working directory
    return installed
