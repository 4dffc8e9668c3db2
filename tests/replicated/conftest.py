"""Fixtures for the tests of replicated classes."""

import sys

import pytest

from engine.replicated import outside_state


@pytest.fixture
def only_new_modules_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `OutsideState` ignore the modules that were imported before the test, except for that of
    the class. It would take every test module for the user's code, and check all its variables."""
    earlier, is_own_module = set(sys.modules), outside_state.is_own_module
    monkeypatch.setattr(
        outside_state,
        "is_own_module",
        lambda name, home: (name == home or name not in earlier) and is_own_module(name, home),
    )
