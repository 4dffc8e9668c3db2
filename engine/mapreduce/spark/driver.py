"""The driver process: owns the Spark session, and runs the submissions of its parent as Spark jobs.

It is a process of its own, so that PySpark's threads, signal handlers and log never touch the
user's program. It ends, with its JVM, when the connection to its parent ends for any reason.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from queue import SimpleQueue
from typing import Any

from engine.errors import EngineError
from engine.mapreduce.spark.messages import DONE, FAILED, STATUS, Submission, pack, unpack
from engine.mapreduce.spark.submitter import Submitter, check_version, explain_failure, is_connect
from engine.runtime.packets import (
    receive_packet,
    send_packet,
)
from engine.storage.files import remove_tree

STOP_SECONDS = 20.0
"""Time for the session to end by itself, before its processes are killed."""

_connected: list[Any] = []
"""Holds the Spark Connect session once its server has answered. Its jobs run on that server, so
they must be interrupted explicitly when this process ends."""


def main(descriptor: int, folder: str) -> None:
    """Main function of the driver process: start a Spark session, and run each submission that the
    parent sends on the socket `descriptor`. The first message has the session's settings."""
    connection = socket.socket(fileno=descriptor)
    connection.set_inheritable(False)
    inbox: SimpleQueue[Any] = SimpleQueue()
    threading.Thread(target=_receive_until_closed, args=(connection, inbox, folder)).start()

    def send(kind: str, *fields: Any) -> None:
        send_packet(connection, pack((kind, *fields)))

    try:
        submitter = Submitter(spark := _start_session(dict(inbox.get())))
        if is_connect(spark):
            _connected.append(spark)
        while True:
            try:
                submission = Submission(*inbox.get())
                result = submitter.run(submission, lambda status: send(STATUS, status))
                send(DONE, *result, submitter.resource_settings)
            except Exception as error:
                send(FAILED, *_describe(error, ""))
    except Exception as error:
        send(FAILED, *_describe(error, _read_log(folder)))


def _start_session(settings: dict[str, str]) -> Any:
    from pyspark.version import __version__

    check_version(__version__, "The package pyspark")
    from pyspark.sql import SparkSession

    builder = SparkSession.builder
    for name, value in settings.items():
        builder = builder.config(name, value)
    return builder.getOrCreate()


def _describe(error: Exception, log: str) -> tuple[str, str]:
    """Return the class name and the message of an error. The name is "" unless it is an
    `EngineError`."""
    if isinstance(error, EngineError):
        return type(error).__name__, str(error)
    return "", explain_failure(f"{type(error).__name__}: {error}\n{log}")


def _receive_until_closed(connection: socket.socket, inbox: SimpleQueue[Any], folder: str) -> None:
    """Put the parent's messages into `inbox` until the connection closes. Then stop Spark and kill
    this process, whatever the main thread is doing."""
    import psutil

    try:
        while packet := receive_packet(connection):
            inbox.put(unpack(packet))
        for spark in _connected:
            stopping = threading.Thread(target=_disconnect, args=(spark,))
            stopping.start()
            stopping.join(STOP_SECONDS)
        children = psutil.Process().children(recursive=True)
        for stop in (psutil.Process.terminate, psutil.Process.kill):
            for child in children:
                try:
                    stop(child)
                except psutil.NoSuchProcess:
                    continue
            _, children = psutil.wait_procs(children, STOP_SECONDS)
        remove_tree(folder)
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # also a JVM that has started meanwhile


def _disconnect(spark: Any) -> None:
    spark.interruptAll()
    spark.stop()


def _read_log(folder: str) -> str:
    try:
        with open(os.path.join(folder, "log"), errors="replace") as file:
            return file.read(1 << 20)
    except FileNotFoundError:
        return ""


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
