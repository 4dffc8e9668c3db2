"""Many requests together: `put_many` and pipelines."""

import asyncio
import signal
import threading

import pytest

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown, RefusedError, UsageError
from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.client.pipeline import BATCH_REQUESTS

TOO_LARGE = bytes((1 << 20) + 1)


def values(store, prefix):
    return {one.key.decode()[len(prefix) :]: one.value for one in store.prefix(prefix)}


def test_put_many_takes_a_dict_or_any_pairs(store, prefix):
    assert store.put_many({}) == 0
    assert store.put_many({f"{prefix}a": "1", f"{prefix}b".encode(): b"2"}) == 2
    count = 3 * BATCH_REQUESTS + 1
    assert store.put_many((f"{prefix}{n}", str(n)) for n in range(count)) == count
    expected = {str(n): b"%d" % n for n in range(count)}
    assert values(store, prefix) == expected | {"a": b"1", "b": b"2"}


def test_last_value_of_a_key_stays(store, prefix):
    assert store.put_many([(f"{prefix}{n % 20}", str(n)) for n in range(100)]) == 100
    assert values(store, prefix) == {str(n % 20): b"%d" % n for n in range(80, 100)}


def test_put_many_with_a_lease(store, prefix):
    with store.lease(600) as lease:
        store.put_many({f"{prefix}{n}": "" for n in range(20)}, lease=lease.id)
        assert len(values(store, prefix)) == 20
    assert not values(store, prefix)
    with pytest.raises(NotFoundError):
        store.put_many({f"{prefix}a": ""}, lease=lease.id)


@pytest.mark.parametrize("pairs", [["ab"], [("a", "b", "c")], {"a": 1}, "ab", None])
def test_what_is_no_pair_of_texts_is_refused(store, pairs):
    with pytest.raises(UsageError):
        store.put_many(pairs)


def test_error_says_whether_anything_was_written(store, prefix):
    with pytest.raises(RefusedError, match="Nothing was done: the value is too long"):
        store.put_many({f"{prefix}large": TOO_LARGE})
    with pytest.raises(OutcomeUnknown, match=rf"Only 1 of the writes .* too long .*{prefix}large"):
        store.put_many({f"{prefix}a": "1", f"{prefix}large": TOO_LARGE, f"{prefix}later": "2"})
    assert values(store, prefix) == {"a": b"1"}


def test_exception_of_the_iterator_says_how_much_was_written(store, prefix):
    def pairs():
        yield from [(f"{prefix}{n}", "") for n in range(BATCH_REQUESTS + 5)]
        raise KeyError

    with pytest.raises(KeyError, match=f"Only {BATCH_REQUESTS} of the writes"):
        store.put_many(pairs())
    assert len(values(store, prefix)) == BATCH_REQUESTS


def test_subclass_of_bytes_is_a_key(store, prefix):
    class Key(bytes):
        pass

    key = Key(prefix.encode())
    store.put_many({key: "1"})
    assert [store.get(key)] == list(store.prefix(key))


def add_requests(pipeline, key):
    pipeline.get(key).put(key, "a").append(key, "b").get(key).cas(key, "x", "y")
    pipeline.cas(key, "ab", "c").cas_revision(key, 0, "d").get(key).delete(key).delete(key)


def check_results(results):
    missing, put, appended, found, *compared, last, deleted, again = results
    assert (missing, appended, found.value, last.value) == (None, put + 1, b"ab", b"c")
    assert [*compared, deleted, again] == [False, True, False, True, False]
    assert type(deleted) is bool


def test_requests_about_a_key_keep_their_order(blocking_store, prefix):
    pipeline = blocking_store.pipeline()
    add_requests(pipeline, prefix)
    assert len(pipeline) == 10
    check_results(pipeline.execute())
    assert pipeline.execute() == []


def test_asynchronous_pipeline(deployment, prefix):
    async def run():
        async with AsyncStore(deployment.cluster, timeout=None) as store:
            async with store.pipeline() as pipeline:
                add_requests(pipeline, prefix)
            return pipeline.results

    check_results(asyncio.run(run()))


def test_block_executes_the_rest_unless_it_fails(blocking_store, prefix):
    with blocking_store.pipeline() as pipeline:
        pipeline.put(f"{prefix}a", "1")
    with pytest.raises(KeyError), blocking_store.pipeline() as pipeline:
        pipeline.put(f"{prefix}b", "2").put(f"{prefix}c", {}["c"])
    assert values(blocking_store, prefix) == {"a": b"1"}


def test_results_show_which_request_was_refused(blocking_store, prefix):
    pipeline = blocking_store.pipeline().put(f"{prefix}a", "1").put(f"{prefix}b", TOO_LARGE)
    with pytest.raises(OutcomeUnknown):
        pipeline.put(f"{prefix}a", "never sent").execute()
    assert [type(result) for result in pipeline.results] == [int, RefusedError]
    assert values(blocking_store, prefix) == {"a": b"1"}


def test_batch_that_no_replica_has_received_is_not_done(connect, tmp_path):
    store = connect(f"ipc://{tmp_path}/nobody", timeout=0.05)
    with pytest.raises(ConnectionFailed, match="nothing was done"):
        store.put_many({"a": "1", "b": "2"})


def test_signal_for_another_thread_ends_a_call_without_a_timeout(tmp_path):
    """Such a signal interrupts no wait, and compiled code does not run handlers by itself."""

    def signal_this_thread():
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    def pairs():
        yield "a", "1"
        timer.start()

    timer = threading.Timer(0.3, signal_this_thread)
    with Store(f"ipc://{tmp_path}/nobody", timeout=None) as store, pytest.raises(KeyboardInterrupt):
        store.put_many(pairs())
