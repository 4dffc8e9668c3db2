"""Benchmark of an external sort: `engine mr run sort` against GNU sort with the same memory.

The input is one file of random lines of 100 printable bytes, which engine sorts both as lines and
as records of a fixed size. It is in the page cache. Each competitor is a whole command from file to
file, and has synced its output when it ends. A synced copy of the input shows the speed of the
disk: `x limit`.

The first output of all is verified line by line: the lines ascend, and the sum of their CRC-32 is
that of the input. Later outputs must have the same size and CRC-32 as this one.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
import random
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import pairwise, starmap
from operator import le
from pathlib import Path

from harness import system_info
from harness.rounds import Competitor
from harness.workload import evict, make_parser

from jobs import competitors, inputs, report
from jobs.competitors import PEERS, Inputs
from jobs.table_workload import TableWorkload

RECORD_BYTES = 100
CHARACTERS = bytes(range(ord("0"), ord("0") + 64))
PRINTABLE = CHARACTERS * 4
"""Table for `bytes.translate` that maps random bytes to printable characters."""
CHUNK_RECORDS = 100_000


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=3)
    add = parser.add_argument
    add("--size", default="2G", help="of the input (default %(default)s)")
    add("--memory", type=int, default=256, help="MiB in all (default %(default)s)")
    add("--workers", type=int, default=2, help="processes or threads (default %(default)s)")
    add("--only", default="", help="competitors whose name contains one of these, by comma")
    add("--patience", type=float, default=40, help="seconds for the rounds of a competitor")
    add("--timeout", type=float, default=300, help="seconds after which a run is stopped")
    add("--quick", action="store_true", help="50 MB and one round, to test the programs")
    options = parser.parse_args()
    options.only = [word.strip() for word in options.only.split(",") if word.strip()]
    if options.quick:
        options.size, options.rounds = "50M", 1
    return options


def write_input(path: Path, records: int) -> int:
    """Write random lines. Returns the sum of their checksums."""
    generator, total = random.Random(inputs.SEED), 0
    with path.open("wb") as file:
        for done in range(0, records, CHUNK_RECORDS):
            count = min(CHUNK_RECORDS, records - done)
            chunk = bytearray(generator.randbytes(count * RECORD_BYTES).translate(PRINTABLE))
            chunk[RECORD_BYTES - 1 :: RECORD_BYTES] = b"\n" * count
            total += sum(map(zlib.crc32, bytes(chunk).split()))
            file.write(chunk)
    evict([path])  # which syncs it, so that no measured run has to wait for that
    return total


def read_chunks(paths: Iterable[Path]) -> Iterator[bytes]:
    for path in paths:
        with path.open("rb") as file:
            yield from iter(partial(file.read, CHUNK_RECORDS * RECORD_BYTES), b"")


class Verifier:
    """Checks that an output is the sorted input, given the input's size and the sum of its lines'
    checksums."""

    def __init__(self, size: int, checksum_sum: int) -> None:
        self.size, self.checksum_sum = size, checksum_sum
        self.verified: int | None = None
        """CRC-32 of the sorted input, once an output has been verified."""

    def check(self, paths: Sequence[Path]) -> str:
        """Check that the files contain the input's lines in sorted order. Return "equal", or a
        description of the difference."""
        if (size := sum(path.stat().st_size for path in paths)) != self.size:
            return f"differs: {size} bytes instead of {self.size}"
        crc = 0
        for chunk in read_chunks(paths):
            crc = zlib.crc32(chunk, crc)
        if crc == self.verified:
            return "equal"
        last, total = b"", 0
        for chunk in read_chunks(paths):
            lines = chunk.removesuffix(b"\n").split(b"\n")
            if not all(starmap(le, pairwise([last, *lines]))):
                return "differs: it is not sorted"
            last, total = lines[-1], total + sum(map(zlib.crc32, lines))
        if total != self.checksum_sum:
            return "differs: it has other lines"
        self.verified = crc
        return "equal"


class Sort(TableWorkload):
    """The benchmark of sorting, whose result is a single table."""

    verifier: Verifier

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.given = Inputs((work / "input",), Path())

    def generate(self) -> None:
        records = inputs.parse_size(self.options.size) // RECORD_BYTES
        self.verifier = Verifier(records * RECORD_BYTES, write_input(self.given.paths[0], records))

    def execute(self) -> None:
        options, size = self.options, self.verifier.size
        fixed = ("--set", f"record_bytes={RECORD_BYTES}")
        offers: list[competitors.Candidate] = [
            ("engine, lines", partial(self.engine, "engine, lines")),
            ("engine, records", partial(self.engine, "engine, records", *fixed)),
            ("GNU sort", self.gnu_sort),
            ("synced copy", self.copy),
        ]
        rows = self.compete(offers, self.given)
        about = (
            f"{size // RECORD_BYTES:,} random records of {RECORD_BYTES} bytes;"
            f" {options.workers} workers or threads with {options.memory} MiB together."
        )
        title, figures = f"sort, {inputs.size_name(size)}", {"memory": options.memory << 20}
        self.add_table(report.Table("sort", title, about, rows, figures))

    def engine(self, name: str, *flags: str) -> Competitor:
        workers = self.options.workers
        memory = f"{self.options.memory // workers}M"
        ours = competitors.job("sort", workers, self.given, "--memory", memory, *flags)
        return ours._replace(
            name=name, check=lambda folder: self.verifier.check(competitors.output_parts(folder))
        )

    def gnu_sort(self) -> Competitor | str:
        if "GNU" not in system_info.output(["sort", "--version"]):
            return "`sort` is not that of GNU coreutils"
        program = ["/bin/sh", str(PEERS / "gnu_sort.sh"), f"{self.options.memory}M"]
        return Competitor(
            name="GNU sort",
            kind="peer",
            workers=self.options.workers,
            command=competitors.program_command(program, self.options.workers, self.given),
            check=lambda folder: self.verifier.check([folder / "answer"]),
        )

    def copy(self) -> Competitor:
        command = ["dd", f"if={self.given.paths[0]}", "bs=1048576", "conv=fsync"]
        return Competitor("synced copy", "limit", 1, lambda to: [*command, f"of={to / 'answer'}"])


def main() -> int:
    return Sort.main("sort", parse())
