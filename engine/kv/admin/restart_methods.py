"""Ways to restart one replica during an upgrade.

Each is a context manager that checks what can be checked in advance, and yields the function that
restarts the replica. Both steps raise EngineError with a text such as "keeps running, because …",
before which the caller puts the replica's name.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.kv.admin.endpoints import AnyReplica, ClusterEndpoints
from engine.kv.admin.redis_clients import CUT_OFF
from engine.kv.messages import STARTED_MS
from engine.replica.client import AdminClient
from engine.replica.client_messages import PrepareRestart, Restart, Status
from engine.runtime.self_restart import DOES_NOT_START
from engine.wire.addresses import tcp_host

Method = AbstractContextManager[Callable[[], None]]


def choose_method(
    endpoints: ClusterEndpoints,
    replica: AnyReplica,
    status: Status,
    command: Sequence[str],
    timeout: float | None,
) -> Method:
    """Choose how to restart a replica: with `command` if one is given, otherwise by asking the
    replica to restart itself. Raises RefusedError if it cannot.

    Return a context manager. Entering it prepares the restart, and gives the function that performs
    it.
    """
    if command:
        return _by_command(command, _variables(replica, status), timeout)
    if STARTED_MS in dict(status.figures):
        return _by_request(endpoints, replica, timeout)
    raise RefusedError(
        "cannot restart itself, since `engine kv serve` has not started it: add `-- COMMAND` with "
        "a command that restarts it"
    )


# --- by the replica itself ------------------------------------------------------------------------


class RestartClient(AdminClient):
    """Admin client of one replica, with the requests of `engine.kv.server.restart`."""

    def prepare(self) -> None:
        """Ask the replica to check that the installed code starts, and to reserve its restart for
        this client."""
        self._run_step(PrepareRestart(self._next_number()))

    def restart(self) -> None:
        """Ask the replica to restart. It sends no reply, so only its later status shows whether it
        has started again."""
        with suppress(OutcomeUnknown):  # it closes the connection instead of replying
            self._run_step(Restart(self._next_number()))

    def _run_step(self, request: PrepareRestart | Restart) -> None:
        try:
            reason = self._request(request).reason
        except ConnectionFailed as error:
            raise ConnectionFailed(f"did not confirm the restart. {error}") from None
        if CUT_OFF in reason:  # the installation needs no repair
            reason = reason[reason.index(CUT_OFF) :].removesuffix(DOES_NOT_START.partition("{}")[2])
        if reason:
            raise RefusedError(f"keeps running, because {reason}")


@contextmanager
def _by_request(
    endpoints: ClusterEndpoints, replica: AnyReplica, timeout: float | None
) -> Iterator[Callable[[], None]]:
    with RestartClient(replica.admin, timeout=timeout, **endpoints.connection_options) as client:
        client.prepare()
        yield client.restart


# --- by the operator's command --------------------------------------------------------------------


def _variables(replica: AnyReplica, status: Status) -> dict[str, str]:
    """Return the environment variables (ENGINE_REPLICA_ID and others) that tell the operator's
    restart command which replica to restart."""
    peers = [seat.address for seat in status.seats if seat.id == status.member]
    host = next(filter(None, map(tcp_host, (replica.admin, *peers))), "localhost")
    return {
        "ENGINE_REPLICA_ID": str(replica.id),
        "ENGINE_REPLICA_HOST": host.strip("[]"),
        "ENGINE_REPLICA_PID": str(status.pid),
        "ENGINE_REPLICA_MEMBER": str(status.member),
    }


@contextmanager
def _by_command(
    command: Sequence[str], variables: dict[str, str], timeout: float | None
) -> Iterator[Callable[[], None]]:
    import subprocess

    def run() -> None:
        try:
            # The standard output is for the result of the upgrade.
            code = subprocess.call(
                command, env=os.environ | variables, stdout=sys.stderr, timeout=timeout
            )
        except OSError as error:
            raise RefusedError(
                f"keeps running, because {command[0]} cannot be run ({error.strerror})"
            ) from None
        except subprocess.TimeoutExpired:
            problem = f"did not end within {timeout:g} s and was killed"
        else:
            if not code:
                return
            problem = f"ended with signal {-code}" if code < 0 else f"ended with code {code}"
        raise EngineError(f"may be down, because {command[0]} {problem}")

    yield run
