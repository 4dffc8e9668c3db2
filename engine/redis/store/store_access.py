"""Interface between the gateway and the store: the whole store (`whole_store`), or one that is
divided into shards (`sharded_store`)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from engine.kernels.resp import CommandBatch
from engine.kernels.zmq_frames import FrameSocket
from engine.sansio import Nanos

if TYPE_CHECKING:
    from engine.redis.cluster_nodes import ClusterNodes
    from engine.redis.commands.command_table import Command
    from engine.redis.store.store_part import ReplyCallback, StorePart

BatchCallback = Callable[
    [list[Any], list[tuple[Any, Any]], list[tuple[Any, CommandBatch]], bytes], None
]
"""Arguments: what `CommandBatch.on_response` or `fail` returned, and the reply if the batch failed.
"""


class StoreAccess(Protocol):
    """Sends the requests of a gateway to the store. Its `BatchCallback` receives the responses to
    plain commands, which `engine.kernels.resp` has put into the gateway's request buffer."""

    is_sharded: bool
    nodes: ClusterNodes | None
    """Nodes to which clients are sent, None if this gateway forwards all commands."""

    @property
    def counts(self) -> dict[str, int]: ...
    @property
    def next_wakeup(self) -> Nanos | None:
        """Time of the next iteration if nothing arrives, 0 if there is work to do."""

    def pollables(self) -> tuple[FrameSocket | int, ...]: ...
    def on_client_connected(self) -> None: ...
    def receive(self, now: Nanos) -> None:
        """Handle what other replicas have sent, and fail requests without a response."""

    def send_due(self, now: Nanos) -> list[bytes]:
        """Send the requests that are due. Returns those for this replica's own request handler."""

    def handle_message(self, message: object, now: Nanos) -> None:
        """Handle a message of this or another replica."""

    def on_input_handled(self) -> None:
        """Take note that the plain commands of one client are complete for now."""

    def add_batch(self, batch: CommandBatch) -> None:
        """Send plain commands whose responses were truncated again."""

    def find_part(self, keys: Collection[bytes]) -> StorePart:
        """Return the part that has all these keys. Raises CommandError if there is none."""

    def part_of_slot(self, slot: int) -> StorePart:
        """Return the part that has the keys of a slot, also if other nodes serve it."""

    def run_command(self, command: Command, args: Sequence[bytes], on_reply: ReplyCallback) -> None:
        """Run a command with keys. Raises CommandError."""

    def scanned_parts(self) -> Sequence[StorePart]:
        """Return the parts that commands for all keys cover."""

    def close(self) -> None: ...
