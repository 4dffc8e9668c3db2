"""Batches of `put_many` and of pipelines."""

from itertools import count, islice

import pytest

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv import commands
from engine.kv.client.operations import get, put
from engine.kv.client.pending_requests import PendingRequest, error_of_all
from engine.kv.client.pipeline import BATCH_BYTES, BATCH_REQUESTS, Batches, Pipeline
from engine.kv.messages import READ, WRITE


def sizes(requests):
    return [len(batch) for batch in islice(Batches(requests), 5)]


def test_batch_ends_before_a_key_that_it_writes_or_would_write():
    assert sizes([get("a"), get("a"), put("b", ""), get("c")]) == [4]
    assert sizes([get("a"), put("a", ""), get("a"), get("a"), put("b", "")]) == [1, 1, 3]


def test_batches_are_limited_and_take_requests_as_they_are_needed():
    assert sizes(put(str(n), "") for n in count()) == [BATCH_REQUESTS] * 5
    assert sizes(put(str(n), bytes(BATCH_BYTES // 2)) for n in count()) == [2] * 5


def test_failure_after_a_write_is_an_unknown_outcome():
    answers = [[((commands.OK, 5, 1), 1)]]

    def run_all(batch):
        if not answers:
            raise ConnectionFailed("0 of 3 replicas reachable: nothing was done.")
        return answers.pop()

    pipeline = Pipeline(run_all).put("a", "1").put("a", "2")
    with pytest.raises(OutcomeUnknown, match=r"Only 1 of the writes .*0 of 3 replicas"):
        pipeline.execute()
    assert pipeline.results == [5]
    with pytest.raises(ConnectionFailed):
        pipeline.put("a", "3").execute()


def test_write_that_was_not_sent_is_no_proof_that_others_were_not():
    """One group of a sharded store may be down while the others carry out their writes."""
    unsent, sent, read = [
        PendingRequest(mode, put("a", "").command, 0, 0) for mode in (WRITE, WRITE, READ)
    ]
    error = unsent.error = unsent.timeout_error("0 of 3 replicas reachable", 0)
    sent.send_count = read.send_count = 1
    assert error_of_all([unsent, read], error) is error
    combined = error_of_all([unsent, sent], error)
    assert type(combined) is OutcomeUnknown
    assert "nothing was done" not in str(combined)
