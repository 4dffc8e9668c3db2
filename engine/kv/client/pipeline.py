"""Many requests that are sent together: the I/O-free logic of `put_many` and of pipelines."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Self

from engine.arguments import invalid_argument
from engine.errors import EngineError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import CheckedRequest, PreparedRequest, Text
from engine.kv.messages import WRITE

if TYPE_CHECKING:
    from collections.abc import Awaitable

BATCH_REQUESTS = 512
BATCH_BYTES = 1 << 20
"""Maximum number and total size of the requests that a pipeline has in flight. Each write among
them occupies one session of the store."""

Pairs = Mapping[Any, Any] | Iterable[tuple[Text, Text]]
"""Keys with their values."""


def put_requests(pairs: Pairs, lease: int) -> Iterator[PreparedRequest]:
    """Yield a put for each key and value. Raises UsageError."""
    lease, expected = commands.as_lease(lease), "a dict or (key, value) pairs"
    if not isinstance(pairs, Iterable):
        raise invalid_argument("pairs", expected, pairs)
    items = pairs.items() if isinstance(pairs, Mapping) else pairs
    for pair in items:
        if not isinstance(pair, tuple | list) or len(pair) != 2:
            raise invalid_argument("pairs", expected, pair)
        yield operations.put(pair[0], pair[1], lease)


def _answer_and_attempts(answer: tuple[Any, ...], attempts: int) -> tuple[tuple[Any, ...], int]:
    return answer, attempts


class Batches:
    """Splits requests about single keys into batches. The store carries out a batch in any order,
    so a new batch starts when a key repeats, unless both requests only read it.

    Inside `reporting_progress`, iterate over this object, run each batch, and pass its results to
    `decode`.
    """

    def __init__(self, requests: Iterable[PreparedRequest]) -> None:
        self._requests = requests
        self._batch: list[PreparedRequest] = []
        self.written = 0
        """Number of writes that the store has carried out."""
        self.results: list[Any] = []
        """Result or error of each request of the last batch."""

    def __iter__(self) -> Iterator[list[PreparedRequest]]:
        is_written: dict[bytes, bool] = {}
        batch: list[PreparedRequest] = []
        size = 0
        for request in self._requests:
            key, writes = request.command[1], request.mode == WRITE
            is_full = len(batch) >= BATCH_REQUESTS or size >= BATCH_BYTES
            if is_full or (key in is_written and (writes or is_written[key])):
                yield self._begin(batch)
                is_written, batch, size = {}, [], 0
            is_written[key] = writes
            batch.append(request)
            size += sum([len(part) for part in request.command if type(part) is bytes])
        if batch:
            yield self._begin(batch)

    def _begin(self, batch: list[PreparedRequest]) -> list[PreparedRequest]:
        self._batch = batch
        return [
            CheckedRequest(one.mode, one.command, one.deduplicate, _answer_and_attempts, None)
            for one in batch
        ]

    def decode(self, answers: Sequence[Any]) -> None:
        """Decode the `answers` to the last batch into `results`. If there are errors among them,
        raise the first error once all answers are decoded."""
        self.results, first = [], None
        for request, (answer, attempts) in zip(self._batch, answers, strict=True):
            try:
                self.results.append(request.decode(answer, attempts))
                if request.mode == WRITE:
                    self.written += 1
            except EngineError as error:
                self.results.append(error)
                key = request.command[1][:40].decode("utf-8", "backslashreplace")
                error.add_note(f"The key is {key!r}.")
                first = first or error
        if first is not None:
            raise first

    @contextmanager
    def reporting_progress(self) -> Iterator[None]:
        """Add the number of completed writes to an exception in the block, if there were any. An
        EngineError becomes OutcomeUnknown. Any other exception, such as one from the caller's
        iterator, keeps its type and gets the number as a note."""
        try:
            yield
        except Exception as error:
            if not self.written:
                raise
            progress = f"Only {self.written:,} of the writes are known to be carried out."
            if not isinstance(error, EngineError):
                error.add_note(progress)
                raise
            cause = " ".join([str(error), *getattr(error, "__notes__", ())])
            raise OutcomeUnknown(f'{progress} Another request failed with "{cause}"') from error


class _Requests:
    """Base class of `Pipeline` and `AsyncPipeline`, which collects the requests. Each method that
    adds one returns the pipeline."""

    def __init__(self) -> None:
        self._requests: list[PreparedRequest] = []
        self.results: list[Any] = []
        """Results of the last `execute`, in the order of the requests. After an error, it covers
        only the requests that the store has answered, and a refused request has its exception as
        the result."""

    def __len__(self) -> int:
        return len(self._requests)

    def get(self, key: Text, *, local: bool = False) -> Self:
        """Queue a read of a key, like `Store.get`, and return the pipeline."""
        return self._add(operations.get(key, local=local))

    def put(self, key: Text, value: Text, *, lease: int = 0) -> Self:
        """Queue a write of a key, like `Store.put`, and return the pipeline."""
        return self._add(operations.put(key, value, lease))

    def append(self, key: Text, value: Text) -> Self:
        """Queue an append to a value, like `Store.append`, and return the pipeline."""
        return self._add(operations.append(key, value))

    def delete(self, key: Text) -> Self:
        """Queue the deletion of a key, like `Store.delete`, and return the pipeline."""
        request = operations.delete(key)
        return self._add(request._replace(decode=lambda *answer: bool(request.decode(*answer))))

    def cas(self, key: Text, expected: Text | None, value: Text, *, lease: int = 0) -> Self:
        """Queue a compare-and-set by value, like `Store.cas`, and return the pipeline."""
        return self._add(operations.cas(key, expected, value, lease))

    def cas_revision(self, key: Text, expected: int, value: Text, *, lease: int = 0) -> Self:
        """Queue a compare-and-set by revision, like `Store.cas_revision`, and return the
        pipeline."""
        return self._add(operations.cas_revision(key, expected, value, lease))

    def _add(self, request: PreparedRequest) -> Self:
        self._requests.append(request)
        return self

    def _take_batches(self) -> Batches:
        requests, self._requests, self.results = self._requests, [], []
        return Batches(requests)

    def _record(self, batches: Batches, answers: Sequence[Any]) -> None:
        try:
            batches.decode(answers)
        finally:
            self.results += batches.results


class Pipeline(_Requests):
    """Collects requests, which `execute` sends together. `Store.pipeline` creates one; only one
    thread may use it.

    Each method that adds a request returns the pipeline, so calls can be chained. A `with` block
    executes the remaining requests at its end, unless it raises.

    Requests go in batches of up to 512, or about 1 MiB, and the store's `timeout` applies to each
    batch. A batch ends before a key repeats, unless both requests only read it, so many writes to
    one key are as slow as a loop.

    After an error, the rest of its batch may still be carried out, and later batches are dropped.
    If the store has accepted a write by then, the error is OutcomeUnknown, with the number of
    accepted writes and the first error as `__cause__`. `results` then has the results of the
    batches that were answered, with an exception as the result of each refused request.
    """

    def __init__(self, run_all: Callable[[Sequence[PreparedRequest]], list[Any]]) -> None:
        super().__init__()
        self._run_all = run_all

    def execute(self) -> list[Any]:
        """Send the collected requests, and return their results. The pipeline is then empty."""
        batches = self._take_batches()
        with batches.reporting_progress():
            for batch in batches:
                self._record(batches, self._run_all(batch))
        return self.results

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error is None and self._requests:
            self.execute()


class AsyncPipeline(_Requests):
    """`Pipeline` of an `AsyncStore`, for `await pipeline.execute()` or `async with`."""

    def __init__(
        self, run_all: Callable[[Sequence[PreparedRequest]], Awaitable[list[Any]]]
    ) -> None:
        super().__init__()
        self._run_all = run_all

    async def execute(self) -> list[Any]:
        """Send the collected requests, and return their results. The pipeline is then empty."""
        batches = self._take_batches()
        with batches.reporting_progress():
            for batch in batches:
                self._record(batches, await self._run_all(batch))
        return self.results

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        if error is None and self._requests:
            await self.execute()
