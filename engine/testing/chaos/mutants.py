"""Runs `engine` with one safety mechanism disabled.

    python -m engine.testing.chaos.mutants no-fsync --i-am-testing kv serve …

This tests whether the checks of a chaos run can detect a broken store. Each mutant breaks one
guarantee, and a run with the fault that reveals it must fail. Mutants are patches that are applied
here: no server has a flag for them. Without `--i-am-testing` nothing is started.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from engine.errors import UsageError
from engine.kernels.checksum import crc32c
from engine.record import Record
from engine.storage.log_format import ENTRY, HEAD_BYTES, record_bytes

CONSENT = "--i-am-testing"
CONFIG = 2
"""Entry kind of a configuration (`engine.storage.entries`)."""
HEAD = struct.Struct("<IIBBHIIIQQQ")


class Mutant(Record):
    """A disabled safety mechanism, the fault that reveals it, and the patches that disable it."""

    description: str
    fault: str
    apply: Callable[[], None]
    patch_clients: Callable[[], AbstractContextManager[None]] = nullcontext
    """Disables the mechanism in the process of the run's clients, during a block."""


def main() -> None:
    """Apply the mutation that the first argument names, and run `engine`."""
    import runpy

    if len(sys.argv) < 3 or sys.argv[2] != CONSENT:
        sys.exit(
            f"usage: engine.testing.chaos.mutants SWITCH {CONSENT} VERB … (it breaks what it runs)"
        )
    MUTANTS[check_mutant(sys.argv[1])].apply()
    del sys.argv[1:3]
    runpy.run_module("engine_cmd.main", run_name="__main__", alter_sys=True)


def check_mutant(name: str) -> str:
    """Return the name of a mutant. Raises UsageError for an unknown one."""
    if name not in MUTANTS:
        raise UsageError(f"Unknown unsafe switch {name!a}: use one of {', '.join(MUTANTS)}.")
    return name


def apply_mutation(owner: Any, name: str, replacement: Any) -> None:
    """Replace an attribute, which must exist."""
    assert name in vars(owner), f"{owner} has no {name} any more"
    setattr(owner, name, replacement)


def _no_fsync() -> None:
    from engine.kernels.fsync_thread import FsyncThread
    from engine.runtime import durable_environment

    class SyncsNothing(FsyncThread):
        def submit(self, ticket: int, files: tuple[int, ...], folder: int = -1) -> None:
            super().submit(ticket, ())

    apply_mutation(durable_environment, "FsyncThread", SyncsNothing)


def _stale_reads() -> None:
    from engine.kv.server.request_handler import KvRequestHandler

    add_requests = KvRequestHandler.add_requests

    def answer_at_once(self: KvRequestHandler, batch: Iterable[Any]) -> None:
        add_requests(self, batch)
        if self._is_leader:
            reads, self._pending_reads = self._pending_reads, []
            answers = [self.state_machine.read(frame) for _, frame in reads]
            self._answer("read_requests", reads, answers)

    apply_mutation(KvRequestHandler, "add_requests", answer_at_once)


def _no_dedupe() -> None:
    from engine.kv.state.sessions import NEW, REPEATED, SessionTable

    classify = SessionTable.classify

    def always_new(self: SessionTable, *arguments: Any) -> str:
        status = classify(self, *arguments)
        return NEW if status == REPEATED else status

    apply_mutation(SessionTable, "classify", always_new)


def _partial_moves() -> None:
    from engine.shards.group.group_state import GroupState

    serve = GroupState._serve

    def serve_without_last_write(self: GroupState, shard: int, machine: Any, since: int) -> None:
        keys = machine.key_table
        if shard in self.arriving and keys.records:
            names = keys.keys_at(0, len(keys.records))
            keys.remove(max(names, key=lambda name: keys.head(name).mod))
            machine.revision -= 1
        serve(self, shard, machine, since)

    apply_mutation(GroupState, "_serve", serve_without_last_write)


def _no_identity() -> None:
    from engine.shards.admission import ControllerStore
    from engine.shards.group import group_answers

    def accept_any(_: Any, message: Any) -> Any:
        return getattr(message, "request", message)

    apply_mutation(ControllerStore, "_may_have_number", lambda *_: True)
    apply_mutation(group_answers, "accepted_request", accept_any)


def _reuse_log() -> None:
    from engine.storage.log_format import HEADER_BYTES
    from engine.storage.segments import create_filled_file, find_segments, rewrite
    from engine.storage.wal import WriteAheadLog

    open_log = WriteAheadLog.open

    def open_with_empty_end(directory: Any, *arguments: Any) -> WriteAheadLog:
        try:
            create_filled_file(directory, "probe", 1).close()
            directory.remove("probe")
        except OSError:
            file = directory.open(find_segments(directory)[-1].name)
            rewrite(file, HEADER_BYTES, HEADER_BYTES)
            file.close()
        return open_log(directory, *arguments)

    apply_mutation(WriteAheadLog, "open", open_with_empty_end)


def _chunk_timer() -> None:
    from engine.testing import retry_timers

    for patch in retry_timers.MUTANTS["chunk_timer"]:
        apply_mutation(patch.owner, patch.name, patch.wrap(vars(patch.owner)[patch.name]))


def _request_timer() -> AbstractContextManager[None]:
    from engine.testing import retry_timers
    from engine.testing.simulator.mutation import apply_patches

    return apply_patches(retry_timers.MUTANTS["request_timer"])


# --- checksums -----------------------------------------------------------------------------------


def _skip_crc() -> None:
    from engine.kernels import wal_records
    from engine.storage import log_reader, snapshots

    apply_mutation(wal_records, "scan", scan_unchecked)
    apply_mutation(log_reader, "decode", decode_unchecked)
    apply_mutation(snapshots.SnapshotStore, "verify", lambda self, one: True)
    apply_mutation(snapshots, "read_file_chunks", _read_chunks_unchecked)


def scan_unchecked(data: bytes, start: int, seed: int, position: int, previous: int) -> Any:
    """Replacement for `engine.kernels.wal_records.scan` that does not verify the checksums of log
    records.

    It still requires each record to name the stored checksum of the previous one. Otherwise it
    would accept stale records from an earlier use of the segment file.
    """
    rows: list[tuple[int, ...]] = []
    runs: list[int] = []
    configs: list[int] = []
    kinds, at, chain = bytearray(), start, previous
    while at + HEAD_BYTES <= len(data):
        crc, previous_crc, kind, entry, _, size, _, *fields = HEAD.unpack_from(data, at)
        group, index, _, _ = fields
        end = at + record_bytes(size)
        if previous_crc != chain or not 1 <= kind <= 4 or end > len(data):
            break
        follows = rows and kinds[-2] == ENTRY == kind and rows[-1][:2] == (group, index - 1)
        if not follows:
            runs.append(len(rows))
        if kind == ENTRY and entry == CONFIG:
            configs.append(len(rows))
        kinds += bytes((kind, entry))
        rows.append((*fields, at, size, crc))
        at, chain = end, crc
    columns = zip(*rows, strict=True) if rows else ((),) * 7
    return bytes(kinds), *columns, runs, configs, at, chain


def decode_unchecked(data: bytes, position: int, *arguments: Any) -> list[Any]:
    """Replacement for `engine.kernels.wal_records.decode` that recomputes each entry's checksum
    from its possibly damaged data, so that the damage goes unnoticed."""
    _, _, count, _, positions, entry = arguments
    entries = []
    for offset in positions[:count]:
        at = offset - position
        _, _, _, kind, _, size, _, _, _, term, _ = HEAD.unpack_from(data, at)
        body = data[at + HEAD_BYTES : at + HEAD_BYTES + size]
        entries.append(entry(term, kind, crc32c(body), body))
    return entries


def _read_chunks_unchecked(file: Any, snapshot: Any, **_: bool) -> Any:
    from engine.storage.snapshots import CHUNK, HEADER

    at = HEADER.size + len(snapshot.config)
    while True:
        length, _ = CHUNK.unpack(file.read(at, CHUNK.size))
        at += CHUNK.size
        if length == 0:
            return
        yield file.read(at, length)
        at += length


MUTANTS = {
    "no-fsync": Mutant("the log is never synced, but reports success", "power-loss:all", _no_fsync),
    "stale-reads": Mutant(
        "a deposed leader serves reads without a quorum check", "pause:leader", _stale_reads
    ),
    "no-dedupe": Mutant("retries are executed again", "resets:clients", _no_dedupe),
    "skip-crc": Mutant("checksums on the disk are not verified", "flip-log:minority", _skip_crc),
    "reuse-log": Mutant(
        "a start on a full disk overwrites the log's last segment",
        "full-disk-restart:all",
        _reuse_log,
    ),
    "chunk-timer": Mutant("a timer repeats snapshot chunks", "slow-links:peers", _chunk_timer),
    "request-timer": Mutant(
        "a timer repeats requests",
        "slow-links:clients",
        lambda: None,
        _request_timer,
    ),
    "partial-moves": Mutant("a moved shard lacks its last write", "move:quiet", _partial_moves),
    "no-identity": Mutant(
        "a group is known only by its number and its addresses", "missing-group:other", _no_identity
    ),
}

if __name__ == "__main__":
    main()
