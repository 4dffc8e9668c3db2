"""The figures that a leader adds to refusals, and the messages that clients make of them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from support import WATCHDOG

from engine.errors import RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.response_errors import unwrap
from engine.kv.client.store import Store
from engine.redis.replies import store_error


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with (
        cluster(tmp_path, "--replicas", "1") as running,
        Store(running.dir, timeout=WATCHDOG) as client,
    ):
        yield client


@pytest.mark.processes
def test_refusals_name_counts_and_configured_limits(store: Store) -> None:
    puts = [commands.put(b"r/%d" % number, b"") for number in range(commands.ROWS_MAX + 2)]
    store.run_all([operations.txn((), puts[at : at + 128]) for at in range(0, len(puts), 128)])
    store.run(operations.configure({"leases": 1, "lease_keys": 1, "value_bytes": 3}))
    lease, _ = store.run(operations.lease_grant(600))
    store.put("a", "", lease=lease)
    for request, message in (
        (operations.put("a", "four"), "too long (it has 4 bytes, and the limit is 3)"),
        (operations.lease_grant(600), "limit of leases (1 of 1 leases are in use)"),
        (operations.put("b", "", lease), "too many keys (it has more than 1 keys"),
        (operations.delete_range("r/", "r0"), "(it has 10,002 keys, and the limit is 10,000)"),
    ):
        with pytest.raises(RefusedError) as refusal:
            store.run(request)
        assert message in str(refusal.value)


def test_refusal_of_an_older_leader_has_no_figures() -> None:
    refusal = commands.TOO_LARGE, "key"
    with pytest.raises(RefusedError, match=r"^Nothing was done: the key is too long\.$"):
        unwrap(refusal, 1)
    assert store_error(refusal) == "ERR the key is longer than the store allows"
