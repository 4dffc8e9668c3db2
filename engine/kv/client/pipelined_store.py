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
        core, runner = self._core, self._runner
        now, timeout = runner.now(), runner.timeout_ns
        sent = [
            core.submit(p.mode, p.command, timeout, now, deduplicate=p.deduplicate, key=p.key)
            for p in plans
        ]
        results = []
        try:
            for plan, request in zip(plans, sent, strict=True):
                core.current_request = request
                if not request.done or request.error is not None:
                    runner.run(core)  # raises the error
                results.append(plan.decode(request.answer, request.send_count))
        finally:
            for request in sent:
                request.done = True  # after a failure, the others must not be sent again
        return results


def or_none(plan: PreparedRequest) -> PreparedRequest:
    """Return a request whose result is None if its lease has ended, instead of NotFoundError."""

    def decode(answer: tuple[Any, ...], attempts: int) -> Any:
        return None if answer[0] == commands.NOT_FOUND else plan.decode(answer, attempts)

    return plan._replace(decode=decode)
