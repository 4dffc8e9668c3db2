"""A small durable server with only GET and SET: `resp_server.py [VARIANT…]`.

It appends to a log with checksums, and compacts the log at its start and now and then. Variants
plant a bug, or change how it runs. It does not set SO_REUSEADDR.
"""

import io
import os
import socket
import sys
import threading
import zlib

VARIANTS = sys.argv[1:]
FOLDER = "." if "elsewhere" in VARIANTS else os.environ["ENGINE_SERVER_DIR"]
LOG = f"{FOLDER}/log"
COMPACT_EVERY = 150


def record(key: bytes, value: bytes) -> bytes:
    return b"%08x %b %b\n" % (zlib.crc32(key + value), key, value)


class Database:
    def __init__(self) -> None:
        self.values, self.writes, self.lock = {}, 0, threading.Lock()
        with open(f"{FOLDER}/../starts", "ab") if "errors" in VARIANTS else io.BytesIO() as starts:
            starts.write(b"x")
            self.is_broken = starts.tell() > 1 and ("once" not in VARIANTS or starts.tell() == 2)
        if os.path.exists(LOG):
            self.recover()
        self.compact(in_place="recovers-in-place" in VARIANTS)

    def recover(self) -> None:
        with open(LOG, "rb") as file:
            for line in file:
                key, _, value = line[9:-1].partition(b" ")
                has_ends = b"\0" not in line[:32] and line.endswith(b"\n")
                is_trusted = "no-checksum" in VARIANTS or ("checks-ends" in VARIANTS and has_ends)
                if line == record(key, value) or is_trusted:
                    self.values[key] = value
                elif "refuses-torn-end" in VARIANTS:
                    sys.exit("the log is damaged")

    def compact(self, in_place: bool) -> None:
        self.log = open(LOG if in_place else f"{LOG}.new", "wb")
        self.log.write(b"".join(record(*pair) for pair in self.values.items()))
        self.log.flush()
        if "renames-unsynced" not in VARIANTS:
            os.fsync(self.log)
        os.rename(self.log.name, LOG)
        if "no-folder-sync" not in VARIANTS:
            folder = os.open(FOLDER, os.O_RDONLY)
            os.fsync(folder)
            os.close(folder)

    def set(self, key: bytes, value: bytes) -> None:
        self.values[key] = value
        self.log.write(record(key, value))
        if "no-flush" not in VARIANTS:
            self.log.flush()
        if "no-sync" not in VARIANTS:
            os.fsync(self.log)
        self.writes += 1
        if self.writes % COMPACT_EVERY == 0:
            self.compact(in_place="compacts-in-place" in VARIANTS)


def serve(connection: socket.socket, database: Database) -> None:
    cache = {}
    try:
        with connection, connection.makefile("rb") as stream:
            while header := stream.readline():
                lines = [stream.readline()[:-2] for _ in range(2 * int(header[1:]))]
                name, key, *values = lines[1::2]
                with database.lock:
                    if database.is_broken:
                        reply = b"-ERR the index is damaged\r\n"
                    elif name == b"GET":
                        value = database.values.get(key)
                        value = cache.setdefault(key, value) if "caches" in VARIANTS else value
                        reply = b"$%d\r\n%b\r\n" % (len(value), value) if value else b"$-1\r\n"
                    elif "read-only" in VARIANTS:
                        reply = b"-ERR read only\r\n"
                    else:
                        database.set(key, *values)
                        reply = b"OK\n" if "no-resp" in VARIANTS else b"+OK\r\n"
                    if "exits" in VARIANTS and database.writes == 15:
                        os._exit(3)
                connection.sendall(reply)
    except ConnectionError:
        pass


def main() -> None:
    if "daemon" in VARIANTS:
        if os.fork():
            return
        os.setsid()
    database, listener = Database(), socket.socket()
    listener.bind(("127.0.0.1", int(os.environ["ENGINE_SERVER_PORT"])))
    listener.listen(5)
    while True:
        thread = threading.Thread(target=serve, args=(listener.accept()[0], database))
        thread.start()
        if "one-connection" in VARIANTS:
            thread.join()


if __name__ == "__main__":
    main()
