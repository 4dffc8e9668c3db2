"""The two ways to connect a coordinator to its local workers.

Socket pairs start faster, and are used for the function `run` and for small jobs. ZeroMQ lets
further workers join. Both functions begin to start their processes before the job is planned, and
register their cleanup in an `ExitStack`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack

from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.apps.text_job import BOUNDARY_RULES
from engine.mapreduce.handover import Handover
from engine.mapreduce.loading.job_loader import preload
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.request import Request
from engine.static_typing import TYPE_CHECKING, Any
from engine.storage.files import unlink_if_exists
from engine.terminal import print_notice, quote, quote_path

if TYPE_CHECKING:
    from engine.mapreduce.environments.coordinator import CoordinatorEnvironment
    from engine.mapreduce.environments.forked_environment import ForkedEnvironment
    from engine.runtime.workers.supervisor import Supervisor
    from engine.wire.listener import Listener

    Started = tuple[Supervisor | None, Callable[..., CoordinatorEnvironment | ForkedEnvironment]]
    """Result of starting a transport: the workers' supervisor, and a function that builds the job's
    environment from (plan, journal, output directory)."""

Transport = Callable[[ExitStack, Request, OutputDirectory, Handover, int], "Started"]

ZYGOTE_MODULES = (
    "engine.mapreduce.execution.forked_worker",
    "engine.mapreduce.loading.import_guard",
    "engine.mapreduce.loading.written_files",
    "engine.mapreduce.loading.program_state",
    "engine.mapreduce.aggregations",
    "decimal",
)


def start_with_socket_pairs(
    stack: ExitStack, request: Request, output: OutputDirectory, handover: Handover, workers: int
) -> Started:
    """Prepare for workers that are connected by socket pairs: start the zygote, the process from
    which they will be forked."""
    from engine.runtime.workers.fresh_process import start_zygote
    from engine.runtime.workers.process_copy import fork_copy
    from engine.runtime.workers.supervisor import Supervisor
    from engine.runtime.workers.zygote import can_fork

    copy = fork_copy if request.app in BUILT_IN and can_fork() else handover.copy
    if copy is None:
        start_zygote(ZYGOTE_MODULES)
    # This import runs while a new zygote starts, and before a copy is made.
    from engine.mapreduce.environments.forked_environment import ForkedEnvironment

    preload(request.app)
    supervisor = stack.enter_context(Supervisor(copy=copy)) if copy else None
    return supervisor, ForkedEnvironment


def start_with_zeromq(
    stack: ExitStack, request: Request, output: OutputDirectory, handover: Handover, workers: int
) -> Started:
    """Start the worker processes, and open the ZeroMQ socket to which they connect."""
    from engine.mapreduce.execution import worker
    from engine.runtime.interpreter import HASH_SEED
    from engine.runtime.workers.supervisor import Supervisor

    address = request.listen or output.worker_address()
    token = _create_token(output, request)
    preload(request.app)
    supervisor = None
    if workers:
        supervisor = Supervisor(
            worker.main,
            address,
            (token, handover.threads),
            name=os.path.basename(request.app),
            hash_seed=None if handover.copy or request.app in BUILT_IN else HASH_SEED,
            modules=_worker_modules(request),
            copy=handover.copy,
        )
        stack.enter_context(supervisor)
        if request.listen is None:
            supervisor.start(range(workers))  # they connect once the listener exists
    # These imports are only for the coordinator, and run while the workers start.
    from engine.mapreduce.environments.coordinator import CoordinatorEnvironment
    from engine.wire.endpoint import Listener

    listener = stack.enter_context(Listener(address, token=token))
    if supervisor is not None and request.listen is not None:
        # The listener's address has the port that was assigned to it.
        supervisor.address = request.advertise or listener.address
        supervisor.start(range(workers))

    def make_environment(*arguments: Any) -> CoordinatorEnvironment:
        if request.listen is not None:
            _print_join_flags(request, listener, token)
        return CoordinatorEnvironment(listener, supervisor, *arguments)

    return supervisor, make_environment


def _worker_modules(request: Request) -> tuple[str, ...]:
    """Return the modules to import before the workers are forked, so that no worker has to import
    them itself."""
    names = ["worker_start", "native_executor"]
    if request.app != "wordcount":
        names.append("python_executor")
    elif dict(request.options).get("words") in BOUNDARY_RULES:
        names.append("token_executor")
    return tuple(f"engine.mapreduce.execution.{name}" for name in names)


def _create_token(output: OutputDirectory, request: Request) -> str | None:
    """Return the path of the file with which workers authenticate over TCP: the request's key file,
    or else a new token file. Return None if the coordinator does not listen on TCP."""
    if request.listen is None or not request.listen.startswith("tcp://"):
        return None
    if request.keys:
        return request.keys
    from engine.wire.token_auth import make_token

    path = os.path.join(output.job_path, "token")
    unlink_if_exists(path)  # left by a killed coordinator
    make_token(path)
    return path


def _print_join_flags(request: Request, listener: Listener, token: str | None) -> None:
    credentials = ""
    if request.keys:
        credentials = " --keys KEYS"
    elif token:
        credentials = f" --token {quote_path(token)}"
    address = request.advertise or listener.address
    print_notice(f"join with --join {quote(address)}{credentials}")
