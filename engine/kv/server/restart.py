"""Restart of a store replica at an operator's request, for `engine kv upgrade`.

`PrepareRestart` checks that the installed code starts, and reserves the restart for its sender.
`Restart` is accepted only with that reservation, so a repeated request cannot restart the replica
twice. The replica's status shows the reservation. So an upgrade can reserve one replica and then
check that no other is reserved or down, which rules out a second upgrade running at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import monotonic, time_ns

from engine.kv.messages import RESTART_PENDING, STARTED_MS
from engine.replica.client_messages import AdminReply, PrepareRestart, Restart
from engine.runtime.self_restart import DOES_NOT_START, StartCheck
from engine.runtime.stderr_log import log_error, log_info
from engine.sansio import Link

RESERVATION_SECONDS = 60.0
"""Time after the operator's last request at which the reservation of a restart expires, even if the
operator's connection still seems open."""


class RestartHandler:
    """Handles `PrepareRestart` and `Restart`. `check_command` returns the command line that checks
    the installed code, and `restart` begins the restart."""

    def __init__(
        self, check_command: Callable[[], Sequence[str]], restart: Callable[[], None]
    ) -> None:
        self._check_command, self._restart = check_command, restart
        self._is_restarting = False
        self._started_ms = time_ns() // 1_000_000
        self._check: StartCheck | None = None
        self._holder: Link | None = None
        self._expires_at = 0.0

    def figures(self) -> dict[str, int]:
        """Return the status values about restarts: when this process started, and whether a restart
        is reserved or under way."""
        self._expire()
        is_pending = self._is_restarting or self._holder is not None
        return {STARTED_MS: self._started_ms, RESTART_PENDING: int(is_pending)}

    def handle_request(self, link: Link, request: PrepareRestart | Restart) -> AdminReply | None:
        """Handle `PrepareRestart` or `Restart`, and return the reply. Return None while the check
        or the restart is still running; the operator's client then repeats the request."""
        if self._is_restarting:
            return None
        self._expire()
        if self._holder not in (None, link):
            reason: str | None = "another upgrade is about to restart it"
        elif type(request) is PrepareRestart:
            reason = self._prepare(link)
        elif self._check is not None and self._check.problem() == "":
            log_info("restarting with the installed code, as requested by an operator")
            self._is_restarting, reason = True, None
            self._restart()
        else:
            reason = "the restart is not prepared"
        return None if reason is None else AdminReply(request.number, reason, 0)

    def on_disconnect(self, link: Link) -> None:
        """End the reservation of an operator who has disconnected."""
        if link == self._holder:
            self._release()

    def _prepare(self, link: Link) -> str | None:
        self._holder, self._expires_at = link, monotonic() + RESERVATION_SECONDS
        if self._check is None:
            self._check = StartCheck(self._check_command())
        problem = self._check.problem()
        if not problem:
            return problem
        self._release()
        log_error(f"restart refused: the installed code does not start: {problem}")
        return DOES_NOT_START.format(problem)

    def _expire(self) -> None:
        if monotonic() > self._expires_at:
            self._release()

    def _release(self) -> None:
        if self._check is not None:
            self._check.cancel()
        self._check = self._holder = None
