"""Failure tracker: decides whether the computer or the current record caused a worker's death.

If a worker is killed from outside (SIGKILL, SIGTERM), its input is probably not the cause: its task
is retried, up to `DEATHS_MAX` times. If a crash (such as SIGSEGV) happens `CRASHES_MAX` times at
the same record, that record is the cause. The same is true of an exit (`os._exit`, or `exit` in a C
library) that happens `EXITS_MAX` times in a row at the same record. A record is one of `map`, or a
key of `reduce`.
"""

from __future__ import annotations

from collections import Counter

from engine.mapreduce.scheduling.attempts import REDUCE

DEATHS_MAX = 20
"""Deaths of workers with the same task before the job fails. Of consecutive exits at one record,
only the first one counts here."""
CRASHES_MAX = 4
"""Crashes at one record before it counts as bad. Hadoop allows a task as many
(mapreduce.map.maxattempts), and it is enough to rule out a coincidence with another fault of the
computer."""
EXITS_MAX = 15
"""Consecutive exits at one record before it counts as bad. A job may exit at random: the crashing
application of MIT's labs does so in every third call, whatever the record, and must finish all the
same. The chance of fifteen in a row is one in 14 million; of four it would be one in 81."""
BAD_FILES_MAX = 5
"""Limit of missing or damaged accepted files per task, during the life of one coordinator. A disk
that loses more would not keep the output either. Files lost in a power failure do not count, since
that also ends the coordinator."""
SPAWN_FAILURES_MAX = 5
"""Processes in a row that end before they join: the job cannot be imported, or there is no memory.
"""

# SIGHUP, SIGINT, SIGKILL, SIGPIPE, SIGALRM, SIGTERM: sent from outside the process.
_EXTERNAL_SIGNALS = frozenset({1, 2, 9, 13, 14, 15})
_SIGNAL_NAMES = {4: "SIGILL", 5: "SIGTRAP", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 11: "SIGSEGV"}

TaskKey = tuple[str, int]
"""(kind, split or partition)"""


def is_crash(code: int) -> bool:
    """Return whether the exit code (minus the signal) is that of a crash in the process itself."""
    return code < 0 and -code not in _EXTERNAL_SIGNALS


def was_killed(code: int) -> bool:
    """Return whether the process was ended from outside."""
    return -code in _EXTERNAL_SIGNALS


def describe_exit(code: int) -> str:
    """Return the signal's name or the exit code, for messages."""
    if code < 0:
        return _SIGNAL_NAMES.get(-code, f"signal {-code}")
    return f"exit code {code}"


class FailureTracker:
    """Counts deaths and bad files by task, and crashes and exits by record; has the records to
    skip."""

    def __init__(self, skip_bad: int) -> None:
        self._skip_bad = skip_bad
        self._deaths: Counter[TaskKey] = Counter()
        self._bad_files: Counter[TaskKey] = Counter()
        self._crashes: dict[TaskKey, Counter[int]] = {}
        self._exits: dict[TaskKey, tuple[int, int]] = {}
        """(record of the last exit, number of consecutive exits there)"""
        self._skipped_records: dict[TaskKey, tuple[int, ...]] = {}

    @property
    def skipped_count(self) -> int:
        """Return the number of records and keys to skip because they crash workers or take too
        long."""
        return sum(map(len, self._skipped_records.values()))

    def skipped_records(self, kind: str, item: int) -> tuple[int, ...]:
        """Return the records of this task to skip, ascending."""
        return self._skipped_records.get((kind, item), ())

    def record_death(self, kind: str, item: int) -> bool:
        """Count a death during this task; return whether the limit is exceeded."""
        self._deaths[kind, item] += 1
        return self._deaths[kind, item] > DEATHS_MAX

    def record_bad_file(self, kind: str, item: int) -> bool:
        """Count a missing or damaged file of this task; return whether the limit is exceeded."""
        self._bad_files[kind, item] += 1
        return self._bad_files[kind, item] > BAD_FILES_MAX

    def record_crash(self, kind: str, item: int, record: int) -> bool:
        """Count a crash at this record; return whether the record is the cause.

        A record that is already skipped is not: the progress page was out of date.
        """
        if record in self.skipped_records(kind, item):
            return False
        crashes = self._crashes.setdefault((kind, item), Counter())
        crashes[record] += 1
        return crashes[record] >= CRASHES_MAX

    def record_exit(self, kind: str, item: int, record: int) -> int:
        """Count an exit at this record; return the number of consecutive ones.

        At `EXITS_MAX`, the record is the cause. An exit at another record of the task shows that
        this one can be processed, so its count starts again at 1.
        """
        if record in self.skipped_records(kind, item):
            return 0
        last, count = self._exits.get((kind, item), (record, 0))
        count = count + 1 if last == record else 1
        self._exits[kind, item] = record, count
        return count

    def reset_exits(self, kind: str, item: int) -> None:
        """Reset the exit count of a task that a worker has finished."""
        self._exits.pop((kind, item), None)

    def skip_record(self, kind: str, item: int, record: int) -> bool:
        """Skip a bad record from now on; return False if the limit is reached."""
        if record in self.skipped_records(kind, item):
            return True  # a copy of the task has met the same record
        if self.skipped_count >= self._skip_bad:
            return False
        skipped = {*self.skipped_records(kind, item), record}
        self._skipped_records[kind, item] = tuple(sorted(skipped))
        self._deaths.pop((kind, item), None)
        return True

    def reset_keys(self) -> None:
        """Forget crashes and skips of keys, since a rewritten run may change their numbers."""
        for counts in (self._crashes, self._exits, self._skipped_records):
            for task in [task for task in counts if task[0] == REDUCE]:
                del counts[task]
