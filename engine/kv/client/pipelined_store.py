"""Blocking client of the store for bulk work, with many requests in flight."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.kv import commands
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.store import Store


class PipelinedStore(Store):
    """Client that has many requests in flight."""

    def run_all(self, plans: Sequence[PreparedRequest]) -> list[Any]:
        """Send all requests at once, and return their results. Raises the first error.

        They are carried out in any order. Each write with `deduplicate` takes a session.
        """
        return self._run_all(plans)


def or_none(plan: PreparedRequest) -> PreparedRequest:
    """Return a request whose result is None if its lease has ended, instead of NotFoundError."""

    def decode(answer: tuple[Any, ...], attempts: int) -> Any:
        return None if answer[0] == commands.NOT_FOUND else plan.decode(answer, attempts)

    return plan._replace(decode=decode)
