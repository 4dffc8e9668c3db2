"""The zygote process: forks workers and reaps them, on request.

It has one thread, so forking from it is always safe.
`engine.runtime.workers.zygote` starts it and describes the messages.
"""

from __future__ import annotations

import gc
import os
import resource
import socket
from multiprocessing.context import ForkProcess
from typing import NoReturn

from engine.runtime import child_setup
from engine.runtime.system import pidfd_open
from engine.runtime.workers.process_starters import PACKET_MAX, Launch, pack, report_failure, unpack

DESCRIPTORS_MAX = 16


def run_zygote(channel: int, pipe: int, parent: int | None, modules: tuple[str, ...]) -> None:
    """Run the zygote; entry function of a fresh interpreter."""
    child_setup.become_child("engine: zygote", parent, pipe)
    Zygote(socket.socket(fileno=channel), pipe).run(modules)


class Zygote:
    """Main loop of the zygote, the process that forks workers on request. The workers inherit
    `pipe`, which becomes readable when the main process has ended."""

    def __init__(self, channel: socket.socket, pipe: int) -> None:
        self._channel, self._pipe = channel, pipe
        self._workers: dict[int, ForkProcess] = {}

    def run(self, modules: tuple[str, ...]) -> NoReturn:
        """Serve requests until the channel ends; then kill and reap all workers and exit."""
        for module in modules:
            __import__(module)
        gc.enable()
        gc.freeze()  # else a collection in a worker would write to, and so copy, every shared page
        while self._serve_request():
            pass
        for worker in self._workers.values():
            worker.kill()
        for worker in self._workers.values():
            worker.join()
        os._exit(0)

    def _serve_request(self) -> bool:
        """Wait for the main process's next request to start or reap a worker, and carry it out.
        Return False if the main process has closed the connection."""
        try:
            packet, descriptors, _, _ = socket.recv_fds(self._channel, PACKET_MAX, DESCRIPTORS_MAX)
        except ConnectionResetError:
            return False
        if not packet:
            return False
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        request, node, *fields = unpack(packet)
        if request == "start":
            self._start(Launch(node, *fields), descriptors)
        else:
            self._reap(node)
        for descriptor in descriptors:
            os.close(descriptor)
        return True

    def _start(self, launch: Launch, descriptors: list[int]) -> None:
        node = launch.node
        worker = ForkProcess(
            target=self._run_worker,
            args=(os.getpid(), launch, descriptors),
            name=f"worker-{node}",
        )
        try:
            worker.start()
        except OSError as error:
            report_failure(node, error)
            self._send("exited", node, os.EX_OSERR, 0)
            return
        self._workers[node] = worker
        assert worker.pid is not None
        pidfd = pidfd_open(worker.pid)
        try:
            self._send("started", node, worker.pid, fd=pidfd)
        finally:
            os.close(pidfd)

    def _run_worker(self, parent: int, launch: Launch, descriptors: list[int]) -> None:
        self._channel.close()
        child_setup.become_child(launch.title, parent, self._pipe)
        launch.run(descriptors)

    def _reap(self, node: int) -> None:
        worker = self._workers.pop(node)
        worker.join()
        code = worker.exitcode
        worker.close()
        peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024
        self._send("exited", node, code, peak)

    def _send(self, *answer: object, fd: int | None = None) -> None:
        try:
            if fd is None:
                self._channel.send(pack(*answer))
            else:
                socket.send_fds(self._channel, [pack(*answer)], [fd])
        except BrokenPipeError, ConnectionResetError:
            pass  # the parent ended; the next read returns nothing
