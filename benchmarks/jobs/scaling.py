"""Benchmark of the counts that take long, and of the number of cores that they could use.

Each row has whole commands of `engine count` that write the full table, in rounds with the
*baseline*, the build that `--against` names, and with peers. *P* is the count of the same text as
one plain file. The decoders discard their output, and WikiExtractor only writes the text of the
articles. DuckDB and Polars write the same sorted table of n-grams as engine does with
`--words letters`.

The long counts gain from parallelism, which only turns can show. Plain text must merely be no
slower than with the baseline, so its target is for the CPU time in duets (`harness/duets.py`).

One more run, with `--many-workers`, yields the CPU time of each thread (`thread_times.py`). All CPU
time divided by that of the busiest thread is an upper bound of the speed-up on many cores. It is
computed, not measured, and ignores memory bandwidth, disks, and threads that wait for each other.

Every table is compared with a reference that one worker wrote from the plain text or the dump. It
is written once, by the baseline if there is one. The exit code is 1 if an output of engine was
wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple

from harness import thread_times
from harness.duets import add_against, cost_target
from harness.rounds import Competitor, Result, Rounds, run_duet, run_rounds
from harness.system_info import environment
from harness.targets import Target
from harness.workload import add_names, engine_command, make_parser

from engine.runtime.system import CAN_PIN
from jobs import competitors, inputs, report
from jobs.competitors import PEERS, Peer
from jobs.corpora import Corpora, seconds
from jobs.report import MB
from jobs.scaling_inputs import Dump, Source, Texts, generated_dump
from jobs.table_checks import same_bytes, same_rows, similar_words

ENGINE, BASELINE, LETTERS = "engine", "baseline", "engine --words letters"
WIKI_PEER = "WikiExtractor"
NGRAM_PEERS = (
    Peer("DuckDB", "ngrams_duckdb.py", "duckdb"),
    Peer("Polars", "ngrams_polars.py", "polars"),
)
SLOW_PEERS = (WIKI_PEER, *(peer.name for peer in NGRAM_PEERS))


class Count(NamedTuple):
    """Arguments of `engine count`, and the check of its table."""

    paths: tuple[Path, ...]
    check: Callable[[Path], str]
    flags: tuple[str, ...] = ()
    out: str = "table.csv"


def count_command(
    program: list[str], paths: Sequence[Path], flags: Sequence[str], workers: int, out: Path
) -> list[str]:
    return [*program, "count", *map(str, paths), *flags, f"--workers={workers}", f"--out={out}"]


def has_articles(folder: Path) -> str:
    """Check only that WikiExtractor wrote some text. Its words differ from engine's, so they cannot
    be compared."""
    return "n/a" if any(path.stat().st_size for path in folder.glob("text/*/*")) else "no articles"


class Scaling(Corpora):
    """Benchmark that prints a table of timings for each workload in `ROWS`, and then a summary of
    the busiest threads."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.profiles: dict[str, thread_times.Profile] = {}
        self.baseline = [options.against, "-P", "-m", "engine"] if options.against else []

    def execute(self) -> None:
        if not self.options.against:
            self.missing[BASELINE] = "name the interpreter of another build with --against"
        for name in self.options.only:
            ROWS[name](self)
        if self.profiles:
            print(self.profile_lines(), end="\n\n")

    @cached_property
    def texts(self) -> Texts:
        return Texts(self.options.texts or self.text.inputs.paths, self.data)

    def reference(self, source: Source, name: str, paths: Sequence[Path], *flags: str) -> Path:
        """Return the table with which the outputs of a row are compared."""
        program = self.baseline or engine_command()

        def write(to: Path) -> None:
            command = count_command(program, paths, flags, 1, to)
            if subprocess.call(command, env=environment(), stdout=subprocess.DEVNULL):
                raise SystemExit(f"{program[0]} could not write {to.name}: see the lines above.")

        return source.made(f"{name}.csv", write)

    def exact_count(
        self, name: str, paths: tuple[Path, ...], *flags: str, out: str = "table.csv"
    ) -> Count:
        """Describe a run of `engine count` on plain text, whose table must equal the reference
        table byte for byte."""
        reference = self.reference(self.texts, name, paths, *flags)
        return Count(paths, partial(same_bytes, reference), flags, out)

    # --- competitors, rounds and targets ---------------------------------------------------------

    def counting(self, name: str, count: Count, workers: int = 0) -> Competitor:
        """Return a competitor that runs `engine count`: that of the other build if `name` is
        `BASELINE`, and otherwise that of this installation."""
        program = self.baseline if name == BASELINE else engine_command()
        workers = workers or self.options.workers
        command = partial(count_command, program, count.paths, count.flags, workers)
        return Competitor(
            name,
            "peer" if name == BASELINE else "engine",
            workers,
            lambda folder: command(folder / count.out),
            lambda folder: count.check(folder / count.out),
        )

    def compare(
        self, title: str, size: int, count: Count, *others: Competitor
    ) -> dict[str, Result]:
        """Measure a count together with the other build and `others`, and then record the CPU
        time of its threads. Return the results by name."""
        options = self.options
        names = (ENGINE, BASELINE) if options.against else (ENGINE,)
        taking = [*(self.counting(name, count) for name in names), *others]
        if options.rounds:
            os.sync()  # no run may compete with the writeback of new inputs
        rounds = Rounds(options.rounds, options.timeout, options.patience)
        rows = run_rounds(taking, count.paths, size, self.work, rounds)
        rows += self.profile(title, size, count)
        figures = self.profiles[title]._asdict() if title in self.profiles else {}
        about = f"{size / MB:,.1f} MB without compression; {options.workers} workers."
        self.add_table(report.Table("scaling", title, about, tuple(rows), figures))
        return {row.name: row for row in rows}

    def profile(self, title: str, size: int, count: Count) -> list[Result]:
        """Run a count once with `--many-workers`, recording the CPU time of each thread. Keep these
        times if the count's table is right."""
        workers = self.options.many_workers
        if not workers:
            return []
        if not thread_times.can_trace():
            self.missing["the busiest thread"] = "needs Linux, and the permission to use ptrace"
            return []
        ours = self.counting(f"engine, {workers} workers, traced", count, workers)
        times = self.work / "thread-times.json"
        traced = ours._replace(command=lambda to: thread_times.traced(ours.command(to), times))
        (row,) = run_rounds([traced], count.paths, size, self.work, Rounds(0, self.options.timeout))
        if seconds(row):
            self.profiles[title] = thread_times.read_profile(times)
        return [row]

    def profile_lines(self) -> str:
        lines = [
            f"### CPU time with {self.options.many_workers} workers",
            "",
            "| | all, s | first process, s | busiest thread, s | its share | speed-up at most |",
            "|---" * 6 + "|",
        ]
        lines += [
            f"| {title} | {one.total:.2f} | {one.first_process:.2f} | {one.busiest_thread:.2f}"
            f" | {100 * one.share:.1f} % | {one.speed_up:.1f} |"
            for title, one in self.profiles.items()
        ]
        return "\n".join(lines)

    # --- rows ------------------------------------------------------------------------------------

    def wikipedia(self) -> None:
        title, options = "a MediaWiki dump in bzip2", self.options
        dump = Dump([options.dump or generated_dump(self.text)], self.data)
        count = Count(dump.paths, partial(similar_words, self.reference(dump, "words", dump.paths)))
        peers = self.wiki_extractor(dump) if WIKI_PEER in options.peers else []
        rows = self.compare(title, dump.bytes, count, *peers)
        self.add_ratio(title, rows, ENGINE, [BASELINE], None)
        for peer in peers:
            self.add_ratio(title, rows, ENGINE, [peer.name], None)

    def wiki_extractor(self, dump: Dump) -> list[Competitor]:
        """Return a list with WikiExtractor as a competitor, or [] if it is not installed. Like
        engine, it is set to expand no templates."""
        python, workers = self.build.python, self.options.workers
        if not competitors.importable(python, "wikiextractor"):
            self.missing[WIKI_PEER] = "`wikiextractor` not found; install the extra `peers`"
            return []
        command = [python, "-m", "wikiextractor.WikiExtractor", str(dump.paths[0]), "--quiet"]
        command += ["--no-templates", f"--processes={workers}", "--output"]
        return [
            Competitor(
                WIKI_PEER, "peer", workers, lambda to: [*command, f"{to}/text"], has_articles
            )
        ]

    def beside_decoder(self, title: str, path: Path, bound: float, *decoder: str) -> None:
        """Measure the count of a compressed file, together with the count of the same text
        uncompressed (*P*) and a parallel decompressor."""
        plain, name = self.exact_count("joined", (self.texts.joined(),)), " ".join(decoder)
        others = [self.counting("P", plain)]
        if self.is_installed(decoder[0], decoder[0]):
            command = ["/bin/sh", str(PEERS / "read_files.sh"), "1", "1", str(path), *decoder]
            workers = self.options.workers
            others.append(Competitor(name, "floor", workers, lambda _: [*command, "-dc"]))
        rows = self.compare(title, self.texts.bytes, plain._replace(paths=(path,)), *others)
        self.add_ratio(title, rows, ENGINE, [name, "P"], bound)
        self.add_ratio(title, rows, ENGINE, [BASELINE], None)

    def bzip2(self) -> None:
        threads = f"-n{self.options.workers}"
        self.beside_decoder("one bzip2 file", self.texts.bzip2(), 0.8, "lbzip2", threads)

    def xz(self) -> None:
        if self.is_installed("xz", "xz-utils"):
            threads = f"-T{self.options.workers}"
            self.beside_decoder("one xz file in blocks", self.texts.xz(), 1.25, "xz", threads)

    def ngrams(self, name: str, size: int, suffix: str) -> None:
        title, out = f"{name} to {suffix}", f"table{suffix}"
        count = self.exact_count(name, self.texts.paths, f"--ngram={size}", out=out)
        others = self.ngram_peers(name, size, count)
        rows = self.compare(title, self.texts.bytes, count, *others)
        self.add_ratio(title, rows, ENGINE, [BASELINE], None)
        for peer in others[1:]:
            self.add_ratio(title, rows, LETTERS, [peer.name], None)
        share = 100 * self.profiles[title].share if title in self.profiles else None
        self.goals.append(Target(f"{title}: the busiest thread's share", share, 10, "%"))

    def ngram_peers(self, name: str, size: int, count: Count) -> list[Competitor]:
        """Return the competitors for counting n-grams: engine with the peers' definition of a word,
        followed by the peers. Return [] if no peer is available."""
        programs, workers = {}, self.options.workers
        for peer in (peer for peer in NGRAM_PEERS if peer.name in self.options.peers):
            if isinstance(program := competitors.command_prefix(peer, self.build), str):
                self.missing[peer.name] = f"{program}, or name an interpreter with --peers-python"
            else:
                programs[peer.name] = [*program, str(size), str(workers)]
        if not programs:
            return []
        flags = (*count.flags, "--words=letters")
        reference = self.reference(self.texts, f"{name}-letters", count.paths, *flags)
        letters = count._replace(flags=flags, check=partial(same_bytes, reference))

        def command(program: list[str], folder: Path) -> list[str]:
            return [*program, str(folder / count.out), *map(str, count.paths)]

        def check(folder: Path) -> str:
            return same_rows(reference, folder / count.out)

        return [self.counting(LETTERS, letters)] + [
            Competitor(peer, "peer", workers, partial(command, program), check)
            for peer, program in programs.items()
        ]

    def plain(self, name: str, paths: tuple[Path, ...]) -> None:
        title, size = f"{name} plain text", sum(path.stat().st_size for path in paths)
        count, options = self.exact_count(name, paths), self.options
        rows = self.compare(title, size, count)
        self.add_ratio(title, rows, ENGINE, [BASELINE], None)
        if CAN_PIN and seconds(rows[ENGINE]) and seconds(rows.get(BASELINE)):
            pair = [self.counting(side, count) for side in (ENGINE, BASELINE)]
            turns = range(2 * options.rounds or 1)  # each side starts first equally often
            cpu = [run_duet(pair, self.work, turn, options.timeout) for turn in turns]
            self.goals.append(cost_target(f"{title}: CPU time", cpu, "s", in_duets=True))


ROWS: dict[str, Callable[[Scaling], None]] = {
    "wikipedia": Scaling.wikipedia,
    "bzip2": Scaling.bzip2,
    "xz": Scaling.xz,
    "trigrams": lambda run: run.ngrams("trigrams", 3, ".csv"),
    "bigrams": lambda run: run.ngrams("bigrams", 2, ".csv.gz"),
    "small": lambda run: run.plain("small", (run.texts.small(),)),
    "large": lambda run: run.plain("large", run.texts.paths),
}


def text_files(folder: str) -> list[Path]:
    if paths := sorted(Path(folder).resolve().glob("*.txt")):
        return paths
    raise argparse.ArgumentTypeError(f"{folder} has no *.txt")


def dump_file(name: str) -> Path:
    if name.endswith(".bz2") and os.path.isfile(name):
        return Path(name).resolve()
    raise argparse.ArgumentTypeError(f"{name} is not a .bz2 file")


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=3)
    add = parser.add_argument
    add("--only", nargs="+", choices=ROWS, default=list(ROWS), metavar="NAME", help=", ".join(ROWS))
    add_against(parser)
    add("--texts", type=text_files, metavar="FOLDER", help="*.txt in UTF-8 (default: generated)")
    add("--dump", type=dump_file, metavar="FILE", help="MediaWiki in bzip2 (default: generated)")
    add("--size", type=inputs.parse_size, default="200M", help="of generated text (default 200M)")
    add("--workers", type=int, default=2, help="processes or threads (default %(default)s)")
    add("--many-workers", type=int, default=16, help="of the traced run; 0: none (default 16)")
    add_names(parser, "--peers", SLOW_PEERS)
    add("--peers-python", default=sys.executable, metavar="PATH", help="has these peers")
    add("--patience", type=float, default=120, help="seconds for the rounds of a competitor")
    add("--timeout", type=float, default=1800, help="seconds after which a run is stopped")
    add("--quick", action="store_true", help="300 kB and one run each, to test the programs")
    options = parser.parse_args()
    if options.quick:
        options.size, options.rounds = inputs.parse_size("300K"), 0
    if not shutil.which(options.peers_python):
        parser.error(f"--peers-python: there is no program {options.peers_python}")
    return options


def main() -> int:
    return Scaling.main("scaling", parse())
