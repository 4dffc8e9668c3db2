"""Benchmark of word count against peers and limits: `python benchmarks/wordcount.py --help`.

All competitors get the same corpora, in interleaved rounds, as whole processes started as by a
shell, and every output is compared with the exact counts. Parts, in the order they run:

* start: start-up time of the command line, and of Python alone;
* words: 8 books, 15 MB and `--size` of natural text, `--size` with very many distinct words;
* scaling: engine and the limits with 1, 2, 4 … workers;
* cold: engine and `cat`, with the inputs evicted from the page cache before each run;
* faults (worker_failure.py): a worker killed at half of the bytes.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import competitors
import harness
import inputs
import psutil
import report
import system_info
import worker_failure
from competitors import Build, Candidate, Inputs
from inputs import Corpus, parse_size
from targets import check_targets

PARTS = ("start", "words", "scaling", "cold", "faults")
QUICK_PARTS = ("start", "words", "faults")


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--size", default="1G", help="of the large corpora (default %(default)s)")
    add("--rounds", type=int, default=5, help="interleaved rounds (default %(default)s)")
    add("--workers", type=int, default=2, help="processes or threads each (default %(default)s)")
    add("--only", default="", help="contenders whose name holds one of these, by comma")
    add("--parts", default="", help=f"of {','.join(PARTS)}, by comma (default: all)")
    add("--quick", action="store_true", help="small corpora and quick peers: under a minute")
    add("--limit-source", type=Path, metavar="FILE", help="wc_limit.c, to build and run beside us")
    add("--texts", type=Path, metavar="DIR", help="real books for the small corpora")
    add("--peers-python", default=sys.executable, metavar="PATH", help="where peers are installed")
    add("--peer-path", default="", metavar="DIRS", help="more folders for compilers and tools")
    add("--patience", type=float, default=60, help="seconds a slow contender gets a corpus")
    add("--timeout", type=float, default=300, help="seconds one turn may take")
    add("--json", type=Path, metavar="FILE", help="write every turn (default WORK/results.json)")
    add("--plot", type=Path, metavar="FILE", help="write a plot (default WORK/results.png)")
    folder = harness.HERE / "out"
    add("--work", type=Path, default=folder, metavar="DIR", help="default %(default)s")
    flags = parser.parse_args(arguments)
    flags.only = [word.strip() for word in flags.only.split(",") if word.strip()]
    wanted = flags.parts or ",".join(QUICK_PARTS if flags.quick else PARTS)
    flags.parts = wanted.split(",")
    if unknown := set(flags.parts) - set(PARTS):
        parser.error(f"there is no part {', '.join(sorted(unknown))}")
    if flags.quick:
        flags.size, flags.rounds, flags.patience = "16M", min(flags.rounds, 3), 2.0
    return flags


def predict(seen: Sequence[tuple[int, float]], size: int) -> float:
    """Predict the seconds for `size` bytes by a line through the last two sizes, since most peers
    start slowly."""
    if len(seen) < 2 or seen[-1][0] <= seen[-2][0]:
        return seen[-1][1] if seen else 0.0
    (small, little), (large, much) = seen[-2:]
    return much + max(0.0, (size - large) * (much - little) / (large - small))


class WordCount(harness.Workload):
    """Benchmark of word count, in parts."""

    def __init__(self, flags: argparse.Namespace) -> None:
        super().__init__(flags, flags.work.resolve())
        self.rounds = harness.Rounds(flags.rounds, flags.timeout, flags.patience)
        path = os.pathsep.join(filter(None, [flags.peer_path, system_info.environment()["PATH"]]))
        self.build = Build(flags.peers_python, self.work / "build", path)
        self.machine: dict[str, object] = {}
        self.corpora: list[Corpus] = []
        self.tables: list[report.Table] = []
        self.missing: competitors.Missing = {}
        self.wall_times: dict[str, list[tuple[int, float]]] = {}
        """Competitor -> (bytes, seconds) of the corpora so far."""

    def prepare(self) -> None:
        if not importlib.util.find_spec("engine"):
            sys.exit(f"engine is not installed for {sys.executable}: run `make bench`.")
        self.work.mkdir(parents=True, exist_ok=True)
        harness.warm_bytecode()
        self.machine = system_info.describe(self.work, self.options.peers_python, self.build.path)
        print(report.machine_lines(self.machine), end="\n\n", flush=True)

    def generate(self) -> None:
        flags, folder = self.options, self.work / "corpora"
        size = parse_size(flags.size)
        if flags.texts:
            self.corpora.append(inputs.books(flags.texts, folder, 8))
        else:
            self.corpora.append(inputs.generated(folder, "books", 3_300_000, files=8))
        self.corpora.append(inputs.generated(folder, "small", 15_000_000, files=26))
        self.corpora.append(inputs.generated(folder, "natural", size))
        self.corpora.append(inputs.generated(folder, "cardinal", size))

    @property
    def large(self) -> Corpus:
        """Return the large natural corpus."""
        return next(corpus for corpus in self.corpora if corpus.kind == "natural")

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
            "engine --version": lambda _: [*harness.engine_command(), "--version"],
            "python -c pass": lambda _: [sys.executable, "-c", "pass"],
            "python -I -S -c pass": lambda _: [sys.executable, "-I", "-S", "-c", "pass"],
            "python -c 'import zmq'": lambda _: [sys.executable, "-c", "import zmq"],
        }
        selected = [
            harness.Competitor(name, "engine" if name.startswith("engine") else "floor", 1, command)
            for name, command in commands.items()
        ]
        rounds = self.rounds._replace(number=max(9, self.rounds.number))
        rows = harness.run_rounds(selected, [], 0, self.work, rounds)
        self.add("start", "start", "Nothing but starting and ending.", rows)

    def words(self) -> None:
        for corpus in self.corpora:
            selected = self.eligible_competitors(corpus)
            if selected:
                rows = self.compete(selected, corpus)
                self.add(corpus.kind, corpus.name, corpus.about, rows)
                for row in rows:
                    self.wall_times.setdefault(row.name, []).append((row.bytes, row.wall))

    def eligible_competitors(self, corpus: Corpus) -> list[harness.Competitor]:
        """Return all competitors that can process this corpus within the time limit."""
        given, workers = corpus.inputs, self.options.workers
        offers = [
            ("cat", lambda: competitors.cat(given)),
            *self.limits(workers, given),
            *self.ours(corpus),
            *competitors.peer_candidates(workers, given, self.build, self.options.quick),
        ]
        selected, missing = competitors.select_runnable(offers, self.options.only)
        self.missing |= missing
        return [who for who in selected if self.fits_timeout(who, corpus)]

    def limits(self, workers: int, given: Inputs) -> list[Candidate]:
        return competitors.limit_candidates(workers, given, self.build, self.options.limit_source)

    def ours(self, corpus: Corpus) -> list[Candidate]:
        """Return engine with two workers, and with less and less memory where memory matters."""
        engine = partial(competitors.engine, self.options.workers, corpus.inputs)
        budgets = (512, 64, 16) if corpus.kind == "cardinal" else (0,)
        return [("engine", partial(engine, memory)) for memory in budgets]

    def fits_timeout(self, who: harness.Competitor, corpus: Corpus) -> bool:
        """Return whether a run would end before the timeout, judging by smaller corpora."""
        seen = self.wall_times.get(who.name, [])
        seconds = predict(seen, corpus.bytes)
        if seconds <= self.options.timeout:
            return True
        self.missing[f"{who.name} on {corpus.name}"] = f"would take about {seconds:.0f} s"
        return False

    def scaling(self) -> None:
        """Measure engine and the limits on the large text, with more and more workers."""
        corpus, cores = self.large, os.cpu_count() or 1
        counts = sorted({1, 2, 4, cores, *(2**n for n in range(3, 12) if 2**n <= cores)})
        offers: list[Candidate] = []
        for workers in counts:
            offers += self.limits(workers, corpus.inputs)
            offers.append(("engine", partial(competitors.engine, workers, corpus.inputs)))
        selected, _ = competitors.select_runnable(offers, self.options.only)
        if selected:
            about = f"{corpus.about}; {cores} cores."
            self.add("scaling", f"scaling, {corpus.name}", about, self.compete(selected, corpus))

    def cold(self) -> None:
        """Measure with a cold page cache. Reading from disk is then most of the work, so `cat` is
        the limit."""
        corpus = self.large
        ours = competitors.engine(self.options.workers, corpus.inputs)
        selected = [competitors.cat(corpus.inputs), ours]
        rows = self.compete(selected, corpus, cold=True)
        self.add("cold", f"cold, {corpus.name}", "Inputs evicted before every turn.", rows)

    def faults(self) -> None:
        if not hasattr(psutil.Process, "io_counters"):
            self.missing["faults"] = "this system has no I/O counters of processes"
            return
        for corpus in self.corpora[2:]:
            part = worker_failure.WorkerFailure(corpus, self.work, self.rounds)
            part.execute()
            self.show(part.table())

    # --- helpers -------------------------------------------------------------------------------

    def compete(
        self, selected: Sequence[harness.Competitor], corpus: Corpus, cold: bool = False
    ) -> list[harness.Result]:
        paths = corpus.inputs.paths
        return harness.run_rounds(selected, paths, corpus.bytes, self.work, self.rounds, cold)

    def add(self, kind: str, title: str, about: str, rows: Sequence[harness.Result]) -> None:
        self.show(report.Table(kind, title, about, tuple(rows)))

    def show(self, table: report.Table) -> None:
        """Print and save a table at once, so that an interrupted run keeps its results."""
        self.tables.append(table)
        print(report.table_lines(table), end="\n\n", flush=True)
        path = self.options.json or self.work / "results.json"
        path.write_text(report.as_json(self.results()))


def main() -> int:
    flags = parse()
    workload = WordCount(flags)
    code = harness.run_workload(workload)
    results = workload.results()
    print(report.target_lines(results.goals), report.missing_lines(results.missing), sep="\n\n")
    problem = report.plot(results, flags.plot or workload.work / "results.png")
    if problem:
        print(problem, file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
