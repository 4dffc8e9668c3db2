"""Benchmark of word count on realistic inputs: many files, archives, records, other alphabets.

Each row is measured in rounds of its own, together with its peers and with a baseline called *P*:
engine's word count of the same text in a few plain files (for other alphabets, of as many bytes).
All are whole commands on a warm page cache. `cat` and the decoders discard their output, and as
many of them run at a time as there are workers and files. `corpus_forms.py` describes the inputs.

Every output is compared with the generator's exact counts, or with the result of a few lines of
plain Python. A wrong output has no ratio. The exit code is 1 if an output of engine was wrong; a
missed target is only reported.
"""

from __future__ import annotations

import argparse
import os
import shutil
from collections.abc import Callable, Iterable, Sequence
from functools import cache, cached_property, partial
from pathlib import Path

from harness import system_info
from harness.rounds import Competitor, Result, Rounds, run_rounds
from harness.targets import Target
from harness.workload import engine_command, make_parser

from jobs import competitors, inputs, report
from jobs import corpus_forms as forms
from jobs.competitors import PEERS, Inputs
from jobs.expected_output import compare
from jobs.footprint import Footprint
from jobs.inputs import Corpus, parse_size, size_name
from jobs.report import MB
from jobs.table_workload import TableWorkload

BOOK_BYTES = 20_000
LARGE_BOOK_BYTES = 125_000
LARGE_BYTES_PER_FILE = 10_000
"""The row "million" creates one file for every this many bytes of `--large-size`."""
DECODERS = {"gz": ("igzip", "isal"), "zst": ("zstd", "zstd")}
"""For each suffix of compressed files, the program that decompresses them, and the package that has
it."""


@cache
def expected_fingerprint(path: Path) -> int:
    return fingerprint([path])


def fingerprint(paths: Iterable[Path]) -> int:
    """Return a hash of the lines that is independent of their order: sorting takes far longer."""
    return sum(sum(map(hash, path.read_bytes().splitlines())) for path in paths)


def check_answer(expected: Path, folder: Path) -> str:
    """Compare a competitor's output in `folder` with the expected file. Return "equal", or a
    description of the difference."""
    answer = folder / "answer"
    parts = [answer] if answer.is_file() else competitors.output_parts(folder)
    is_equal = fingerprint(parts) == expected_fingerprint(expected)
    return "equal" if is_equal else compare(parts, expected)


def check_table(expected: Path, folder: Path) -> str:
    """Check the table that `engine count` wrote. Rows for numbers, such as 1837, are ignored,
    because the generator does not count them as words."""
    rows = (line.split(b"\t") for line in (folder / "table.tsv").read_bytes().splitlines()[1:])
    lines = (b"%b %b\n" % (row[0], row[1]) for row in rows if not row[0][:1].isdigit())
    (folder / "answer").write_bytes(b"".join(lines))
    return check_answer(expected, folder)


def seconds(row: Result | None) -> float | None:
    """Return the median time, or None if the competitor is missing, failed or was wrong."""
    return row.wall if row and row.answer in ("equal", "n/a") else None


def with_seconds(name: str, wall: float | None) -> str:
    return name if wall is None else f"{name} {wall:.3f} s"


class Corpora(TableWorkload):
    """Benchmark that prints a table of timings for each workload in `ROWS`. Each workload generates
    its input files when it starts."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.data = options.folder.resolve() / "corpora"
        self.goals: list[Target] = []

    def targets(self) -> tuple[Target, ...]:
        return tuple(self.goals)

    def execute(self) -> None:
        for name in self.options.only:
            try:
                self.row(name)
            except ModuleNotFoundError as error:
                self.missing[name] = f"`{error.name}` not found; install it beside engine"

    def row(self, name: str) -> None:
        ROWS[name](self)

    @cached_property
    def text(self) -> Corpus:
        return inputs.generated(self.data, "natural", self.options.size)

    @cached_property
    def short_text(self) -> Corpus:
        return inputs.generated(self.data, "natural", self.options.short_size, files=3)

    @property
    def books(self) -> int:
        return max(2, self.options.size // BOOK_BYTES)

    # --- competitors, rounds and targets ---------------------------------------------------------

    def engine(self, name: str, given: Inputs, *flags: str, app: str = "wordcount") -> Competitor:
        ours = competitors.job(app, self.options.workers, given, *flags)
        return ours._replace(name=name, check=partial(check_answer, given.expected))

    def is_installed(self, program: str, package: str) -> bool:
        found = shutil.which(program, path=system_info.environment()["PATH"])
        if not found:
            self.missing[program] = f"`{program}` not found; install {package}"
        return bool(found)

    def measure(
        self, size: int, taking: Sequence[Competitor], read: Iterable[Inputs], rounds: int
    ) -> list[Result]:
        """Run the competitors `taking` in rounds, and return their results. `size` is the size of
        the plain text. The files of `read` are kept in the page cache."""
        if self.options.rounds:
            os.sync()  # no run may compete with the writeback of new inputs
        files = [file for given in read for file in forms.files_of(given)]
        limits = Rounds(rounds, self.options.timeout, self.options.timeout)
        return run_rounds(taking, files, size, self.work, limits)

    def add_rows(self, title: str, *rows: Result) -> dict[str, Result]:
        """Print and keep a table. Returns its rows by name."""
        self.add_table(report.Table("corpora", title, "MB/s are of the plain text.", rows))
        return {row.name: row for row in rows}

    def add_ratio(
        self,
        title: str,
        rows: dict[str, Result],
        ours: str,
        others: Sequence[str],
        bound: float | None,
    ) -> None:
        """Add the target for the time of `ours`, relative to the sum of the times of `others`."""
        wall, *walls = (seconds(rows.get(name)) for name in (ours, *others))
        base = " + ".join(map(with_seconds, others, walls))
        text = f"{title}: {with_seconds(ours, wall)}, relative to {base}"
        ratio = wall / sum(walls) if wall and all(walls) else None
        self.goals.append(Target(text, ratio, bound, "x"))

    def beside_plain(
        self, title: str, plain: Corpus, given: Inputs, *taking: Competitor
    ) -> dict[str, Result]:
        """Measure competitors that read `given`, together with the baseline *P*, engine's word
        count of `plain`. Return the results by name."""
        taking = (self.engine("P", plain.inputs), *taking)
        rows = self.measure(plain.bytes, taking, {plain.inputs, given}, self.options.rounds)
        return self.add_rows(title, *rows)

    def count(self, given: Inputs) -> Competitor:
        """Return a competitor that runs `engine count` with its defaults, and writes the whole
        table."""
        workers = self.options.workers
        command = [*engine_command(), "count", *map(str, given.paths), f"--workers={workers}"]
        return Competitor(
            "engine count",
            "engine",
            workers,
            lambda folder: [*command, f"--out={folder}/table.tsv"],
            partial(check_table, given.expected),
        )

    def beside_reader(
        self, what: str, given: Inputs, raw: Inputs, package: str, *program: str, both: bool = False
    ) -> None:
        """Measure the word count of `given`, together with the baseline *P* (the same text in plain
        files) and a `program`, such as a decompressor, that only reads `raw`.

        The target is relative to the sum of those two times. With `both`, `engine count` is
        measured too, and the target is stricter.
        """
        title, name = f"{size_name(self.text.bytes)} in {what}", " ".join(program)
        ours = [self.engine("engine", given)]
        if both:
            ours.append(self.count(given))
        taking = [self.engine("P", self.text.inputs), *ours]
        if self.is_installed(program[0], package):
            files = len(list(forms.files_of(raw)))
            workers = min(files, self.options.workers)
            arguments = [PEERS / "read_files.sh", workers, -(-files // workers), *raw.paths]
            command = ["/bin/sh", *map(str, arguments), *program]
            taking.append(Competitor(name, "floor", workers, lambda _: command))
        read = {self.text.inputs, given, raw}
        measured = self.measure(self.text.bytes, taking, read, self.options.rounds)
        rows = self.add_rows(title, *measured)
        for one in ours:
            self.add_ratio(title, rows, one.name, ["P", name], 1.2 if both else 1.25)

    def watched(self, title: str, size: int, given: Inputs) -> Footprint | None:
        """Run one word count and return its peak memory and disk use, or None if its output is
        wrong or if it ended before the first sample."""
        peaks = Footprint(self.work)
        ours = self.engine("engine, sampled", given)._replace(watch=peaks.sample)
        (row,) = self.measure(size, [ours], [given], rounds=0)
        self.add_rows(title, row._replace(first=row.first._replace(tree=peaks.memory)))
        return peaks if seconds(row) and peaks.coordinator else None

    # --- rows ------------------------------------------------------------------------------------

    def many_files(self) -> None:
        given = forms.small_files(self.text, self.books)
        self.beside_reader(f"{self.books:,} files", given, given, "coreutils", "cat")

    def compressed(self, suffix: str, files: int) -> None:
        given, (program, package) = forms.compressed(self.text, suffix, files), DECODERS[suffix]
        what = f"{files} .{suffix} files" if files > 1 else f"one .{suffix} file"
        self.beside_reader(what, given, given, package, program, "-dc")

    def archive(self, suffix: str, peer_suffix: str) -> None:
        """Measure the word count of a compressed tar file. The decompressor that it is compared
        with reads the same data compressed as `peer_suffix`, because igzip cannot read zip files.
        """
        given, raw = (forms.archive(self.text, one, self.books) for one in (suffix, peer_suffix))
        program, package = DECODERS[peer_suffix]
        what = f"a .tar.{suffix} of {self.books:,} books"
        self.beside_reader(what, given, raw, package, program, "-dc", both=suffix == "zip")

    def field(self, what: str, make: Callable[[Corpus], Inputs], bound: float) -> None:
        title, given = f"{size_name(self.text.bytes)} in {what}", make(self.text)
        ours = self.engine("engine", given, "--field", "text")
        self.add_ratio(
            title, self.beside_plain(title, self.text, given, ours), "engine", ["P"], bound
        )

    def script(self, name: str) -> None:
        if name == "devanagari":
            given = forms.devanagari(self.data, self.options.size)
        else:
            given = inputs.generated(self.data, "natural", self.options.size, script=name).inputs
        size = sum(path.stat().st_size for path in given.paths)
        title = f"{size / MB:.3g} MB of {name.title()}"
        rows = self.beside_plain(title, self.text, given, self.engine("engine", given))
        self.add_ratio(title, rows, "engine", ["P"], 1.4)

    def index(self) -> None:
        text = self.short_text
        title = f"index of {size_name(text.bytes)}"
        given = forms.with_expected(text, "index", forms.index_lines(text))
        rows = self.beside_plain(title, text, given, self.engine("engine", given, app="index"))
        self.add_ratio(title, rows, "engine", ["P"], 4)

    def grep(self) -> None:
        pattern = forms.grep_pattern(self.text)
        title = f"grep for `{pattern}` in {size_name(self.text.bytes)}"
        given = forms.with_expected(self.text, "grep", forms.grep_lines(self.text, pattern))
        taking = [self.engine("engine", given, "--set", f"pattern={pattern}", app="grep")]
        if self.is_installed("rg", "ripgrep"):
            command = ["rg", f"-j{self.options.workers}", pattern, *map(str, given.paths)]
            taking.append(Competitor("ripgrep", "peer", self.options.workers, lambda _: command))
        rows = self.beside_plain(title, self.text, given, *taking)
        peer = f" ({with_seconds('ripgrep', seconds(rows['ripgrep']))})" if taking[1:] else ""
        self.add_ratio(title + peer, rows, "engine", ["P"], 1)

    def large_archive(self) -> None:
        text = self.text
        copies = max(1, round(self.options.large_size / text.bytes))
        books, size = max(2, text.bytes // LARGE_BOOK_BYTES), copies * text.bytes
        title = f"{size_name(size)} in a .tar.zip of {copies * books:,} books"
        large = forms.archive(text, "zip", books, copies)
        small = forms.archive(text, "zip", self.books)
        peaks = self.watched(f"{title}: memory and scratch space", size, large)
        for what, name in (("memory of all processes", "memory"), ("scratch space", "scratch")):
            value = getattr(peaks, name) / MB if peaks else None
            self.goals.append(Target(f"{title}: peak {what}", value, 1000, "MB"))
        taking = [self.engine("large", large), self.engine("small", small)]
        first, second = self.measure(size, taking, [large, small], min(3, self.options.rounds))
        rows = self.add_rows(title, first, second._replace(bytes=text.bytes))
        ours, base = size / MB / rows["large"].wall, text.bytes / MB / rows["small"].wall
        rates = f"{title}: {ours:.0f} MB/s, relative to {base:.0f} MB/s of the small archive"
        ratio = ours / base if all(map(seconds, rows.values())) else None
        self.goals.append(Target(rates, ratio, 1, "x", at_least=True))

    def million_files(self) -> None:
        count = max(1, self.options.large_size // LARGE_BYTES_PER_FILE)
        title = f"{size_name(self.text.bytes)} in {count:,} files"
        peaks = self.watched(title, self.text.bytes, forms.small_files(self.text, count))
        about = f"{title}: peak memory of the coordinator"
        self.goals.append(Target(about, peaks.coordinator / MB if peaks else None, 1000, "MB"))


ROWS: dict[str, Callable[[Corpora], None]] = {
    "files": Corpora.many_files,
    "gzip16": lambda run: run.compressed("gz", 16),
    "gzip1": lambda run: run.compressed("gz", 1),
    "tar.zip": lambda run: run.archive("zip", "gz"),
    "zstd16": lambda run: run.compressed("zst", 16),
    "zstd1": lambda run: run.compressed("zst", 1),
    "tar.zst": lambda run: run.archive("zst", "zst"),
    "jsonl": lambda run: run.field("a field of JSON lines", forms.json_lines, 2),
    "parquet": lambda run: run.field("a column of Parquet", forms.parquet, 3),
    "cyrillic": lambda run: run.script("cyrillic"),
    "greek": lambda run: run.script("greek"),
    "devanagari": lambda run: run.script("devanagari"),
    "index": Corpora.index,
    "grep": Corpora.grep,
    "large": Corpora.large_archive,
    "million": Corpora.million_files,
}
LARGE_ROWS = {"large", "million"}


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add, size = parser.add_argument, {"type": parse_size, "metavar": "SIZE"}
    add("--only", nargs="+", choices=ROWS, metavar="NAME", help=f"rows, of {', '.join(ROWS)}")
    add("--workers", type=int, default=2, help="processes or threads (default %(default)s)")
    add("--size", **size, default="400M", help="of the text (default %(default)s)")
    add("--short-size", **size, default="30M", help="for the index (default %(default)s)")
    add("--large", action="store_true", help="also the rows large and million: 10 GB of disk")
    add("--large-size", **size, default="10G", help="scales these rows (default %(default)s)")
    add("--timeout", type=float, default=600, help="seconds after which a run is stopped")
    add("--quick", action="store_true", help="20 MB and one round, to test the programs")
    options = parser.parse_args()
    if options.quick:
        options.size, options.short_size, options.large_size = map(parse_size, ("20M", "2M", "60M"))
        options.rounds = 1
    unwanted = set() if options.large else LARGE_ROWS
    options.only = options.only or [name for name in ROWS if name not in unwanted]
    return options


def main() -> int:
    return Corpora.main("corpora", parse())
