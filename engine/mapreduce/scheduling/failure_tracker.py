"""Failure tracker: decides whether the computer or the current record caused a worker's death.

If a worker is killed from outside (SIGKILL, SIGTERM), its input is probably not the cause: its task
is retried, up to `DEATHS_MAX` times. If a crash (such as SIGSEGV) happens `CRASHES_MAX` times at
the same record, that record is the cause. The same is true of an exit (`os._exit`, or `exit` in a C
library) that happens `EXITS_MAX` times in a row at the same record. "Record" here means a record of
`map` or a key of `reduce`.

A record that takes all memory gets its workers killed by SIGKILL. But random kills also tend to hit
a slow record, and the signal does not show its sender. So such a record is skipped only when its
task would otherwise fail, and only after a control experiment: no task starts for twice the time
that `KILLS_BEFORE_PAUSE` kills have taken. Random kills would go on during that pause, and hit an
idle worker. Kills for lack of memory would stop, and return with the record.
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
"""Number of workers that may die while they run one task; one more fails the job. If workers exit
several times in a row at the same record, only the first exit counts here."""
CRASHES_MAX = 4
"""Number of crashes at one record after which the record counts as bad. Hadoop allows a task as
many attempts (mapreduce.map.maxattempts), and it is enough to rule out a coincidence with another
fault of the computer."""
EXITS_MAX = 15
"""Consecutive exits at one record before it counts as bad. A job may exit at random: the crashing
application of MIT's labs does so in every third call, whatever the record, and must finish all the
same. The chance of fifteen in a row is one in 14 million; of four it would be one in 81."""
KILLS_BEFORE_PAUSE = 12
"""Number of SIGKILLs at one record after which all tasks are paused, to see whether kills go on
without that record. The intervals between these kills determine the length of the pause."""
BAD_FILES_MAX = 5
"""Number of times that the accepted file of one task may turn out missing or damaged before the job
fails. A disk that loses more would not keep the output either.

The count starts again with each coordinator, so files that are lost in a power failure do not add
up.
"""
SPAWN_FAILURES_MAX = 5
"""Number of worker processes in a row that may end before they have joined; then the job fails. The
usual causes are that the job cannot be imported, or that there is no memory."""

# SIGHUP, SIGINT, SIGKILL, SIGPIPE, SIGALRM, SIGTERM: sent from outside the process.
_EXTERNAL_SIGNALS = frozenset({1, 2, 9, 13, 14, 15})
_SIGKILL = 9
_SIGNAL_NAMES = {4: "SIGILL", 5: "SIGTRAP", 6: "SIGABRT", 7: "SIGBUS", 8: "SIGFPE", 11: "SIGSEGV"}

TaskKey = tuple[str, int]
"""Identifies a task: ("map", number of the split) or ("reduce", number of the partition)."""


class TrackedTask(Record):
    """The task that a worker had when it died."""

    kind: str
    item: int
    describe: Callable[[int | None], str]
    """Function that describes a record of the task for messages, given its number. Given None, it
    describes the whole task."""


class _Kills:
    """The times at which workers were killed by SIGKILL while they processed one particular
    record."""

    def __init__(self) -> None:
        self.times: list[Nanos] = []
        self.pause_ends_at: Nanos | None = None
        """End of the pause in which no task starts, to test whether workers are killed even without
        this record. It is None if there was no pause, or if a worker was killed during the pause,
        which shows that the record is not to blame."""

    def duration(self) -> Nanos:
        """Return the time from the first kill to the last. Each gap between two kills counts as at
        most four times the median gap, since in a longer one the task probably waited in a queue.
        """
        gaps = sorted(later - earlier for earlier, later in pairwise(self.times))
        return sum(min(gap, 4 * gaps[len(gaps) // 2]) for gap in gaps)


def describe_partition(partition: int, record: int | None) -> str:
    """Describe a partition for a message to the user. With `record`, describe the key with that
    number in it."""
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
    """Return whether a process has crashed by its own fault, as with SIGSEGV. A negative `code` is
    the number of the signal."""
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
    """Counts the failures of each task and record, and decides whether to retry, to skip the
    record, or to fail the job.

    The methods `on_…` return the error message with which the job must fail, or "" if the task
    should be retried.
    """

    def __init__(self, skip_bad: int) -> None:
        self._skip_bad = skip_bad
        self._deaths: Counter[TaskKey] = Counter()
        self._bad_files: Counter[TaskKey] = Counter()
        self._crashes: dict[TaskKey, Counter[int]] = {}
        self._exits: dict[TaskKey, tuple[int, int]] = {}
        """For each task: the record at which a worker last exited, and how many workers in a row
        have exited there."""
        self._skipped_records: dict[TaskKey, tuple[int, ...]] = {}
        self._kills: dict[TaskKey, dict[int, _Kills]] = {}
        self._hook_exits: Counter[str] = Counter()
        self.paused_until: Nanos = 0
        """Time until which no task may start, although workers keep running.

        Such a pause follows repeated SIGKILLs at one record. If idle workers are killed too, that
        record is not the cause.
        """

    def on_exit(self, task: TrackedTask, page: Sequence[int], code: int, now: Nanos) -> str:
        """Handle the end of a worker's process during `task`. Return the error message with which
        the job must fail, or "" to retry the task.

        `page` is the last progress that the worker showed, which names the record that it was
        processing.
        """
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
        """Handle a call of the job's code that has exceeded the record timeout. Return the error
        message with which the job must fail, or "" to retry the task."""
        reason, phase = f"took longer than --record-timeout {seconds:g}", page[progress.PHASE]
        if method := progress.TIMED_METHODS.get(phase):
            subject = f"a key, after {task.describe(None)} was read"
        elif method := progress.TIMED_HOOKS.get(phase):
            subject = task.describe(None)
        else:
            return self._skip(task, page, reason)
        return f"{method} {reason} for {subject}; correct the method, or raise the timeout"

    def on_death(self, task: TrackedTask, how: str) -> str:
        """Handle the death of a worker if no record is known to have caused it. Return the error
        message with which the job must fail, or "" to retry the task."""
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
        """Record that a worker was killed while it processed no record.

        If all tasks are paused to see whether the kills stop without a suspect record, this clears
        that record of suspicion, and ends the pause.
        """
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
        """Count the death of a worker during this task. Return whether the task has now had more
        than `DEATHS_MAX`."""
        self._deaths[kind, item] += 1
        return self._deaths[kind, item] > DEATHS_MAX

    def record_bad_file(self, kind: str, item: int) -> bool:
        """Count a missing or damaged file of this task. Return whether the task has now had more
        than `BAD_FILES_MAX`."""
        self._bad_files[kind, item] += 1
        return self._bad_files[kind, item] > BAD_FILES_MAX

    def record_crash(self, kind: str, item: int, record: int) -> bool:
        """Count a worker's crash at this record. Return whether there have been `CRASHES_MAX`, so
        that the record counts as the cause.

        For a record that is being skipped already, return False: the worker cannot have been
        processing it, so its last known position was out of date.
        """
        if record in self.skipped_records(kind, item):
            return False
        crashes = self._crashes.setdefault((kind, item), Counter())
        crashes[record] += 1
        return crashes[record] >= CRASHES_MAX

    def record_exit(self, kind: str, item: int, record: int) -> int:
        """Count that a worker has exited at this record; return how many have done so in a row.

        At `EXITS_MAX`, the record is the cause. An exit at another record of the same task starts
        the count again at 1.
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
        """Mark a bad record to be skipped from now on, and return True. Return False instead if
        `--skip-bad` allows no further record."""
        if record in self.skipped_records(kind, item):
            return True  # a copy of the task has met the same record
        if self.skipped_count >= self._skip_bad:
            return False
        skipped = {*self.skipped_records(kind, item), record}
        self._skipped_records[kind, item] = tuple(sorted(skipped))
        self._deaths.pop((kind, item), None)
        return True

    def reset_keys(self) -> None:
        """Forget which keys have crashed workers or are to be skipped, in all reduce tasks. A key
        is identified by its position in its partition, and that may change when a lost run file is
        written again."""
        for counts in (self._crashes, self._exits, self._kills, self._skipped_records):
            for task in [task for task in counts if task[0] == REDUCE]:
                del counts[task]
