"""Parts of the fault tools of release 0.1 that have no equivalent under another name.
`engine.old_names` offers them under their old names, whose parameters they keep."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any

from engine.testing.chaos.checker import check_key_set
from engine.testing.chaos.generator import GeneratedOperation, KeySet
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.workload import MAYBE, SharedState, WorkloadClient
from engine.verify.history import Operation

Recovery = Callable[[], None] | None


def random_member(self: Nemesis) -> str:
    return self.rng.choice(self.members)


def random_members(self: Nemesis, count: int) -> list[str]:
    return self.rng.sample(self.members, count)


def check_history(one: KeySet, notes: Sequence[Operation], now: Mapping[str, str] | None) -> None:
    """Check the key set `one` as if its history were `notes`. `now` has its final values, or is
    None."""
    key_set = copy(one)
    key_set.history = list(notes)
    check_key_set(key_set, now)


class TimedClient(WorkloadClient):
    """A workload client with a given timeout and share of reads."""

    def __init__(
        self,
        board: SharedState,
        name: str,
        crew: int,
        servers: Sequence[str],
        via: Mapping[str, str],
        *,
        seconds: float,
        seed: int,
        reads: float = 0.0,
    ) -> None:
        self._given = seconds, reads
        super().__init__(board, name, crew, servers, via, seed, 1)

    def _open_store(self) -> None:
        self._timeout, self._read_share = self._given
        super()._open_store()


# --- members of SharedState and Watcher, for a store with one shard -------------------------------

latest_revision = property(lambda self: self.latest_revisions[0])
acknowledged_revision = property(lambda self: self.acknowledged_revisions[0])
watch_checkers = property(lambda self: self.watch_checkers[0])
watch_checker = property(lambda self: self.checkers[0])


def record_answer(
    self: SharedState, one: KeySet, note: Operation, asked: GeneratedOperation, answer: Any
) -> None:
    self.record_response(one, note, asked, answer[1])


def record_unchanged(
    self: SharedState, one: KeySet, note: Operation, asked: GeneratedOperation, *, sure: bool
) -> None:
    self.record_response(one, note if sure else note._replace(result=MAYBE), asked, 0)


def record_unknown(
    self: SharedState, one: KeySet, note: Operation, asked: GeneratedOperation
) -> None:
    self.record_unknown(one, note, asked.tokens)


def record_refused(
    self: SharedState, one: KeySet, note: Operation, asked: GeneratedOperation
) -> None:
    self.record_refused(one, asked)
