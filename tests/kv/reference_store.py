"""Reference implementation of the store for tests, written without regard for time or memory.

It takes requests as tuples, shares only the op and result codes with the store, and scans all data
for every operation.
"""

from __future__ import annotations

from typing import Any

import msgpack

from engine.kv import commands as c

MS = 1_000_000
LIMITS = [
    *("key", "value", "request", "sessions", "leases", "lease_keys"),
    *("history_events", "history_bytes", "state", "horizon"),
]
DEFAULTS = (
    4096, 1 << 20, 3 << 19, 200_000, 200_000, 16_384, 16_384, 32 << 20, 8 << 30, 3600 * 1000 * MS
)  # fmt: skip
LIMITS_MIN = (1, 0, 64, 0, 0, 0, 0, 0, 0, 1000 * MS)
EXPIRE = 250


class Refused(Exception):
    def __init__(self, *answer: Any) -> None:
        super().__init__(answer)
        self.answer = answer


class ReferenceStore:
    def __init__(self) -> None:
        self.revision = self.time = self.horizon = self.greatest = self.compacted = 0
        self.limits = dict(zip(LIMITS, DEFAULTS, strict=True))
        self.keys: dict[bytes, tuple[int, int, int, int, bytes]] = {}
        self.leases: dict[int, list[int]] = {}  # ttl, deadline
        self.sessions: list[list[Any]] = []  # name, last, used, answer, ended
        self.history: list[tuple[int, bytes, Any]] = []  # revision, key, row or None
        self.changes: list[tuple[int, bytes, Any, Any]] = []  # all events, with the old row too
        self.oldest_readable = 0  # the store may refuse to read at earlier revisions

    # --- entries ----------------------------------------------------------------------------------

    def apply(self, time: int, frames: list[tuple[Any, ...]], sizes: list[int]) -> list[Any]:
        self.time = max(self.time, time)
        self.horizon = max(self.horizon, self.time - self.limits["horizon"])
        self.sweep(4)
        self.expire()
        answers = []
        for (number, *requests), size in zip(frames, sizes, strict=True):
            self.budget = [1 << 20, 10_000, True]
            large = size > self.limits["request"]
            answers.append((number, [self.request(*request, large=large) for request in requests]))
        self.trim()
        return answers

    def sweep(self, most: int) -> None:
        for _ in range(min(most, len(self.sessions))):
            row = self.sessions.pop(0)
            if row[2] >= self.horizon:
                self.sessions.append(row)

    def expire(self) -> None:
        left = EXPIRE
        while left > 0:
            due = [
                (row[1], lease_id) for lease_id, row in self.leases.items() if row[1] <= self.time
            ]
            if not due:
                return
            left -= max(1, self.end_lease(min(due)[1], left))

    def end_lease(self, lease: int, most: int) -> int:
        self.begin()
        keys = sorted(key for key, row in self.keys.items() if row[3] == lease)
        for key in keys[:most]:
            self.remove(key)
        if len(keys) <= most:
            del self.leases[lease]
        return len(keys[:most])

    def trim(self) -> None:
        def exceeds_limits() -> bool:
            size = sum(self.event_bytes(lease_id) for lease_id in self.history)
            many = len(self.history)
            return many > self.limits["history_events"] or size > self.limits["history_bytes"]

        while exceeds_limits():
            self.compact(self.history[0][0])
        size = 0
        for revision, key, _, old in reversed(self.changes):
            size += len(key) + self.row_bytes(old) if old else 0
            if revision <= self.oldest_readable or size > self.limits["history_bytes"]:
                self.oldest_readable = max(self.oldest_readable, revision)
                break

    def event_bytes(self, event: tuple[int, bytes, Any]) -> int:
        return len(event[1]) + (self.row_bytes(event[2]) if event[2] else 0)

    def row_bytes(self, row: tuple[int, int, int, int, bytes]) -> int:
        return 24 + (8 if row[3] else 0) + len(row[4])

    def compact(self, revision: int) -> None:
        self.history = [event for event in self.history if event[0] > revision]
        self.compacted = max(self.compacted, revision)
        self.oldest_readable = max(self.oldest_readable, revision)

    # --- sessions ---------------------------------------------------------------------------------

    def request(self, session: bytes, sequence: int, op: int, *rest: Any, large: bool) -> Any:
        if session == b"":
            return self.execute(op, rest, large)
        birth = int.from_bytes(session[:8], "big")
        row = next((row for row in self.sessions if row[0] == session), None)
        if row is None:
            if birth < self.horizon or birth > self.time + 60_000 * MS:
                return (c.SESSION_EXPIRED,)
            self.sweep(2)
            if len(self.sessions) >= self.limits["sessions"]:
                return c.TOO_MANY, "sessions"
        else:
            _, last, used, answer, ended = row
            if used < self.horizon:
                return (c.SESSION_EXPIRED,)
            if sequence == last:
                return answer
            if sequence < last:
                return (c.STALE,)
            if ended:
                return (c.SESSION_EXPIRED,)
        answer = self.execute(op, rest, large)
        if row is None:
            row = [session, 0, 0, None, False]
            self.sessions.append(row)
        ended = op == c.END_SESSION and not large
        row[1:] = [sequence, birth if ended else max(self.time, birth), answer, ended]
        return answer

    def execute(self, op: int, rest: tuple[Any, ...], large: bool) -> Any:
        if large:
            return c.TOO_LARGE, "request"
        self.begin()
        leases = {lease: list(row) for lease, row in self.leases.items()}
        before = dict(self.keys), leases, list(self.history), self.revision
        try:
            return self.do(op, rest)
        except Refused as refused:
            self.keys, self.leases, self.history, self.revision = before
            answer = refused.answer
            return (answer[0], self.revision, *answer[2:]) if answer[1] is None else answer

    def size(self) -> int:
        rows = sum(len(key) + self.row_bytes(row) for key, row in self.keys.items())
        return rows + sum(32 + len(msgpack.packb(row[3])) for row in self.sessions)

    # --- changes ----------------------------------------------------------------------------------

    def begin(self) -> None:
        self.at = self.revision + 1
        self.reserved_bytes = 0
        self.lease_keys_added: dict[int, int] = {}

    def write(self, key: bytes, value: bytes, lease: int) -> int:
        row = self.check(key, value, lease)
        self.record_event(key, row)
        self.keys[key] = row
        return row[2]

    def check(self, key: bytes, value: bytes, lease: int) -> tuple[int, int, int, int, bytes]:
        """Return the new row of a key, or raise Refused. `reserved_bytes` and `lease_keys_added`
        are the needs of the rest of the transaction."""
        old = self.keys.get(key, (self.at, 0, 0, 0, b""))
        if len(key) > self.limits["key"]:
            raise Refused(c.TOO_LARGE, "key")
        if len(value) > self.limits["value"]:
            raise Refused(c.TOO_LARGE, "value")
        if lease > 0:
            if not self.is_active(lease):
                raise Refused(c.NOT_FOUND, None)
            keys = self.lease_key_count(lease) + self.lease_keys_added.get(lease, 0)
            if old[3] != lease and keys >= self.limits["lease_keys"]:
                raise Refused(c.TOO_MANY, "lease")
            self.lease_keys_added[lease] = self.lease_keys_added.get(lease, 0) + (old[3] != lease)
        row = (old[0], self.at, old[2] + 1, old[3] if lease == -1 else lease, value)
        grows = self.row_bytes(row) + (-self.row_bytes(old) if old[2] else len(key))
        if grows > 0 and self.size() + self.reserved_bytes + grows > self.limits["state"]:
            raise Refused(c.TOO_LARGE, "space")
        self.reserved_bytes += max(0, grows)
        return row

    def record_event(self, key: bytes, row: Any) -> None:
        self.history.append((self.at, key, row))
        self.changes.append((self.at, key, row, self.keys.get(key)))
        self.revision = self.at

    def remove(self, key: bytes) -> int:
        if key not in self.keys:
            return 0
        self.record_event(key, None)
        del self.keys[key]
        return 1

    def is_active(self, lease: int) -> bool:
        return lease in self.leases and self.leases[lease][1] > self.time

    def lease_key_count(self, lease: int) -> int:
        return sum(row[3] == lease for row in self.keys.values())

    def keys_in_range(self, start: bytes, end: bytes | None) -> list[bytes]:
        if end is None:
            return [key for key in self.keys if key == start]
        return sorted(key for key in self.keys if start <= key and (key < end or end == b""))

    def do(self, op: int, rest: tuple[Any, ...]) -> Any:
        return getattr(self, f"do_{NAMES[op]}")(*rest)

    def do_put(self, key: bytes, value: bytes, lease: int) -> Any:
        version = self.write(key, value, lease)
        return c.OK, self.revision, version

    def do_append(self, key: bytes, value: bytes) -> Any:
        value = (self.keys[key][4] if key in self.keys else b"") + value
        version = self.write(key, value, -1)
        return c.OK, self.revision, version, len(value)

    def do_delete(self, key: bytes) -> Any:
        deleted = self.remove(key)
        return c.OK, self.revision, deleted

    def do_delete_range(self, start: bytes, end: bytes | None) -> Any:
        keys = self.keys_in_range(start, end)
        if len(keys) > 10_000:
            raise Refused(c.TOO_MANY, "range")
        for key in keys:
            self.remove(key)
        return c.OK, self.revision, len(keys)

    def failed(self, key: bytes) -> Any:
        row = self.keys.get(key, (0, 0, 0, 0, b""))
        return c.COMPARE_FAILED, self.revision, row[1], row[2]

    def do_cas_value(self, key: bytes, expected: bytes | None, value: bytes, lease: int) -> Any:
        found = self.keys[key][4] if key in self.keys else None
        return self.do_put(key, value, lease) if found == expected else self.failed(key)

    def do_cas_revision(self, key: bytes, expected: int, value: bytes, lease: int) -> Any:
        found = self.keys[key][1] if key in self.keys else 0
        return self.do_put(key, value, lease) if found == expected else self.failed(key)

    def do_put_version(self, key: bytes, value: bytes, version: int) -> Any:
        if key not in self.keys:
            if version:
                return c.NOT_FOUND, self.revision
        elif self.keys[key][2] != version:
            return self.failed(key)
        return self.do_put(key, value, 0)

    def do_txn(self, compares: Any, then: Any, otherwise: Any) -> Any:
        for branch in (then, otherwise):
            written = []
            for op, *args in branch:
                if op in (c.PUT, c.APPEND, c.DELETE):
                    written.append((args[0], None))
                elif op == c.DELETE_RANGE:
                    written.append(tuple(args))
            pairs = [(a, b) for n, a in enumerate(written) for b in written[:n]]
            if any(overlap(a, b) for a, b in pairs):
                return c.INVALID, "txn"
        if max(len(compares), len(then), len(otherwise)) > 128:
            return c.INVALID, "txn"
        succeeded = all(self.compare(*compare) for compare in compares)
        branch = then if succeeded else otherwise
        for op, *args in branch:  # freed space and detached leases do not count
            if op == c.PUT:
                self.check(*args)
            elif op == c.APPEND:
                old = self.keys[args[0]][4] if args[0] in self.keys else b""
                self.check(args[0], old + args[1], -1)
            elif op == c.DELETE_RANGE and len(self.keys_in_range(*args)) > 10_000:
                raise Refused(c.TOO_MANY, "range")
        self.reserved_bytes, self.lease_keys_added = (
            -1 << 60,
            dict.fromkeys(self.leases, -1 << 60),
        )  # everything was checked above
        answers = [self.do(op, tuple(args)) for op, *args in branch]
        return c.OK, self.revision, succeeded, answers

    def compare(self, key: bytes, target: int, operator: int, operand: Any) -> bool:
        create, mod, version, lease, value = self.keys.get(key, (0, 0, 0, 0, None))
        found: Any = (value, version, create, mod, lease)[target]
        if operator in (0, 1):
            return (found == operand) == (operator == 0)
        if found is None:
            return False
        return found < operand if operator == 2 else found > operand

    def do_lease_grant(self, ttl: int, lease: int) -> Any:
        if not 1 <= ttl <= 3650 * 86_400_000:
            return c.INVALID, "ttl"
        if lease > 1 << 53:
            return c.INVALID, "lease"
        if lease in self.leases:
            return c.REFUSED, "lease"
        if len(self.leases) >= self.limits["leases"]:
            return c.TOO_MANY, "leases"
        lease = lease or self.greatest + 1
        self.greatest = max(self.greatest, lease)
        self.leases[lease] = [ttl, self.time + ttl * MS]
        return c.OK, self.revision, lease, ttl

    def do_lease_revoke(self, lease: int) -> Any:
        if not self.is_active(lease):
            return c.NOT_FOUND, self.revision
        self.leases[lease][1] = 0
        deleted = self.end_lease(lease, EXPIRE)
        return c.OK, self.revision, deleted

    def do_lease_keep_alive(self, lease: int) -> Any:
        if not self.is_active(lease):
            return c.NOT_FOUND, self.revision
        self.leases[lease][1] = self.time + self.leases[lease][0] * MS
        return c.OK, self.revision, self.leases[lease][0]

    def do_configure(self, values: Any) -> Any:
        if len(values) != len(LIMITS) or any(
            value is not None and value < least
            for value, least in zip(values, LIMITS_MIN, strict=True)
        ):
            return c.INVALID, "limits"
        given = {n: v for n, v in zip(LIMITS, values, strict=True) if v is not None}
        self.limits.update(given)
        return c.OK, self.revision

    def do_compact(self, revision: int) -> Any:
        if revision > self.revision:
            return c.INVALID, "revision"
        self.trim()
        self.compact(revision)
        return c.OK, self.revision, self.compacted

    def do_end_session(self) -> Any:
        return c.OK, self.revision

    # --- reads ------------------------------------------------------------------------------------

    def read(self, number: int, *queries: tuple[Any, ...]) -> Any:
        self.budget = [1 << 20, 10_000, True]
        return number, [self.do(query[0], query[1:]) for query in queries]

    def read_at(self, revision: int, query: tuple[Any, ...]) -> Any:
        """Answer a RANGE from the keys of a revision, however old it is."""
        if revision > self.revision:
            return c.FUTURE, self.revision
        past = ReferenceStore()
        rows = {key: row for at, key, row, _ in self.changes if at <= revision}
        past.keys, past.revision = {key: row for key, row in rows.items() if row}, self.revision
        return *past.read(0, query)[1][0], revision

    def reserve(self, size: int) -> bool:
        left, rows, unused = self.budget
        if not unused and (size > left or rows <= 0):
            return False
        self.budget = [left - size, rows - 1, False]
        return True

    def do_get(self, key: bytes) -> Any:
        if key not in self.keys:
            return c.NOT_FOUND, self.revision
        create, mod, version, lease, value = row = self.keys[key]
        if not self.reserve(len(key) + self.row_bytes(row)):
            return c.TOO_LARGE, "answer"
        return c.OK, self.revision, value, create, mod, version, lease

    def do_range(self, start: bytes, end: bytes | None, limit: int, flags: int) -> Any:
        keys = self.keys_in_range(start, end)
        if flags & c.COUNT_ONLY:
            return c.OK, self.revision, False, len(keys), []
        rows: list[Any] = []
        for key in reversed(keys) if flags & c.REVERSE else keys:
            create, mod, version, lease, value = self.keys[key]
            value = b"" if flags & c.KEYS_ONLY else value
            full = len(rows) == (limit or 10_000) or len(rows) == 10_000
            if full or not self.reserve(len(key) + len(value)):
                break
            rows.append((key, value, create, mod, version, lease))
        return c.OK, self.revision, len(rows) < len(keys), len(keys), rows

    def remaining_ms(self, lease: int) -> int:
        return max(0, (self.leases[lease][1] - self.time + MS - 1) // MS)

    def do_lease_get(self, lease: int) -> Any:
        if not self.is_active(lease):
            return c.NOT_FOUND, self.revision
        lease_row = self.leases[lease][0], self.remaining_ms(lease), self.lease_key_count(lease)
        return c.OK, self.revision, *lease_row

    def do_leases(self, limit: int) -> Any:
        rows = [
            (lease_id, row[0], self.remaining_ms(lease_id), self.lease_key_count(lease_id))
            for lease_id, row in self.leases.items()
        ]
        if limit >= c.AFTER_ID:
            after = limit - c.AFTER_ID
            return c.OK, self.revision, False, sorted(row for row in rows if row[0] > after), after
        return c.OK, self.revision, len(rows) > limit, rows[:limit]

    def do_limits(self) -> Any:
        return c.OK, self.revision, tuple(self.limits.values())

    def do_info(self) -> Any:
        size = sum(len(key) + self.row_bytes(row) for key, row in self.keys.items())
        numbers = len(self.keys), size, len(self.sessions), len(self.leases), self.compacted
        return c.OK, self.revision, self.time, *numbers

    def events(self, after: int, start: bytes, end: bytes | None) -> Any:
        """Return all events of a range after a revision, or None if they are compacted."""
        if after < self.compacted:
            return None
        keys = {key for _, key, _ in self.history if covers((start, end), key)}
        return [event for event in self.history if event[0] > after and event[1] in keys]


def covers(span: Any, key: bytes) -> bool:
    start, end = span
    return key == start if end is None else start <= key and (end == b"" or key < end)


def overlap(one: Any, other: Any) -> bool:
    """Return whether two ranges have a key in common: then the start of one is in both."""
    ends = (one[0], other[0])
    return any(covers(one, key) and covers(other, key) for key in ends)


NAMES = {
    getattr(c, name[3:].upper()): name[3:] for name in vars(ReferenceStore) if name[:3] == "do_"
}
