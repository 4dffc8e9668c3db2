"""Log of all applied entries, to compare the replicas of a lab index by index.

A replica reports its entries in order, from the first one or from a snapshot on. Any two replicas
must apply the same entry at an index, in all their incarnations. So one log is enough for all: a
replica's log is its prefix up to the replica's applied index.
"""

from __future__ import annotations

from engine.kernels.checksum import crc32c
from engine.replica import command_log
from engine.storage.entries import COMMAND

UNSEEN = b"(unseen: every server had it in a snapshot before the check)"


class AppliedLog:
    """Entries that any replica has applied. AssertionError if replicas differ."""

    def __init__(self) -> None:
        self.entries: dict[int, tuple[int, int, bytes]] = {}
        """Index -> (term, kind, body)."""
        self.counts, self.digests = {0: 0}, {0: 0}
        """Index -> number of commands up to there, and checksum over the bodies that contain them.
        """
        self.commands: dict[int, bytes] = {}
        """Command number -> command."""

    def applied(self, replica: str, index: int, entry: tuple[int, int, bytes]) -> None:
        """Record that a replica has applied this entry after the one at `index` - 1."""
        known = self.entries.setdefault(index, entry)
        assert known == entry, f"{replica} applies {entry} at {index}, and another applied {known}"
        count, digest = self.counts[index - 1], self.digests[index - 1]
        _, kind, body = entry
        if kind == COMMAND:
            commands = command_log.decode_commands(body)
            for number, command in enumerate(commands, count + 1):
                had = self.commands.setdefault(number, command)
                assert had == command, f"{replica} has {command!r} as {number}, another {had!r}"
            count, digest = count + len(commands), crc32c(body, digest)
        self.holds(replica, index, count, digest)

    def holds(self, replica: str, index: int, commands: int, digest: int) -> None:
        """Record a replica's state at this index: number of commands and their checksum."""
        state = commands, digest
        known = self.counts.setdefault(index, commands), self.digests.setdefault(index, digest)
        assert known == state, f"{replica} has {state} at {index}, and a replay gives {known}"

    def command(self, number: int) -> bytes:
        return self.commands.get(number, UNSEEN)

    def log(self, index: int) -> list[bytes]:
        """Return all commands up to this index."""
        return [self.command(number) for number in range(1, self.counts[index] + 1)]
