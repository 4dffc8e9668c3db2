"""Features of `Job` through `run`: types, counters, secondary sort, total order, shipped files."""

from __future__ import annotations

import os
import re
import signal
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from random import Random

import pytest
from mapreduce.corpora import write_lines

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.kernels.shuffle import LargeGroup
from engine.mapreduce import Job, progress, run
from engine.mapreduce.execution.python_executor import PythonExecutor


def numbers(count=30_000):
    random = Random(1)
    return [int(random.gauss(0, 10_000)) for _ in range(count)]


def first_time(name):
    """Return True in the first call of all processes."""
    try:
        os.close(os.open(name, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


def files_of(out):
    paths = sorted(Path(out).glob("mr-out-*"), key=lambda path: int(path.name[7:]))
    return [path.read_text() for path in paths]


class Count(Job):
    def map(self, document, line):
        yield int(line), 1

    def reduce(self, number, ones):
        yield number, sum(ones)


# --- types ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Day:
    shop: int
    day: date


def test_keys_and_values_have_their_types_in_combine_reduce_and_the_result():
    def pair(number):
        key = Day(number % 3, date(2026, 1, 1) + timedelta(number % 5))
        return key, (Decimal(number) / 100, {number % 4})

    class Sales(Job):
        def map(self, document, line):
            yield pair(int(line))

        def combine(self, day, sales):
            yield day, (sum(a for a, _ in sales), set().union(*(kinds for _, kinds in sales)))

        reduce = combine

    groups = defaultdict(list)
    for key, value in map(pair, numbers(12_000)):
        groups[key].append(value)
    wanted = dict(next(Sales().reduce(*group)) for group in groups.items())
    assert dict(run(Sales, write_lines(numbers(12_000)), workers=2)) == wanted


# --- counters ------------------------------------------------------------------------------------


class Counted(Count):
    def map(self, document, line):
        self.increment("records")
        self.increment("sum", int(line))
        yield from super().map(document, line)

    def reduce(self, number, ones):
        self.increment("keys")
        yield from super().reduce(number, ones)


def test_counters_count_once_when_workers_are_killed():
    given = numbers()

    class Dies(Counted):
        def map(self, document, line):
            yield from super().map(document, line)
            if int(line) == given[-5] and first_time("map"):
                os.kill(os.getpid(), signal.SIGKILL)

        def reduce(self, number, ones):
            yield from super().reduce(number, ones)
            if number > 0 and first_time("reduce"):
                os.kill(os.getpid(), signal.SIGKILL)

    result = run(Dies, write_lines(given), workers=2)
    assert os.path.exists("map")
    assert os.path.exists("reduce")
    assert result.counters == {"keys": len(set(given)), "records": len(given), "sum": sum(given)}
    assert dict(result) == Counter(given)


def test_skipped_records_and_keys_add_nothing_to_counters():
    class Picky(Counted):
        def reduce(self, number, ones):
            yield from super().reduce(number, ones)
            assert number != 2

    result = run(Picky, write_lines([1, "x", 2, 3]), skip_bad=2)
    assert result.counters == {"keys": 2, "records": 3, "sum": 6}
    assert (dict(result), result.summary.skipped) == ({1: 1, 3: 1}, 2)
    assert re.search(
        r"in.txt: record at byte 2: map: ValueError: .* \('x'\)$", result.summary.samples[0]
    )


def test_finished_job_has_its_counters_when_resumed():
    first = run(Counted, write_lines([1, 2]), out="out")
    assert run(Counted, "in.txt", out="out", resume=True).counters == first.counters != {}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (lambda line: (5,), "takes a str and an int"),
        (lambda line: ("a", 0.5), "takes a str and an int"),
        (lambda line: (line,), "at most 1000 counters"),
        (lambda line: ("a", 2**62), "counter 'a' is beyond 64 bits"),
    ],
)
def test_wrong_counter_is_an_error_of_its_record(arguments, message):
    class Wrong(Count):
        def map(self, document, line):
            self.increment(*arguments(line))
            yield line, 1

    with pytest.raises(JobFailed, match=f"in map, for the record at .*{message}"):
        run(Wrong, write_lines(range(1001)))


# --- secondary sort ------------------------------------------------------------------------------


@pytest.mark.parametrize("memory", [1 << 20, None], ids=["on-disk", "in-memory"])
def test_secondary_sort_is_stable_and_can_be_read_again(memory):
    class ByNumber(Job):
        def map(self, document, line):
            position, number = map(int, line.split())
            yield position % 2, (number, position)

        def secondary_sort(self, value):
            return value[0] / 7

        def reduce(self, key, values):
            yield key, (type(values) is LargeGroup, len(values), values[-1], [*values], [*values])

    rows = list(enumerate(numbers()))
    result = run(ByNumber, write_lines(f"{a} {b}" for a, b in rows), memory=memory, reducers=1)
    for key in (0, 1):
        wanted = sorted((number, position) for position, number in rows[key::2])
        assert dict(result)[key] == (bool(memory), len(wanted), wanted[-1], wanted, wanted)


def test_secondary_sort_by_the_values_themselves():
    class Sorted(Job):
        secondary_sort = True

        def map(self, document, line):
            yield None, (float(line), date(2026, 1, 1))

        def reduce(self, key, values):
            yield key, [number for number, _ in values]

    assert list(run(Sorted, write_lines([2.5, -1, 10]))) == [(None, [-1, 2.5, 10])]


# --- total order ---------------------------------------------------------------------------------


class Sort(Count):
    total_order = True


def test_total_order_gives_sorted_files_of_similar_size_for_any_workers():
    given = numbers()
    run(Sort, write_lines(given), out="one", workers=1, reducers=12)
    run(Sort, "in.txt", out="three", workers=3, reducers=12)
    files = files_of("one")
    assert files == files_of("three")
    assert "".join(files).splitlines() == [f"{k} {n}" for k, n in sorted(Counter(given).items())]
    records = [sum(int(line.split()[1]) for line in text.splitlines()) for text in files]
    assert max(records) < 1.3 * min(records)


@pytest.mark.parametrize("given", [[], [7] * 100, list(range(20_000)), [3, 1]], ids=len)
def test_total_order_of_unusual_inputs(given):
    assert list(run(Sort, write_lines(given))) == sorted(Counter(given).items())


@pytest.mark.parametrize("fault", ["raise", "crash", "hang"])
def test_bad_record_in_the_sample_is_left_to_its_task(fault):
    own = os.getpid()

    class Poisoned(Sort):
        def map(self, document, line):
            if line == "2" and os.getpid() != own:
                if fault == "hang":
                    signal.pause()
                os._exit(3) if fault == "crash" else int("x")
            yield int(line), 1

    timeout = 0.5 if fault == "hang" else None
    result = run(Poisoned, write_lines([3, 2, 1]), record_timeout=timeout, on="inline")
    assert list(result) == [(1, 1), (2, 1), (3, 1)]


def test_killed_sampler_gives_the_same_files():
    class Killed(Sort):
        def map(self, document, line):
            if first_time("killed"):
                os.kill(os.getpid(), signal.SIGKILL)
            yield int(line), 1

    run(Killed, write_lines(numbers()), out="first")
    run(Killed, "in.txt", out="second")
    assert files_of("first") == files_of("second")


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["combine", "partition", "secondary_sort", "reduce", "line"])
def test_error_names_file_line_method_and_key(method):
    def broken(self, *arguments):
        return 1 / 0

    line = broken.__code__.co_firstlineno + 1
    message = f"test_job_model.py, line {line}, in {method}, for key 7: ZeroDivisionError"
    job = type("Broken", (Count,), {method: broken, "__module__": __name__})
    with pytest.raises(JobFailed, match=message):
        run(job, write_lines([7, 7]), out="o")


def test_error_in_map_names_the_line_of_the_input():
    with pytest.raises(JobFailed, match=r"record at byte 4 of .*in.txt \(line 3: 'x'\)"):
        run(Count, write_lines([1, 2, "x"]))


@pytest.mark.parametrize(
    ("attributes", "error", "message"),
    [
        ({"total_order": True, "partition": lambda *_: 0}, UsageError, "remove it or partition"),
        ({"secondary_sort": "time"}, UsageError, "secondary_sort must be a method"),
        ({"shipped_files": "stop.txt"}, UsageError, "must be a list"),
        ({"shipped_files": 3}, UsageError, "rename an attribute of your own"),
        ({"shipped_files": [3]}, UsageError, "rename an attribute of your own"),
        ({"shipped_files": ["stop.txt"]}, NotFoundError, "stop.txt: this shipped file"),
    ],
)
def test_wrong_attribute_is_refused(attributes, error, message):
    with pytest.raises(error, match=message):
        run(type("Wrong", (Count,), {**attributes, "__module__": __name__}), write_lines([1]))


def test_only_shipped_files_have_a_path():
    class Ships(Count):
        shipped_files = ("jobs",)

    assert Ships.shipped_path("jobs/join.py") == str(Path(__file__).parent / "jobs/join.py")
    with pytest.raises(ValueError, match="add it to `shipped_files`"):
        Ships.shipped_path("jobs.txt")


# --- output formats ------------------------------------------------------------------------------


def test_job_with_its_own_line_keeps_its_own_output_format():
    class Own(Count):
        output_format = "hex"

        def line(self, number, count):
            return f"{self.output_format} {number:x}"

    assert list(run(Own, write_lines([255]), out="out")) == ["hex ff"]


def test_pair_that_does_not_fit_the_format_is_an_error_of_reduce():
    class Odd(Count):
        def reduce(self, number, ones):
            yield number, 1j

    line = Odd.reduce.__code__.co_firstlineno + 1
    with pytest.raises(JobFailed, match=f"model.py, line {line}, in reduce, for key 7: complex"):
        run(Odd, write_lines([7]))


def test_record_timeout_does_not_apply_to_the_conversion_of_a_file(monkeypatch):
    def convert(executor, path):
        seen.append(executor.page[progress.RECORD])

    seen = []
    monkeypatch.setattr(PythonExecutor, "_convert", convert)
    run(Count, write_lines([7]), reducers=1, on="inline")
    assert seen == [0]
