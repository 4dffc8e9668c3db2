"""Refusals name the size and the limit, and timeouts may be arbitrarily large."""

from __future__ import annotations

from typing import Any

import pytest

from engine.errors import RefusedError, UsageError
from engine.kv import commands
from engine.kv.client import operations

MB = 1 << 20


def test_refusal_names_the_size_and_the_limit(store: Any, prefix: str) -> None:
    key = prefix.encode()
    long_key = key.ljust(5000)
    store.put(key, bytes(MB))
    for request, message in (
        (
            operations.put(long_key, ""),
            "key is too long (it has 5,000 bytes, and the limit is 4,096)",
        ),
        (
            operations.txn((), [commands.get(long_key), commands.put(long_key, b"")]),
            "has 5,000 bytes",
        ),
        (operations.put(key, bytes(MB + 1)), "has 1,048,577 bytes, and the limit is 1,048,576"),
        (
            operations.cas(key + b"new", None, bytes(MB + 2)),
            "value is too long (it has 1,048,578 bytes",
        ),
        (operations.append(key, "abc"), "value is too long (it has 1,048,579 bytes"),
        (operations.put(key, bytes(2 * MB)), "request is too large (it has 2,097,"),
        (operations.put(key, bytes(2 * MB)), "bytes, and the limit is 1,572,864)"),
        (operations.put(key, bytes(13 * MB)), "bytes, and the limit is 12,582,896)"),
    ):
        with pytest.raises(RefusedError) as refusal:
            store.run(request)
        assert message in str(refusal.value)


def test_value_that_looks_like_a_refusal_is_returned_unchanged(store: Any, prefix: str) -> None:
    value = b"\x92\x05\xa3key"
    store.put(prefix, value)
    (answer,) = store.txn((), [commands.get(prefix.encode())]).answers
    assert answer[2] == value


def test_timeout_may_be_any_number(store: Any, prefix: str) -> None:
    for seconds in (3e6, 1e18, 1e300, float("inf")):
        assert store.run(operations.get(prefix), seconds) is None
    with pytest.raises(UsageError, match="not nan"):
        store.run(operations.get(prefix), float("nan"))
