"""Tests with real processes of the previous release."""

from __future__ import annotations

from pathlib import Path

import pytest
from releases.installation import Installation


@pytest.fixture
def installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Installation:
    """Installation from which all programs of the test start. At first it has the previous
    release."""
    installed = Installation(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(installed.path))
    monkeypatch.chdir(tmp_path)  # `python -m` prefers the packages of the working directory
    return installed
