"""The requests of a run, GET and SET, and their history in the model `register`. No I/O.

Clients compete for a few hot keys, which shows races, and write many others once or rarely, which
shows losses. Hot keys change over time, so that no key has a long history. A value is a unique
label with a padding, which lets writes span sectors; the history has only the label.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from hashlib import shake_128
from random import Random

from engine.verify.history import Operation

READ, WRITE = "read", "write"
HOT_KEYS, WRITES_PER_HOT_KEY = 3, 20
PADDING_BYTES = (0, 40, 300, 600, 800, 900)
"""A whole request fits into the 1,024 bytes that a simple server reads at once."""
OLDER_KEYS_READ = 50


def value_of(label: str) -> bytes:
    """Return the value that is stored for a label."""
    digest = shake_128(label.encode())
    size = PADDING_BYTES[digest.digest(1)[0] % len(PADDING_BYTES)]
    return f"{label}-{digest.hexdigest(size // 2)}".encode()


def label_of(value: bytes) -> str:
    """Return the label of a value that is intact, and else a text that equals no label."""
    label = value.partition(b"-")[0].decode(errors="replace")
    if value == value_of(label):
        return label
    return f"{value[:16].decode(errors='replace')}… of {len(value)} bytes"


class ServerWorkload:
    """Source of requests for keys that begin with `prefix`, and record of their outcomes."""

    def __init__(self, seed: int, prefix: str) -> None:
        self._rng, self._prefix = Random(seed), prefix
        self._labels = self._cold_keys = 0
        self._unchecked: set[str] = set()
        self._written: set[str] = set()
        self.history: dict[str, list[Operation]] = defaultdict(list)
        self.counts = Counter[str]()
        """Numbers of acknowledged operations by kind, and of writes with an "unknown" outcome."""

    def request(self, client: int, now: int) -> Operation:
        """Return a random request."""
        rng = self._rng
        choice, is_write = rng.random(), rng.random() < 0.5
        if choice < 0.6:
            key = f"hot{self._labels // WRITES_PER_HOT_KEY + rng.randrange(HOT_KEYS)}"
        elif choice < 0.8:
            key = f"key{rng.randint(0, self._cold_keys)}"
        else:
            self._cold_keys += 1
            key, is_write = f"key{self._cold_keys}", True
        if not is_write:
            return Operation(client, READ, self._prefix + key, (), now)
        self._labels += 1
        return Operation(client, WRITE, self._prefix + key, f"v{self._labels}", now)

    def record(self, operation: Operation) -> None:
        """Add an operation to the history, unless it is a read without a result."""
        if operation.kind == WRITE:
            self._written.add(operation.key)
        elif not operation.completed:
            return
        self.history[operation.key].append(operation)
        self._unchecked.add(operation.key)
        self.counts[operation.kind if operation.completed else "unknown"] += 1

    def keys_to_read_back(self) -> list[str]:
        """Return the keys that were written since the last call, and a sample of older ones."""
        older = range(self._cold_keys + 1)
        sample = self._rng.sample(older, min(len(older), OLDER_KEYS_READ))
        keys, self._written = self._written, set()
        return sorted(keys.union(f"{self._prefix}key{number}" for number in sample))

    def take_unchecked(self) -> list[Operation]:
        """Return all operations of the keys that were used since the last call."""
        keys, self._unchecked = self._unchecked, set()
        return [operation for key in keys for operation in self.history[key]]
