"""Blocking client of a replicated class. It has the methods of the class, and sends their calls
through a `Store` client."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

from engine.arguments import as_path
from engine.errors import NotFoundError, RefusedError, UsageError
from engine.kv import commands
from engine.kv.client.operations import CheckedRequest, PreparedRequest
from engine.kv.client.response_errors import unwrap
from engine.kv.client.store import Store
from engine.kv.format_level import refusal
from engine.kv.messages import READ, WRITE
from engine.replicated.calls import CALL, QUERY_PREFIX, Outcome, pack_arguments, result_of
from engine.replicated.definition import COMMAND, ReplicatedClass, definition_of

Cluster = str | os.PathLike[str] | Sequence[str]
_STORE_REFUSAL = commands.REFUSED, refusal(f"operation {CALL}")


def checked_cluster(cluster: Cluster) -> str | Sequence[str]:
    """Validate the `cluster` argument of `connect`, and return it in the form that `Store` accepts:
    a path or a list of endpoints. Raises UsageError or NotFoundError."""
    found: Any = cluster
    if isinstance(cluster, str | bytes | os.PathLike):
        found = as_path(cluster, "cluster")
    elif isinstance(cluster, Iterable) and not isinstance(cluster, list):
        found = list(cluster)
    if not isinstance(found, str | list) or not found:
        raise UsageError(
            f"{cluster!r:.60} is no cluster: name the folder of the replicas, or their endpoints."
        )
    if isinstance(found, str) and "://" not in found:
        from engine.kv.cluster_config import has_cluster_file

        with suppress(OSError):  # the store's client explains it
            is_missing = not os.path.lexists(found) or "cluster.json" not in os.listdir(found)
            if is_missing and not has_cluster_file(found):
                raise NotFoundError(
                    f"{found} has no replicas: start them with `Replicas`, or with "
                    "`engine raft up CLASS --dir`."
                )
    return found


def wire_name(definition: ReplicatedClass, method: str) -> bytes:
    return f"{definition.name}.{method}".encode()


def prepare_commands(names: Sequence[bytes], arguments: Sequence[bytes]) -> PreparedRequest:
    """Return a store request that runs several commands of a replicated class in order. The
    request's result is the revision (the number of commands run so far) and a list with each
    command's result or exception. That list may be shorter than `names`; the remaining commands
    were then not run."""
    return CheckedRequest(WRITE, (CALL, names, arguments), True, _decode, None)


def prepare_call(definition: ReplicatedClass, method: str, arguments: bytes) -> PreparedRequest:
    """Return the store request for one command or query of a replicated class. The request's result
    is the revision (the number of commands run so far) and a list of one item, the call's result or
    exception."""
    name = wire_name(definition, method)
    if definition.methods[method] == COMMAND:
        return prepare_commands([name], [arguments])
    key = b"".join((QUERY_PREFIX, name, b"\0", arguments))
    return CheckedRequest(READ, commands.get(key), False, _decode, None)


def _decode(answer: tuple[Any, ...], attempts: int) -> tuple[int, Sequence[Outcome]]:
    if answer[0] != commands.OK or len(answer) != 3:
        if answer[0] in (commands.OK, commands.NOT_FOUND) or answer == _STORE_REFUSAL:
            raise RefusedError(
                "Nothing was done: this is a key/value store, not a replicated class."
            )
        unwrap(answer, attempts)
    return answer[1], answer[2]


class Proxy:
    """Client object that has the commands and queries of a replicated class as its methods.

    Close it with a `with` block or with `close`. If the class has a command or query named `close`,
    that name calls the class's method instead. A copy made by `pickle`, of the client or of one of
    its methods, opens its own connections.
    """

    def __init__(
        self, definition: ReplicatedClass, call: Callable[..., Any], close: Callable[[], None]
    ) -> None:
        self.__name, self.__close = definition.name, close
        vars(self).update(close=close)
        vars(self).update({name: partial(call, name) for name in definition.methods})

    def __getattr__(self, name: str) -> Any:
        owner = vars(self).get("_Proxy__name")
        raise AttributeError(f"{owner} has no command or query {name!r}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.__close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.__close()


def connect(
    cls: type,
    cluster: Cluster,
    *,
    timeout: float | None = 10.0,
    token: str | None = None,
    via: Mapping[str, str] | None = None,
) -> Any:
    """Return a client of a replicated class, whose methods are the class's commands and queries.
    Threads may share it. The arguments after `cls` are those of `engine.kv.client.Store`.

    A call raises the exception that the method has raised on the replicas, or one of these:

    * OutcomeUnknown if a command may or may not have been carried out;
    * MethodFailed if the method has run, but for example its result cannot be sent;
    * another EngineError if nothing was done.

    A `with` block closes the client. The client, or one of its methods, can be passed to a process
    pool; the copy opens its own connections.
    """
    definition = definition_of(cls)
    store = Store(checked_cluster(cluster), timeout=timeout, token=token, via=via)
    return Proxy(definition, partial(_call, definition, store), store.close)


def _call(
    definition: ReplicatedClass, store: Store, method: str, /, *arguments: Any, **keywords: Any
) -> Any:
    data = pack_arguments(definition, method, arguments, keywords)
    _, (outcome,) = store.run(prepare_call(definition, method, data))
    return result_of(definition, method, outcome)
