"""Replacement for a request handler's `LevelNegotiation`, in tests that set the format level."""

from types import SimpleNamespace

from engine.sansio import NEVER

FIXED_LEVEL = SimpleNamespace(due_at=NEVER, wake_at=NEVER, holds_writes=False)
