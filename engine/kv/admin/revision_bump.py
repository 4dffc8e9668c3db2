"""Revision bump: prepares the snapshot of a backup for a new cluster, like `etcdutl snapshot
restore --bump-revision`.

A backup may be restored several times, and while clients of the old cluster are still running. So
the restored cluster must not use a revision, fencing token or lease id that another cluster with
the same history may have used. It continues from the number of microseconds since 1970, which grows
faster than a cluster writes. The replicated time continues from the current time in nanoseconds. As
a result:

* watches from an old revision get the error that their events are compacted;
* sessions of the old cluster have expired, so a retried request is rejected and not carried out
  twice;
* leases keep their remaining time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.errors import RefusedError
from engine.kv.format_level import check_level
from engine.kv.state.leases import REVOKED
from engine.kv.state.snapshot_codec import (
    END,
    HEAD,
    HISTORY,
    LEASES,
    RELEASED,
    SCANS,
    SESSIONS,
    pack_chunk,
    unpack_chunk,
)
from engine.sansio import Nanos

MICROSECOND: Nanos = 1000
CLOCK_MIN: Nanos = 1_767_225_600 * 1_000_000_000
"""Start of the year 2026, in nanoseconds since 1970. A system clock that shows an earlier time is
assumed to be unset."""


def bump_revisions(chunks: Iterable[bytes], now: Nanos) -> Iterator[bytes]:
    """Rewrite the chunks of a snapshot for a new cluster: raise its revision, time and lease ids,
    and drop its sessions, event history and scans. `now` is the time since 1970.

    Raises RefusedError if the clock of this machine is behind the cluster of the backup, or if the
    backup has a newer format level.
    """
    offset = 0
    for chunk in chunks:
        kind = chunk[0]
        if kind in (RELEASED, SESSIONS, HISTORY, SCANS):
            continue
        if kind not in (HEAD, LEASES, END):
            yield chunk
            continue
        content = unpack_chunk(chunk)
        if kind == HEAD:
            check_level(content[0])
            level, group, old_revision, time, digest, _, _, greatest, limits = content
            revision = now // MICROSECOND
            if now < max(CLOCK_MIN, time) or revision <= old_revision:
                raise RefusedError(
                    "The clock of this machine is behind the old store, and the new one must not "
                    "repeat its revisions: set the clock first."
                )
            offset = now - time
            # A client may have chosen a lease id that is greater than the clock.
            greatest = revision if greatest < revision else greatest + revision
            head = level, group, revision, now, digest, revision, now, greatest, limits
            yield pack_chunk(HEAD, head)
        elif kind == LEASES:
            rows = [(id_, ttl, _shift_deadline(deadline, offset)) for id_, ttl, deadline in content]
            yield pack_chunk(LEASES, rows)
        else:
            yield pack_chunk(END, (content[0], 0, 0, *content[3:]))


def _shift_deadline(deadline: Nanos, offset: Nanos) -> Nanos:
    """Shift a lease's deadline by `offset`, the jump of the store's clock, so that its remaining
    time stays the same. A revoked lease stays revoked."""
    return deadline if deadline == REVOKED else deadline + offset
