"""A tracer that lets the program run on where its observer fails."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from engine.testing.crash.system_calls import call_libc
from engine.testing.crash.tracer import CONTINUE, CallObserver, Observation, Tracer
from engine.testing.crash.tree import Undecided


class NodeTracer(Tracer):
    """Calls `give_up` with the reason for each system call that could not be observed. `run` raises
    Undecided only if the program cannot be traced at all, and so has not started."""

    def __init__(
        self, observer: CallObserver, give_up: Callable[[str], None], grace: float = inf
    ) -> None:
        super().__init__(observer, grace=grace)
        self._give_up = give_up

    def _handle_stop(self, thread: int, status: int) -> None:
        try:
            super()._handle_stop(thread, status)
        except (Undecided, PermissionError) as error:
            self._give_up(str(error))
            call_libc("ptrace", CONTINUE, thread, 0, 0)

    def _advance(self, thread: int, observation: Observation, result: int | None) -> None:
        try:
            super()._advance(thread, observation, result)
        except Undecided as error:
            self._observations.pop(thread, None)
            self._give_up(str(error))
