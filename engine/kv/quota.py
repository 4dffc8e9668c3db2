"""The storage quota as operators see it: its values in a replica's status, and the formatting of
sizes."""

from __future__ import annotations

from collections.abc import Mapping

from engine.record import Record

WARNING_PERCENT = 80
MOVE_PERCENT = 90
"""A group accepts incoming shards only while it uses less than this percentage of its quota. The
remainder is left for writes."""
BY_DISK = "disk"
"""Marker at the end of the answer that refuses a write beyond the quota, if a small disk has
lowered the quota."""
DISK_QUOTA_MIN = 1 << 20
"""Smallest quota that a lack of disk space can impose. The log keeps a reserve of the same size."""
UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


class QuotaFigures(Record):
    """Quota of a replica and its use. Each field is reported under the same name in
    `Status.figures`."""

    quota_bytes: int
    quota_used_bytes: int
    """Size of the keys, records and sessions of all shards, including shards that are moving in or
    out."""
    quota_by_memory: int
    """1 if the quota is lowered because a replica of the group has too little memory."""
    quota_full: int
    """1 while writes are refused."""
    quota_by_disk: int = 0
    """1 if the quota is lowered because a replica of the group has too little disk space."""

    @property
    def percent(self) -> int:
        return 100 * self.quota_used_bytes // self.quota_bytes if self.quota_bytes else 100

    @property
    def state(self) -> str:
        """Return "ok", "warning" or "full"."""
        if self.quota_full:
            return "full"
        return "warning" if self.percent >= WARNING_PERCENT else "ok"

    def describe(self) -> str:
        """Return the quota for people, such as `1.7 MiB of 2.0 MiB (85 %, nearly full)`."""
        notes = [f"{self.percent} %"]
        notes += {"ok": [], "warning": ["nearly full"], "full": ["full"]}[self.state]
        if self.quota_by_memory:
            notes.append("limited by memory")
        if self.quota_by_disk:
            notes.append("limited by the disk")
        used, quota = format_size(self.quota_used_bytes), format_size(self.quota_bytes)
        return f"{used} of {quota} ({', '.join(notes)})"

    def in_refusal(self) -> tuple[int, int] | tuple[int, int, str]:
        """Return the fields that the leader appends when it refuses a write beyond the quota: the
        used bytes, the quota, and `BY_DISK` if the disk has lowered the quota."""
        sizes = self.quota_used_bytes, self.quota_bytes
        return (*sizes, BY_DISK) if self.quota_by_disk else sizes

    def as_json(self) -> dict[str, object]:
        return {
            "bytes": self.quota_bytes,
            "used_bytes": self.quota_used_bytes,
            "limited_by_memory": bool(self.quota_by_memory),
            "limited_by_disk": bool(self.quota_by_disk),
            "state": self.state,
        }


def quota_of(figures: Mapping[str, int]) -> QuotaFigures | None:
    """Extract the quota values from a replica's `Status.figures`. Return None if it reports none,
    like a replica of `engine raft`."""
    if "quota_bytes" not in figures:
        return None
    return QuotaFigures(*[figures.get(name, 0) for name in QuotaFigures._fields])


def is_near(used: int, limit: int) -> bool:
    """Return whether `used` has reached `WARNING_PERCENT` of `limit`, so that the operator should
    be warned."""
    return used > 0 and 100 * used >= WARNING_PERCENT * limit


def format_size(size: float) -> str:
    """Format a number of bytes with a binary unit, such as "1.5 MiB"."""
    unit, *larger = UNITS
    while size >= 1024 and larger:
        size /= 1024
        unit, *larger = larger
    return f"{size:.{0 if unit == 'B' else 1}f} {unit}"
