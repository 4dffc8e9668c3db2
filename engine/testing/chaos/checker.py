"""Background check of the histories of a chaos run, one small set of keys at a time.

Clients use a key set for a few hundred operations, then retire it and move on to a new one.

Memory stays bounded however long a run lasts: a key set is checked, written to the history file,
and deleted from the store and from memory. A full history file is renamed to `history.old.jsonl`.
That overwrites the previous old file, which held no violation, or the run would have ended. Sets
that could not be checked go to a separate file, for a search with more time and memory.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import monotonic, monotonic_ns

from engine.errors import EngineError
from engine.kv.client.store import Store
from engine.testing.chaos.generator import (
    KeySet,
    delete_whole_set,
    read_whole_set,
    with_raw_response,
)
from engine.testing.chaos.invariants import Undecided, WrongData, check_append_only
from engine.testing.chaos.workload import SharedState, StoreThread
from engine.verify.history import Operation, history_lines
from engine.verify.linearizable import CONFIGURATIONS_MAX, LINEARIZABLE, UNDECIDED, Limits, check
from engine.verify.store_model import StoreModel

HISTORY, UNDECIDED_HISTORY = "history.jsonl", "undecided.jsonl"
UNDECIDED_MAX = 100
"""Maximum number of key sets whose history is saved because its check reached the search limit."""
FILE_BYTES = 1 << 28
READ_SECONDS = 2.0
POLL_SECONDS = 0.05
RECENT_SETS_MAX = 32
"""Number of already checked key sets whose written values the watch checkers still remember, to
detect late or repeated events."""


class Checker(StoreThread):
    """Thread that checks the recorded history of each key set (a few keys that clients use together
    for a while) once the clients have stopped using that set."""

    def __init__(
        self, shared: SharedState, folder: Path, servers: Sequence[str], via: Mapping[str, str]
    ) -> None:
        self.path = folder / HISTORY
        self.checked_sets = self.checked_operations = 0
        """Numbers of key sets and of operations that have been checked so far."""
        self._recent_sets: deque[KeySet] = deque()
        self._read_started_at = 0.0
        """Start time of the pending read from the store; 0 if there is none."""
        self._without_store = False
        """True if the checker no longer reads the keys' final values from the store, and checks
        only the clients' operations."""
        self._finishing = threading.Event()
        super().__init__(shared, servers, via, READ_SECONDS)

    def finish(self, seconds: float, *, without_store: bool = False) -> bool:
        """Check all key sets that the clients have finished with, and end the thread.

        Returns False if the store does not answer a read within `seconds`; the checks themselves
        have no time limit. With `without_store` the final state is not read from the store, and
        only the clients' operations are checked.
        """
        self._without_store = without_store
        self._finishing.set()
        began = monotonic()
        while not self.join(POLL_SECONDS):
            if self._read_started_at and monotonic() > max(began, self._read_started_at) + seconds:
                return False
        return True

    def _run(self, store: Store) -> None:
        with open(self.path, "a", encoding="utf-8") as self._file:
            while True:
                last = self._finishing.is_set()
                if self.shared.retired_sets:
                    self._process(store, self.shared.retired_sets.popleft())
                elif last:
                    return
                else:
                    self._finishing.wait(POLL_SECONDS)

    def _process(self, store: Store, key_set: KeySet) -> None:
        self._read_started_at = monotonic()
        final_values = None if self._cannot_read else self._read_final_state(store, key_set)
        self._read_started_at = 0.0
        self._archive(key_set)
        self.shared.guard(lambda: self._check(key_set, final_values))
        self.checked_sets += 1
        self.checked_operations += len(key_set.history)
        if final_values is not None:
            try:
                store.run(delete_whole_set(key_set))
            except EngineError:
                pass  # leftover keys do no harm
        key_set.history = []
        self._recent_sets.append(key_set)
        if len(self._recent_sets) > RECENT_SETS_MAX:
            oldest = self._recent_sets.popleft()
            tokens = oldest.tokens()
            with self.shared.lock:
                for checker in self.shared.watch_checkers[oldest.shard]:
                    checker.forget_tokens(tokens)

    def _check(self, key_set: KeySet, final_values: Mapping[str, str] | None) -> None:
        """Check the history of one key set. Raises WrongData, or Undecided after saving the
        history."""
        try:
            check_key_set(key_set, final_values)
        except Undecided:
            if len(self.shared.undecided) < UNDECIDED_MAX:
                path = self.path.with_name(UNDECIDED_HISTORY)
                with open(path, "a", encoding="utf-8") as file:
                    file.writelines(history_lines(key_set.history))
            raise

    @property
    def _cannot_read(self) -> bool:
        """Return whether the store may be unavailable for good: the run has failed, or was stopped
        early."""
        return bool(self._without_store or self.shared.violations or self.shared.thread_errors)

    def _read_final_state(self, store: Store, key_set: KeySet) -> dict[str, str] | None:
        """Read the final values of the keys in `key_set` from the store, and add that read to the
        set's history.

        Retries until a replica answers. Returns None instead if a read fails after the test has
        failed or was stopped, since the store may then never answer.
        """
        read = read_whole_set(key_set)
        while True:
            entry = Operation("checker", read.kind, key_set.name, read.argument, monotonic_ns())
            try:
                result = read.to_result(store.run(with_raw_response(read.request)))
                break
            except EngineError:
                if self._cannot_read:
                    return None
        key_set.history.append(entry._replace(returned=monotonic_ns(), result=result))
        return dict(zip(result[::4], result[1::4], strict=True))

    def _archive(self, key_set: KeySet) -> None:
        if self._file.tell() > FILE_BYTES:
            self._file.close()
            os.replace(self.path, self.path.with_suffix(".old.jsonl"))
            self._file = open(self.path, "a", encoding="utf-8")
        self._file.writelines(history_lines(key_set.history))
        self._file.flush()


def check_key_set(key_set: KeySet, final_values: Mapping[str, str] | None) -> None:
    """Check that the history of a key set is linearizable, and that no append was lost or repeated.

    `final_values` has the values at the end, or is None if they could not be read. Raises
    WrongData, or Undecided if the search reached its limit.
    """
    if key_set.set_type == "text" and final_values is not None:
        text, unknown = final_values.get("a", ""), key_set.unknown
        check_append_only(key_set.name, text, key_set.acknowledged, unknown, key_set.refused)
    for result in check(key_set.history, StoreModel(), Limits(None, CONFIGURATIONS_MAX)):
        operations = f"{len(result.operations)} operations on {result.key}"
        if result.verdict == UNDECIDED:
            raise Undecided(f"{operations} are undecided: no result after {result.tries:,} tries.")
        if result.verdict != LINEARIZABLE:
            raise WrongData(f"{operations} are not linearizable: no single copy explains them.")
