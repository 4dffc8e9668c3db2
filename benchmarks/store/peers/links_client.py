"""engine's client in the benchmark of slow links: `links_client.py CLUSTER`.

Each line of stdin is a command, `NAME COUNT SIZE`. The response is a line with three numbers: the
requests that the command made, those that failed, and the writes whose outcome is unknown.
`links.go` does the same for etcd.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice

from engine.errors import EngineError, OutcomeUnknown
from engine.kv.client import Store
from engine.kv.sharding import shard_of

REDIS = "127.0.0.1", 6379
SHARDS, FILL_THREADS = 2, 8


def keys(count: int) -> list[bytes]:
    """Return keys that are all in shard 0 if the store has shards."""
    names = (b"key/%06d" % number for number in range(10**6))
    return [*islice((name for name in names if shard_of(name, SHARDS) == 0), count)]


class Commands:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.requests = self.failed = self.unknown = 0

    def attempt(self, request: Callable[[], object]) -> bool:
        self.requests += 1
        try:
            request()
        except EngineError as error:
            print(f"{type(error).__name__}: {error}", file=sys.stderr)
            self.failed += 1
            self.unknown += isinstance(error, OutcomeUnknown)
            return False
        return True

    def write(self, count: int, size: int) -> None:
        self._insist(b"small", b"value")

    def _insist(self, key: bytes, value: bytes) -> None:
        """Repeat a put until it succeeds."""
        while not self.attempt(partial(self.store.put, key, value)):
            pass

    def fill(self, count: int, size: int) -> None:
        with ThreadPoolExecutor(FILL_THREADS) as pool:
            list(pool.map(lambda key: self._insist(key, os.urandom(size)), keys(count)))

    def put(self, count: int, size: int) -> None:
        for key in keys(count):
            self.attempt(partial(self.store.put, key, os.urandom(size)))

    def get(self, count: int, size: int) -> None:
        for key in keys(count):
            self.attempt(partial(self.store.get, key))

    def scan(self, count: int, size: int) -> None:
        def read() -> None:
            pages = [[len(row.value) for row in page.found] for page in self.store.pages("k", "l")]
            assert [length for page in pages for length in page] == [size] * count
            self.requests = len(pages)

        self.attempt(read)

    def watch(self, count: int, size: int) -> None:
        def read() -> None:
            with self.store.watch("key/", prefix=True, after=1) as events:
                assert [len(event.value) for event in islice(events, count)] == [size] * count

        self.attempt(read)

    def redis_set(self, count: int, size: int) -> None:
        self._redis([(b"SET", key, os.urandom(size)) for key in keys(count)], b"+OK\r\n", 0)

    def redis_get(self, count: int, size: int) -> None:
        self._redis([(b"GET", key) for key in keys(count)], b"$%d\r\n" % size, size + 2)

    def _redis(self, commands: list[tuple[bytes, ...]], first_line: bytes, rest: int) -> None:
        for words in commands:
            strings = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
            self.requests, line = self.requests + 1, b""
            with (
                socket.create_connection(REDIS) as connection,
                connection.makefile("rb") as replies,
                suppress(ConnectionError),
            ):
                connection.sendall(b"*%d\r\n%b" % (len(words), strings))
                line = replies.readline()
                if line == first_line and len(replies.read(rest)) == rest:
                    continue
            print(f"Redis: {line[:200]!r}", file=sys.stderr)
            self.failed += 1
            self.unknown += words[0] == b"SET" and not line.startswith(b"-CLUSTERDOWN")


def main() -> None:
    with Store(sys.argv[1]) as store:
        for line in sys.stdin:
            name, count, size = line.split()
            commands = Commands(store)
            getattr(commands, name)(int(count), int(size))
            print(commands.requests, commands.failed, commands.unknown, flush=True)


if __name__ == "__main__":
    main()
