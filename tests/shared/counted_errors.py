"""A clock for in-process server tests, so that they need not wait for a timeout."""

from __future__ import annotations

from collections.abc import Sized
from time import monotonic

import pytest
from support import WATCHDOG

from engine.testing.kill_tests.server_chaos import load
from engine.testing.kill_tests.server_chaos.clients import LoadClients, RequestFailed


def let_events_take_time(monkeypatch: pytest.MonkeyPatch, events: Sized) -> None:
    """Let each item that is added to `events` use up a tenth of the timeout `WATCHDOG`."""
    monkeypatch.setattr(load, "monotonic", lambda: monotonic() + len(events) * WATCHDOG / 10)


def let_errors_take_time(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    """Let each answer with this text take time."""
    errors, fail = [], LoadClients._fail

    def count(self, client, error):
        if isinstance(error, RequestFailed) and text in str(error):
            errors.append(error)
        fail(self, client, error)

    monkeypatch.setattr(LoadClients, "_fail", count)
    let_events_take_time(monkeypatch, errors)
