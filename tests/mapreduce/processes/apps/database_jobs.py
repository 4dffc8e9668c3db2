"""Jobs for `engine mr chaos` that use a database or a server. Variables choose what they do."""

import ctypes
import dbm.dumb
import os
import socket
import sqlite3
import struct
import subprocess
from contextlib import closing
from threading import Thread

from engine.mapreduce import Job, Sum

OPENED = os.environ.get("OPENED", "map")
"""Where `Sqlite` opens its connection: at `import`, in `__init__` or in `map`."""


def connect():
    return sqlite3.connect("side.db", timeout=300, isolation_level=None)


SHARED = connect() if OPENED == "import" else None


class Effect(Job):
    reduce = Sum()

    def map(self, document, line):
        self.effect(line)
        yield line, 1


class Sqlite(Effect):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.database = connect() if OPENED == "__init__" else SHARED

    def effect(self, line):
        if self.database:
            self.database.execute(os.environ["SQL"], {"line": line}).fetchall()
        else:
            with closing(connect()) as database:
                database.execute(os.environ["SQL"], {"line": line}).fetchall()


class Duck(Effect):
    def effect(self, line):
        import duckdb

        with open("lock", "w") as lock:  # DuckDB allows one process at a time
            os.lockf(lock.fileno(), os.F_LOCK, 0)
            with duckdb.connect("side.db", config={"threads": 1}) as database:
                database.execute(os.environ["SQL"]).fetchall()


class Dbm(Effect):
    def effect(self, line):
        with open("lock", "w") as lock:
            os.lockf(lock.fileno(), os.F_LOCK, 0)
            with dbm.dumb.open("side.db") as database:
                database["count"] = str(int(database.get("count", 0)) + 1)


class Shell(Effect):
    def effect(self, line):
        subprocess.run(["sh", "-c", os.environ["SCRIPT"], line], check=True)


class Client(Effect):
    def effect(self, line):
        with socket.socket() as connection:
            connection.connect(("localhost", int(os.environ["PORT"])))


class ThreadClient(Effect):
    """Connects in a thread that runs none of the job's code, as some drivers do."""

    def effect(self, line):
        with socket.socket(socket.AF_UNIX) as connection:
            thread = Thread(target=connection.connect, args=["server"])
            thread.start()
            thread.join()


class NativeClient(Effect):
    def effect(self, line):
        port = int(os.environ["PORT"]).to_bytes(2)
        address = struct.pack("H2s4s8x", socket.AF_INET, port, socket.inet_aton("127.0.0.1"))
        with socket.socket() as connection:
            assert ctypes.CDLL(None).connect(connection.fileno(), address, len(address)) == 0
