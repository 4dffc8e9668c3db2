"""Failure tracker: decides whether the computer or the current record caused a worker's death.

If a worker is killed from outside (SIGKILL, SIGTERM), its input is probably not the cause: its task
is retried, up to `DEATHS_MAX` times. If a crash (such as SIGSEGV) happens `CRASHES_MAX` times at
the same record, that record is the cause. The same is true of an exit (`os._exit`, or `exit` in a C
library) that happens `EXITS_MAX` times in a row at the same record. A record is one of `map`, or a
key of `reduce`.

A record that takes all memory gets its workers killed by SIGKILL. But a slow record is also where
random kills land, and the signal does not show its sender. So such a record is skipped only when
its task would otherwise fail, and only after a control experiment: no task starts for twice the
time that `KILLS_BEFORE_PAUSE` kills have taken. Random kills go on meanwhile and hit an idle
worker; those for memory stop, and come back with the record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise

from engine.mapreduce import progress
from engine.mapreduce.scheduling.attempts import REDUCE
from engine.record import Record
from engine.sansio import Nanos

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
KILLS_BEFORE_PAUSE = 12
"""Kills at one record before the control experiment; they measure how often kills come."""
BAD_FILES_MAX = 5
"""Limit of missing or damaged accepted files per task, during the life of one coordinator. A disk
that loses more would not keep the output either. Files lost in a power failure do not count, since
that also ends the coordinator."""
SPAWN_FAILURES_MAX = 5
"""Processes in a row that end before they join: the job cannot be imported, or there is no memory.
"""

# SIGHUP, SIGINT, SIGKILL, SIGPIPE, SIGALRM, SIGTERM: sent from outside the process.
_EXTERNAL_SIGNALS = frozenset({1, 2, 9, 13, 14, 15})
_SIGKILL = 9
_SIGNAL_NAMES = {4: "SIGILL", 5: "SIGTRAP", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 11: "SIGSEGV"}

TaskKey = tuple[str, int]
"""(kind, split or partition)"""


class TrackedTask(Record):
    """The task that a worker had when it died."""

    kind: str
    item: int
    describe: Callable[[int | None], str]
    """(one of its records, or None for the whole task) -> text for messages"""


class _Kills:
    """The kills of workers at one record."""

    def __init__(self) -> None:
        self.times: list[Nanos] = []
        self.pause_ends_at: Nanos | None = None
        """End of its control experiment; None if there was none, or a kill has refuted it."""

    def duration(self) -> Nanos:
        """Return the time that the kills have taken, without long waits of the task in a queue."""
        gaps = sorted(later - earlier for earlier, later in pairwise(self.times))
        return sum(min(gap, 4 * gaps[len(gaps) // 2]) for gap in gaps)


def describe_partition(partition: int, record: int | None) -> str:
    """Return a partition, or one of its keys by its number, for messages."""
    what = f"partition {partition} of the output"
    return what if record is None else f"record {record} of {what}"


def _describe_record(task: TrackedTask, page: Sequence[int]) -> str:
    if task.kind == REDUCE and (key := progress.key_text(page)):
        return f"key {key} of {task.describe(None)}"
    member = "" if task.kind == REDUCE else progress.member_text(page)
    is_batch, record = divmod(page[progress.RECORD] - 1, progress.WHOLE_BATCH)
    text = task.describe(record) + member
    return f"a row in the batch from {text}" if is_batch > 0 else text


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
    skip. The methods `on_…` return the sentence with which the job fails, or "" for a retry."""

    def __init__(self, skip_bad: int) -> None:
        self._skip_bad = skip_bad
        self._deaths: Counter[TaskKey] = Counter()
        self._bad_files: Counter[TaskKey] = Counter()
        self._crashes: dict[TaskKey, Counter[int]] = {}
        self._exits: dict[TaskKey, tuple[int, int]] = {}
        """(record of the last exit, number of consecutive exits there)"""
        self._skipped_records: dict[TaskKey, tuple[int, ...]] = {}
        self._kills: dict[TaskKey, dict[int, _Kills]] = {}
        self._hook_exits: Counter[str] = Counter()
        self.paused_until: Nanos = 0
        """Time before which workers must run, but get no task."""

    def on_exit(self, task: TrackedTask, page: Sequence[int], code: int, now: Nanos) -> str:
        """Handle the end of a worker's process, whose last progress page is `page`."""
        how, record = describe_exit(code), page[progress.RECORD] - 1
        if page[progress.PHASE] in progress.HOOK_PHASES:
            return self._on_exit_in_hook(task, page[progress.PHASE], code)
        if not progress.shows_record(page):
            if was_killed(code):
                self.record_idle_kill(now)
        elif code == -_SIGKILL:
            return self._on_kill(task, page, now)
        elif is_crash(code):
            if self.record_crash(task.kind, task.item, record):
                return self._skip(task, page, f"ended {CRASHES_MAX} workers by {how}")
        elif not was_killed(code):
            exits = self.record_exit(task.kind, task.item, record)
            if exits >= EXITS_MAX:
                return self._skip(task, page, f"ended {EXITS_MAX} workers in a row with {how}")
            if exits > 1:
                return ""
        return self.on_death(task, how)

    def on_timeout(self, task: TrackedTask, page: Sequence[int], seconds: float) -> str:
        """Handle a call that has exceeded the record timeout; see `progress.is_timed`."""
        reason, phase = f"took longer than --record-timeout {seconds:g}", page[progress.PHASE]
        if method := progress.TIMED_METHODS.get(phase):
            subject = f"a key, after {task.describe(None)} was read"
        elif method := progress.TIMED_HOOKS.get(phase):
            subject = task.describe(None)
        else:
            return self._skip(task, page, reason)
        return f"{method} {reason} for {subject}; correct the method, or raise the timeout"

    def on_death(self, task: TrackedTask, how: str) -> str:
        """Handle a death that no record is known to have caused."""
        if not self.record_death(task.kind, task.item):
            return ""
        return (
            f"{DEATHS_MAX + 1} workers died with {task.describe(None)} assigned (the last: {how})"
        )

    def _on_exit_in_hook(self, task: TrackedTask, phase: int, code: int) -> str:
        name, how = progress.HOOK_PHASES[phase], describe_exit(code)
        if was_killed(code):
            text = self.on_death(task, f"{how} in {name}")
            return f"{text}; if memory ran out, use fewer --workers" if text else ""
        what = f"{name} for {task.describe(None)}" if phase in progress.TIMED_HOOKS else name
        self._hook_exits[what] += 1
        if self._hook_exits[what] < CRASHES_MAX:
            return ""
        return f"{what} ended {CRASHES_MAX} workers (the last: {how}); correct the method"

    def _on_kill(self, task: TrackedTask, page: Sequence[int], now: Nanos) -> str:
        of_task = self._kills.setdefault((task.kind, task.item), {})
        kills = of_task.setdefault(page[progress.RECORD] - 1, _Kills())
        kills.times.append(now)
        failure = self.on_death(task, describe_exit(-_SIGKILL))
        if len(kills.times) < KILLS_BEFORE_PAUSE:
            return failure
        can_skip = self.skipped_count < self._skip_bad
        if not failure:
            if can_skip and kills.pause_ends_at is None:
                kills.pause_ends_at = now + 2 * kills.duration()
                self.paused_until = max(self.paused_until, kills.pause_ends_at)
            return ""
        reason = f"had {len(kills.times)} workers killed by signal 9"
        if not can_skip or (kills.pause_ends_at is not None and kills.pause_ends_at <= now):
            return self._skip(task, page, f"{reason}, as happens when memory runs out")
        return (
            f"{_describe_record(task, page)} {reason}, but is not skipped, since other workers "
            "died too; check the free memory, and what else kills processes"
        )

    def record_idle_kill(self, now: Nanos) -> None:
        """End the control experiments that are running, since no record has caused this kill."""
        self.paused_until = 0
        for kills in (kills for of_task in self._kills.values() for kills in of_task.values()):
            if kills.pause_ends_at is not None and now < kills.pause_ends_at:
                kills.pause_ends_at = None

    def _skip(self, task: TrackedTask, page: Sequence[int], reason: str) -> str:
        if self.skip_record(task.kind, task.item, page[progress.RECORD] - 1):
            return ""
        advice = f"--skip-bad {self.skipped_count + 1} would skip it"
        return f"{_describe_record(task, page)} {reason}; {advice}"

    @property
    def skipped_count(self) -> int:
        """Return the number of records and keys to skip because they crash workers or take too
        long."""
        numbers = (number for some in self._skipped_records.values() for number in some)
        return sum(number < progress.WHOLE_BATCH for number in numbers)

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
        for counts in (self._crashes, self._exits, self._kills, self._skipped_records):
            for task in [task for task in counts if task[0] == REDUCE]:
                del counts[task]
