"""Runs the `Client` class of a user's cluster file in separate processes, and connects the test to
them.

    python -m engine.testing.kill_tests.server_chaos.file_clients FILE

This process loads the file once, and forks a process for each client, which is killed if it hangs.
It first sends [the fields of an `Outline`, mistake], and then receives these messages::

    [[arguments of a `Node`, …]]              first; the response is [commands, mistake]
    [client, node's index, namespace, hook]   with the client's channel: start it; no response
    [client]                                  kill it; no response

Each client process has its own channel, on which it receives [kind, key, argument]. It sends
[READY], [DONE, result], or [FAILED or SUSPECT or WRONG, error]. After an error it creates a new
`Client` and sends [READY] again. If it is started for a hook such as "setup", it calls that
function of the file instead, and sends [READY] once it has returned.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from time import monotonic_ns
from typing import Any

from engine.closeable import Closeable
from engine.errors import UsageError
from engine.runtime.child_setup import die_with_parent
from engine.runtime.packets import receive_with_descriptors
from engine.runtime.system import signal_group
from engine.testing.chaos.keeper import Keeper
from engine.testing.chaos.keeper_process import exit_after
from engine.testing.kill_tests.server_chaos.clients import RequestFailed
from engine.testing.kill_tests.server_chaos.cluster_file import (
    CHECK,
    ClusterFile,
    Node,
    Outline,
    WrongUse,
    execute,
    execute_for_jobs,
    looks_like_mistake,
)
from engine.testing.kill_tests.server_chaos.helper import (
    Helper,
    Log,
    has_message,
    receive_message,
    send_message,
)
from engine.testing.kill_tests.server_chaos.network import enter_namespace
from engine.testing.kill_tests.server_chaos.processes import wildcard_ports
from engine.verify.history import Operation
from engine.waiting import pause

READY, DONE, FAILED, SUSPECT, WRONG = "ready", "done", "failed", "suspect", "wrong"
RECONNECT_SECONDS = 0.05
NO_PROXY = {"no_proxy": "*", "NO_PROXY": "*"}
"""Variables that keep HTTP libraries from sending the requests for a node to a proxy."""

# --- in the process of the run -------------------------------------------------------------------


class FileClients(Closeable):
    """Handle of the helper process that loads the user's cluster file and forks its clients.

    The constructor and `commands` raise UsageError if the file has a mistake, or takes more than
    `timeout` seconds.
    """

    def __init__(self, keeper: Keeper, path: str, log: Log, timeout: float) -> None:
        self.path, self._log, self._timeout = path, log, timeout
        self.working_calls: set[str] = set()
        """Kinds of operations that have succeeded at least once. It includes "" once a `Client`
        object has been constructed."""
        self.last_errors: dict[str, str] = {}
        self._numbers = count()
        self._process = Helper(keeper, "file_clients", [path], NO_PROXY, log)
        self.outline = Outline(*self._receive())

    def close(self) -> None:
        self._process.close()

    def commands(self, nodes: Sequence[Sequence[object]]) -> list[list[str]]:
        """Return the command of each node, given the constructor arguments of each `Node`."""
        send_message(self._process.channel, nodes)
        return self._receive()

    def _receive(self) -> list[Any]:
        result: list[Any] = []
        mistake = (
            f"{self.path} did not load within {self._timeout:g} s: if it is also the server, start "
            'that only under `if __name__ == "__main__"`.'
        )
        if has_message(self._process.channel, self._timeout):
            result, mistake = self._process.receive()
        if mistake:
            self.close()
            error = UsageError(mistake)
            if printed := self._log.last_lines():
                error.add_note("\n".join(printed))
            raise error
        return result

    def connect(self, index: int, namespace: str, hook: str) -> FileConnection:
        """Start a client of a node, or a call of a hook if that is not ""."""
        if has_message(self._process.channel):
            self._process.receive()  # raises: the only unrequested message is the end of file
        number, (ours, theirs) = next(self._numbers), socket.socketpair()
        with theirs:
            message = number, index, namespace, hook
            send_message(self._process.channel, *message, fds=[theirs.fileno()])
        return FileConnection(self, number, ours, hook)

    def kill(self, number: int) -> None:
        send_message(self._process.channel, number)


class FileConnection:
    """A `Connection` to the process of one client."""

    event = selectors.EVENT_READ

    def __init__(
        self, clients: FileClients, number: int, channel: socket.socket, hook: str
    ) -> None:
        self._clients, self._number, self.socket = clients, number, channel
        self._hook, self.is_ready = hook, False

    def send(self, request: Operation) -> None:
        send_message(self.socket, request.kind, request.key, request.argument)

    def advance(self, request: Operation | None) -> Operation | None:
        if not (message := receive_message(self.socket)):
            raise ConnectionError("the client's process has ended")
        outcome, result = message
        call, working_calls = request.kind if request else self._hook, self._clients.working_calls
        self.is_ready = outcome in (READY, DONE)
        if self.is_ready:
            working_calls.add(call)
            return request._replace(returned=monotonic_ns(), result=result) if request else None
        if outcome == WRONG or (outcome == SUSPECT and call not in working_calls):
            part = f"function {self._hook}" if self._hook else "client"
            raise UsageError(f"The {part} of {self._clients.path} has a mistake: {result}.")
        self._clients.last_errors[call] = result
        raise RequestFailed(result)

    def close(self) -> None:
        self._clients.kill(self._number)
        self.socket.close()


# --- in the process of the file ------------------------------------------------------------------


def _refuse_other_servers(
    hosts: set[str], taken_ports: set[int], event: str, arguments: tuple[Any, ...]
) -> None:
    """Audit hook that raises WrongUse if the user's client contacts anything but the nodes under
    test. It is needed when the client has no network namespace of its own."""
    if event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
        address = arguments[1]
        if isinstance(address, tuple) and (address[0] not in hosts or address[1] in taken_ports):
            raise WrongUse(
                f"it connects to port {address[1]} of {address[0]}, where engine has started no "
                "server; use node.host and node.port"
            )


def _serve(file: ClusterFile, node: Node, hook: str, channel: socket.socket) -> None:
    """Execute the test's requests with the user's `Client` until the channel is closed. After an
    error the `Client` is replaced, because a late reply might still arrive on its connection."""
    call = execute_for_jobs if file.outline.has_jobs else execute
    while True:
        client = None
        try:
            if hook:
                file.call_hook(hook, node.cluster)
            else:
                client = file.client_class(node)
            send_message(channel, READY, None)
            while request := receive_message(channel):
                send_message(channel, DONE, call(client, *request))
            return
        except WrongUse as error:
            send_message(channel, WRONG, file.describe(error))
        except BaseException as error:  # some libraries raise asyncio's CancelledError
            outcome = SUSPECT if looks_like_mistake(error) else FAILED
            send_message(channel, outcome, file.describe(error))
        if hook == CHECK:  # unlike the set-up, it gets no second attempt
            receive_message(channel)
            return
        with suppress(Exception):  # it is optional, and may fail as the request did
            client.close()  # type: ignore[union-attr]
        pause(RECONNECT_SECONDS)


def _fork_client(
    file: ClusterFile, node: Node, namespace: str, hook: str, fd: int, taken_ports: set[int]
) -> int:
    parent = os.getpid()

    def run() -> None:
        os.setpgid(0, 0)
        if namespace:
            enter_namespace(namespace)
        else:
            hosts = {one.host for one in node.cluster}
            sys.addaudithook(partial(_refuse_other_servers, hosts, taken_ports))
        die_with_parent(parent)
        os.set_inheritable(fd, False)
        _serve(file, node, hook, socket.socket(fileno=fd))

    if not (pid := os.fork()):
        exit_after(run)
    os.close(fd)
    return pid


def main() -> None:
    """Load the file, and answer requests until the channel is closed."""
    channel = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    try:
        file = ClusterFile(sys.argv[1])
        send_message(channel, file.outline, "")
        if not (request := receive_message(channel)):
            return
        nodes = [Node(*arguments) for arguments in request[0]]
        for node in nodes:
            node.cluster = nodes
        taken_ports = wildcard_ports()
        send_message(channel, [*map(file.command, nodes)], "")
    except UsageError as error:
        send_message(channel, [], str(error))
        return
    clients: dict[int, int] = {}
    while (received := receive_with_descriptors(channel))[0]:
        (number, *place), fds = json.loads(received[0]), received[1]
        if place:
            index, namespace, hook = place
            clients[number] = _fork_client(file, nodes[index], namespace, hook, fds[0], taken_ports)
        else:
            os.kill(pid := clients.pop(number), signal.SIGKILL)
            signal_group(pid, signal.SIGKILL)  # the programs that it has started
            os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
