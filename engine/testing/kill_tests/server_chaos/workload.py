"""Generates the requests of a server test, and records their history for the `register` model. No
I/O.

Clients compete for a few hot keys, which shows races, and write many others once or rarely, which
shows losses. Hot keys change over time, so that no key has a long history. A value is a unique
label with a padding, which lets writes span sectors; the history has only the label.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from hashlib import shake_128
from random import Random

from engine.verify.history import Operation

READ, WRITE, CAS = "read", "write", "cas"
HOT_KEYS, WRITES_PER_HOT_KEY = 3, 20
PADDING_BYTES = (0, 40, 300, 600, 800, 900)
"""Possible sizes of the padding in a value. Even with the largest, a request fits into the 1,024
bytes that a simple server reads at once."""
OLDER_KEYS_READ, RECENT_KEYS = 50, 4
CAS_SHARE = 0.25
UNKNOWN_WRITES_MAX = 6
"""Number of writes with an unknown outcome after which a key is not used for new requests. Each
such write doubles the cost of checking the key."""


def value_of(label: str) -> bytes:
    """Return the value that is written for a label such as "v7": the label, followed by padding
    that is derived from it."""
    digest = shake_128(label.encode())
    size = PADDING_BYTES[digest.digest(1)[0] % len(PADDING_BYTES)]
    return f"{label}-{digest.hexdigest(size // 2)}".encode()


def label_of(value: bytes) -> str:
    """Return the label, such as "v7", at the start of a value that was read. If the value is
    damaged, return a description that matches no label."""
    label = value.partition(b"-")[0].decode(errors="replace")
    if value == value_of(label):
        return label
    return f"{value[:16].decode(errors='replace')}… of {len(value)} bytes"


def value_after(operation: Operation) -> object:
    """Return the label (such as "v7") of the key's value after a successful operation."""
    if operation.kind == READ:
        return operation.result
    return operation.argument[1] if operation.kind == CAS else operation.argument


class ServerWorkload:
    """Generates random requests for keys that begin with `prefix`, and records their outcomes."""

    def __init__(self, seed: int, prefix: str, *, has_cas: bool = False) -> None:
        self._rng, self._prefix, self._has_cas = Random(seed), prefix, has_cas
        self._last_written: dict[str, object] = {}
        self._recent = deque([f"{prefix}key0"], maxlen=RECENT_KEYS)
        self._unknown_writes = Counter[str]()
        self._labels = self._cold_keys = 0
        self._unchecked: set[str] = set()
        self._written: set[str] = set()
        self.history: dict[str, list[Operation]] = defaultdict(list)
        self.counts = Counter[str]()
        """Numbers of reads, of acknowledged writes, and of writes with an "unknown" outcome. A
        compare-and-set that has found another value counts as a read."""

    def request(self, client: int | str, now: int) -> Operation:
        """Return a random request."""
        rng = self._rng
        choice, is_write = rng.random(), rng.random() < 0.5
        if choice < 0.6:
            number = self._labels // WRITES_PER_HOT_KEY + rng.randrange(HOT_KEYS)
            key = f"{self._prefix}hot{number}"
        else:
            key = f"{self._prefix}key{rng.randint(0, self._cold_keys)}"
        if choice >= 0.8 or self._unknown_writes[key] >= UNKNOWN_WRITES_MAX:
            return self.first_write(client, now)
        if not is_write:
            return Operation(client, READ, key, (), now)
        self._labels += 1
        label = f"v{self._labels}"
        if self._has_cas and key in self._last_written and rng.random() < CAS_SHARE:
            return Operation(client, CAS, key, (self._last_written[key], label), now)
        return Operation(client, WRITE, key, label, now)

    def first_write(self, client: int | str, now: int) -> Operation:
        """Return a write of a new key."""
        self._cold_keys, self._labels = self._cold_keys + 1, self._labels + 1
        key = f"{self._prefix}key{self._cold_keys}"
        return Operation(client, WRITE, key, f"v{self._labels}", now)

    def recent_read(self, client: int | str, now: int) -> Operation:
        """Return a read of a key that was written a moment ago."""
        return Operation(client, READ, self._rng.choice(self._recent), (), now)

    def record(self, operation: Operation) -> None:
        """Add an operation to the history, unless it is a read without a result."""
        key = operation.key
        if operation.kind != READ:
            self._written.add(key)
        if not operation.completed:
            if operation.kind == READ:
                return
            self.counts["unknown"] += 1
            self._unknown_writes[key] += 1
        elif operation.kind == READ or operation.result is False:
            self.counts[READ] += 1
        else:
            self.counts[WRITE] += 1
            self._last_written[key] = value_after(operation)
            self._recent.append(key)
        self.history[key].append(operation)
        self._unchecked.add(key)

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
