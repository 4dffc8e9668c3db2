"""Benchmark of word count against peers and limits.

All competitors get the same corpora, in interleaved rounds, as whole processes started as by a
shell, and every output is compared with the exact counts. Parts, in the order they run:

* start: start-up time of the command line, and of Python alone;
* words: the corpora of `--corpora`, which are 8 books, 15 MB of natural text (small), and `--size`
  of the books repeated, of natural text, and of very many distinct words (cardinal); with
  `--large-size`, also engine and the limit on that much repeated text.

Unless `--workers` is given, engine runs with its default flags and the others on every core;
`engine bench mr` measures how it scales. The exit code is 1 if an output of engine was wrong; a
missed target is only reported.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path

from harness import system_info
from harness.rounds import Competitor, Result, Rounds, run_rounds
from harness.targets import target_lines
from harness.workload import (
    HERE,
    Workload,
    add_names,
    engine_command,
    progress,
    run_workload,
    warm_bytecode,
)

from engine.runtime.system import usable_cores
from jobs import competitors, inputs, report
from jobs.competitors import Build, Candidate, Inputs
from jobs.inputs import Corpus, parse_size
from jobs.targets import check_targets

PARTS = ("start", "words")
CORPORA = ("books", "small", "repeated", "natural", "cardinal")
SHORT_ROUNDS = 31
"""Rounds for commands of a few milliseconds, whose times vary most."""
LARGE_ROUNDS = 3
"""Maximum number of rounds for the corpus of `--large-size`."""


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--size", help="of the large corpora (default 1G)")
    add("--large-size", metavar="SIZE", help="such as 10G: compare time and memory with --size")
    add("--rounds", type=int, help="interleaved rounds (default 7)")
    add("--workers", type=int, default=0, help="processes or threads each (default: every core)")
    add("--only", default="", help="competitors whose name contains one of these, by comma")
    add("--all-peers", action="store_true", help="also the slow ones, not only Rust")
    add_names(parser, "--parts", PARTS)
    add_names(parser, "--corpora", CORPORA, "books,repeated,natural")
    add("--quick", action="store_true", help="small corpora and quick peers: under a minute")
    add("--limit-source", type=Path, metavar="FILE", help="wc_limit.c, instead of limit.c")
    add("--texts", type=Path, metavar="DIR", help="real books instead of generated ones")
    add("--peers-python", default=sys.executable, metavar="PATH", help="where peers are installed")
    add("--peer-path", default="", metavar="DIRS", help="more folders for compilers and tools")
    add("--patience", type=float, help="seconds of a competitor's rounds on a corpus (default 25)")
    add("--timeout", type=float, default=300, help="seconds one turn may take")
    add("--folder", type=Path, default=HERE / "out", help="on a real disk")
    flags = parser.parse_args(arguments)
    flags.only = [word.strip() for word in flags.only.split(",") if word.strip()]
    defaults = ("16M", 3, 2.0) if flags.quick else ("1G", 7, 25.0)
    for name, default in zip(("size", "rounds", "patience"), defaults, strict=True):
        if getattr(flags, name) is None:
            setattr(flags, name, default)
    flags.size = parse_size(flags.size)
    flags.large_size = parse_size(flags.large_size) if flags.large_size else 0
    if flags.limit_source and not flags.limit_source.is_file():
        parser.error(f"--limit-source: there is no file {flags.limit_source}")
    return flags


def predict(seen: Sequence[tuple[int, float]], size: int) -> float:
    """Predict a competitor's seconds for `size` bytes from `seen`, its (bytes, seconds) so far.

    The prediction is a line through the smallest and the largest corpus, which allows for the slow
    start of most peers. If their sizes are similar, the slope would be only noise, so the time of
    the largest is returned.
    """
    (small, little), (large, much) = min(seen, default=(0, 0.0)), max(seen, default=(0, 0.0))
    if large <= 2 * small:
        return much
    return much + max(0.0, (size - large) * (much - little) / (large - small))


class WordCount(Workload):
    """Benchmark of word count, in parts."""

    def __init__(self, flags: argparse.Namespace) -> None:
        super().__init__(flags, flags.folder.resolve())
        self.rounds = Rounds(flags.rounds, flags.timeout, flags.patience)
        path = os.pathsep.join(filter(None, [flags.peer_path, system_info.environment()["PATH"]]))
        self.build = Build(flags.peers_python, self.work / "build", path)
        self.machine: dict[str, object] = {}
        self.workers = flags.workers or usable_cores()
        self.corpora: list[Corpus] = []
        self.tables: list[report.Table] = []
        self.missing: competitors.Missing = {}
        self.wall_times: dict[str, list[tuple[int, float]]] = {}
        """Competitor -> (bytes, seconds) of the corpora so far."""

    def prepare(self) -> None:
        self.work.mkdir(parents=True, exist_ok=True)
        warm_bytecode()
        self.machine = system_info.describe(self.work, self.options.peers_python, self.build.path)
        print(report.machine_lines(self.machine), end="\n\n", flush=True)

    def generate(self) -> None:
        flags = self.options
        if "words" not in flags.parts:
            return
        self.corpora = [self.corpus(kind, flags.size) for kind in CORPORA if kind in flags.corpora]
        if flags.large_size and "repeated" in flags.corpora:
            large = self.corpus("repeated", flags.large_size)
            self.corpora.append(large._replace(kind="large repeated"))

    def corpus(self, kind: str, size: int) -> Corpus:
        """Return a corpus. `size` applies to the kinds that have no size of their own."""
        progress(f"writing the corpus {kind}")
        folder = self.work / "corpora"
        match kind:
            case "books":
                return self.books
            case "small":
                return inputs.generated(folder, kind, 15_000_000, files=26)
            case "repeated":
                return inputs.repeated(folder, self.books, size)
            case _:
                return inputs.generated(folder, kind, size)

    @cached_property
    def books(self) -> Corpus:
        if self.options.texts:
            return inputs.books(self.options.texts, self.work / "corpora", 8)
        return inputs.generated(self.work / "corpora", "books", 3_300_000, files=8)

    def execute(self) -> None:
        for part in PARTS:
            if part in self.options.parts:
                getattr(self, part)()

    def verify(self) -> list[str]:
        return [sentence for table in self.tables for sentence in report.wrong_answers(table)]

    def results(self) -> report.Results:
        goals = check_targets(self.tables)
        return report.Results(self.machine, tuple(self.tables), goals, self.missing)

    # --- parts ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Measure bare start-up, the minimum for every small job."""
        commands: dict[str, Callable[[Path], list[str]]] = {
            "engine --version": lambda _: [*engine_command(), "--version"],
            "python -I -S -c pass": lambda _: [sys.executable, "-I", "-S", "-c", "pass"],
            "python -c 'import zmq'": lambda _: [sys.executable, "-c", "import zmq"],
        }
        selected = [
            Competitor(name, "engine" if name.startswith("engine") else "floor", 1, command)
            for name, command in commands.items()
        ]
        selected.append(competitors.bare_python())
        rows = run_rounds(selected, [], 0, self.work, self.short_rounds)
        self.add("start", "start", "Nothing but starting and ending.", rows)

    def words(self) -> None:
        for corpus in self.corpora:
            selected = self.eligible_competitors(corpus)
            if selected:
                rows = self.compete(selected, corpus)
                self.add(corpus.kind, corpus.name, corpus.about, rows)
                for row in rows:
                    self.wall_times.setdefault(row.name, []).append((row.bytes, row.wall))

    def eligible_competitors(self, corpus: Corpus) -> list[Competitor]:
        """Return all competitors that can process this corpus within the time limit."""
        given = corpus.inputs
        offers = [self.limit(self.workers, given), *self.ours(corpus)]
        if not corpus.kind.startswith("large"):
            offers.append(("cat", partial(competitors.cat, given)))
            offers += competitors.peer_candidates(self.peers(), self.workers, given, self.build)
        if corpus.kind == "books":
            offers.append(("python -c pass", competitors.bare_python))
        selected, missing = competitors.select_runnable(offers, self.options.only)
        self.missing |= missing
        return [who for who in selected if self.fits_timeout(who, corpus)]

    def peers(self) -> list[competitors.Peer]:
        """Return the peers to offer. `--only` selects from all of them."""
        flags = self.options
        others = competitors.OTHER_PEERS if flags.all_peers or flags.only else ()
        if not others:
            names = "; ".join(one.name for one in competitors.OTHER_PEERS)
            self.missing[names] = "slow, so only with `--all-peers`"
        peers = (*competitors.DEFAULT_PEERS, *others)
        return [one for one in peers if one.quick or not flags.quick]

    def limit(self, workers: int, given: Inputs) -> Candidate:
        return competitors.limit_candidate(workers, given, self.build, self.options.limit_source)

    def ours(self, corpus: Corpus) -> list[Candidate]:
        """Return the ways to run engine on this corpus: with its defaults, or for the corpus with
        very many distinct words, with three memory limits."""
        engine = partial(competitors.engine, self.options.workers, corpus.inputs)
        budgets = (512, 64, 16) if corpus.kind == "cardinal" else (0,)
        return [("engine", partial(engine, memory=memory)) for memory in budgets]

    def fits_timeout(self, who: Competitor, corpus: Corpus) -> bool:
        """Return False for a peer that would exceed the timeout, judging by smaller corpora."""
        seen = self.wall_times.get(who.name, [])
        seconds = predict(seen, corpus.bytes)
        if who.kind != "peer" or seconds <= self.options.timeout:
            return True
        self.missing[f"{who.name} on {corpus.name}"] = f"would take about {seconds:.0f} s"
        return False

    # --- helpers -------------------------------------------------------------------------------

    @property
    def short_rounds(self) -> Rounds:
        least = 0 if self.options.quick else SHORT_ROUNDS
        return self.rounds._replace(number=max(least, self.rounds.number))

    def compete(self, selected: Sequence[Competitor], corpus: Corpus) -> list[Result]:
        paths = corpus.inputs.paths
        rounds = self.short_rounds if corpus.kind == "books" else self.rounds
        if corpus.kind.startswith("large"):
            rounds = rounds._replace(number=min(rounds.number, LARGE_ROUNDS), time_budget=math.inf)
        return run_rounds(selected, paths, corpus.bytes, self.work, rounds)

    def add(self, kind: str, title: str, about: str, rows: Sequence[Result]) -> None:
        """Print and save a table at once, so that an interrupted run keeps its results."""
        table = report.Table(kind, title, about, tuple(rows))
        self.tables.append(table)
        print(report.table_lines(table), end="\n\n", flush=True)
        path = self.work / "wordcount.json"
        path.write_text(report.as_json(self.results()))


def main() -> int:
    flags = parse()
    workload = WordCount(flags)
    code = run_workload(workload)
    results = workload.results()
    print(target_lines(results.goals), report.missing_lines(results.missing), sep="\n\n")
    return code
