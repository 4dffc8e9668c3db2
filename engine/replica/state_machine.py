"""Interface of replicated state machines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from engine.raft.messages import Appended, RequestRefused
    from engine.sansio import ReadState
    from engine.storage.entries import Entry


class SnapshotPostponed(Exception):
    """Raised by `snapshot_chunks` while the state cannot be saved; the log keeps its entries."""


class StateMachine(Protocol):
    """Replicated state machine. It must be deterministic, and accept any entry."""

    def apply(self, first: int, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries; the first one has index `first`."""

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Return the current state in chunks; later changes must not affect them."""

    def read_snapshot(self, chunks: Iterator[bytes]) -> object:
        """Return the state that these chunks encode, for `restore`. Called on another thread, so it
        must not change anything else."""

    def restore(self, state: Any) -> None:
        """Replace the state by one that `read_snapshot` returned."""

    def on_read_ready(self, read: ReadState) -> None:
        """Answer a confirmed read; all entries that it must see are applied."""

    def on_proposal_result(self, answer: Appended | RequestRefused) -> None:
        """Handle the Raft node's answer to a proposal: it has appended the entry, or refused it."""
