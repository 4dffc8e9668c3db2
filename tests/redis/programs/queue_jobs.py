"""Common parts of queue_celery.py and queue_rq.py, whose protocol is in queue_traffic.py."""

import os
import re
import socket
import sys
import time
from contextlib import suppress

REPORTS = os.dup(1)
os.dup2(2, 1)  # the libraries log to both


def report(*words):
    os.write(REPORTS, " ".join(map(str, words)).encode() + b"\n")


def job(number):
    with suppress(FileNotFoundError):
        os.rename("hold", "held")
        report("holding", number)
        while os.path.exists("held"):
            time.sleep(0.01)
    report("done", number)


def record_sockets():
    """Report each job that reaches a socket of this process, also one that the library closes
    without reading it, and each blocking command of RQ."""
    plain = socket.socket

    class RecordingSocket(plain):
        def connect(self, address):
            self.port = address[1]
            super().connect(address)

        def record(self, data):
            for number in set(re.findall(rb"job-(\d+)", data)):
                report("received", int(number), self.port)

        def recv(self, *arguments):
            self.record(data := super().recv(*arguments))
            return data

        def recv_into(self, buffer, *arguments):  # redis-py with hiredis
            size = super().recv_into(buffer, *arguments)
            self.record(bytes(buffer[:size]))
            return size

        def sendall(self, data):
            super().sendall(data)
            if b"BLMOVE" in bytes(data):
                report("waiting")

        def shutdown(self, how):
            super().shutdown(how)
            with suppress(OSError):
                while self.recv(1 << 16):
                    pass

    socket.socket = RecordingSocket


def produce(enqueue, recover):
    for line in sys.stdin:
        try:
            if line == "recover\n":
                report("left", recover())
            else:
                enqueue(int(line))
                report("acknowledged")
        except Exception as error:
            print("refused", line, repr(error), file=sys.stderr)
            report("refused")
