"""Benchmark of `engine count`: its sorted table, counts by document, stems and collocations.

* `table` compares the command with its defaults, written as CSV, with the baseline *P*: `engine mr
  run wordcount` on the same generated text. It also runs the tuned Rust program, which writes only
  words and their counts, in the order of the words.
* `documents` cuts that text into files of 20 kB. It compares `--by document`, written as Parquet,
  with `CountVectorizer`, which writes no matrix.
* `collocations` compares `--collocations` with `--ngram 1-2`, both printed and written as CSV. It
  also runs NLTK's `BigramCollocationFinder` once, which writes no table.
* `words` compares `--words unicode` and `--stem english` with the defaults, all written as CSV.

The words of this text are its runs of letters and digits. The CSV is checked against a table made
in plain Python. In the Parquet file, the totals of all words and the rows of about 50 documents are
checked. The first 1,000 collocations are checked against those of NLTK.
"""

from __future__ import annotations

import argparse
import csv
import re
import sys
from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from importlib import import_module
from itertools import islice
from math import isclose
from pathlib import Path

from harness.rounds import Competitor, Result
from harness.targets import Target
from harness.workload import engine_command, make_parser

from jobs import competitors
from jobs import corpus_forms as forms
from jobs.competitors import RUST, Inputs, Peer
from jobs.corpora import Corpora, seconds, with_seconds
from jobs.inputs import parse_size, size_name
from jobs.report import MB

VECTORIZER = Peer("CountVectorizer", "count_vectorizer.py", "sklearn")
NLTK = Peer("NLTK", "nltk_collocations.py", "nltk")
CHECKED_DOCUMENTS = 50


def count_words(path: Path) -> Counter[str]:
    """Count the words of a file. It splits at spaces before applying the regular expression, which
    is several times as fast."""
    found: Counter[str] = Counter()
    for token, count in Counter(path.read_text().split()).items():
        for word in re.findall(r"\w+", token):
            found[word] += count
    return found


def ranked(counts: Counter[str]) -> list[tuple[str, int]]:
    return sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))


def totals_in(table: Path) -> dict[str, int]:
    rows = (line.split(",") for line in table.read_text().splitlines()[1:])
    return {row[0]: int(row[1]) for row in rows}


def check_collocations(expected: dict[str, float], folder: Path) -> str:
    """Compare the first scores of a table with those of NLTK, if that has run.

    Pairs with the same score may be in another order, since NLTK rounds differently.
    """
    if not expected:
        return "n/a"
    with open(folder / "answer.csv", newline="") as file:
        rows = list(islice(csv.DictReader(file), len(expected)))
    last = min(expected.values())
    for row, score in zip(rows, expected.values(), strict=True):
        found = float(row["log_likelihood"])
        if not all(
            isclose(found, one, rel_tol=1e-6) for one in (score, expected.get(row["word"], last))
        ):
            return f"the score of {row['word']!r} differs"
    return "equal"


class CountTable(Corpora):
    def row(self, name: str) -> None:
        ROWS[name](self)

    @cached_property
    def expected(self) -> Path:
        """The path of the CSV table that `engine count` must write for the text, computed in plain
        Python."""

        def write(to: Path) -> None:
            counts, documents = Counter[str](), Counter[str]()
            for found in map(count_words, self.text.inputs.paths):
                counts.update(found)
                documents.update(found.keys())
            total = counts.total()
            rows = (f"{w},{n},{documents[w]},{n * 1e6 / total:.8}\n" for w, n in ranked(counts))
            header = '"word","count","documents","per_million"\n'
            (to / "table.csv").write_text(header + "".join(rows))

        return forms.written_once(self.text, "table", write) / "table.csv"

    def check_stems(self, path: Path) -> str:
        stem, expected = import_module("Stemmer").Stemmer("english").stemWord, Counter[str]()
        for word, count in totals_in(self.expected).items():
            expected[stem(word.lower())] += count
        return "equal" if totals_in(path) == expected else "the stems differ"

    def check_totals(self, totals: dict[str, int]) -> str:
        return "equal" if totals == totals_in(self.expected) else "totals differ"

    def check_csv(self, path: Path) -> str:
        return "equal" if path.read_bytes() == self.expected.read_bytes() else "the table differs"

    def check_parquet(self, given: Inputs, path: Path) -> str:
        compute = import_module("pyarrow.compute")
        table = import_module("pyarrow.parquet").read_table(path, read_dictionary=["document"])
        files = sorted(map(Path, forms.files_of(given)))
        files = files[:: -(-len(files) // CHECKED_DOCUMENTS)]
        rows = table.filter(compute.field("document").isin([file.name for file in files]))
        found = zip(*rows.select(["document", "word", "count"]).to_pydict().values(), strict=True)
        if [*found] != [(file.name, *pair) for file in files for pair in ranked(count_words(file))]:
            return "the rows of a document differ"
        sums = table.group_by("word").aggregate([("count", "sum")]).to_pydict()
        return self.check_totals(dict(zip(sums["word"], sums["count_sum"], strict=True)))

    def check_vectorizer(self, folder: Path) -> str:
        pairs = map(str.split, (folder / "answer").read_text().splitlines())
        return self.check_totals({word: int(count) for word, count in pairs})

    def count(
        self, given: Inputs, name: str, check: Callable[[Path], str], *flags: str
    ) -> Competitor:
        workers = self.options.workers
        command = [*engine_command(), "count", *map(str, given.paths), *flags]
        command += ["--workers", str(workers), "--out"]
        return Competitor(
            "engine count",
            "engine",
            workers,
            lambda folder: [*command, str(folder / name)],
            lambda folder: check(folder / name),
        )

    def table(self) -> None:
        title, given = f"sorted table of {size_name(self.text.bytes)}", self.text.inputs
        ours = self.count(given, "answer.csv", self.check_csv)
        peers = competitors.peer_candidates([RUST], self.options.workers, given, self.build)
        taking, missing = competitors.select_runnable(peers, only=())
        self.missing.update(missing)
        rows = self.beside_plain(title, self.text, given, ours, *taking)
        self.add_ratio(title, rows, ours.name, ["P"], 1.6)
        self.add_ratio(title, rows, ours.name, [RUST.name], None)

    def words(self) -> None:
        import_module("Stemmer")
        title, given = f"words of {size_name(self.text.bytes)}", self.text.inputs
        taking = [self.count(given, "answer.csv", self.check_csv)]
        checks = {"--words=unicode": self.check_csv, "--stem=english": self.check_stems}
        for flag, check in checks.items():
            taking.append(self.count(given, "answer.csv", check, flag)._replace(name=flag))
        results = self.measure(self.text.bytes, taking, [given], self.options.rounds)
        rows = self.add_rows(title, *results)
        self.add_ratio(title, rows, "--words=unicode", ["engine count"], 1.1)
        self.add_ratio(title, rows, "--stem=english", ["engine count"], 1.5)

    def documents(self) -> None:
        import_module("pyarrow")
        title, given = f"{self.books:,} documents", forms.small_files(self.text, self.books)
        check = partial(self.check_parquet, given)
        taking = [self.count(given, "answer.parquet", check, "--by", "document")]
        program = competitors.command_prefix(VECTORIZER, self.build)
        if isinstance(program, str):
            self.missing[VECTORIZER.name] = f"{program}, or name an interpreter with --peers-python"
        else:
            command = [*program, str(given.paths[0])]
            run = lambda folder: [*command, str(folder / "answer")]  # noqa: E731
            taking.append(Competitor(VECTORIZER.name, "peer", 1, run, self.check_vectorizer))
        results = self.measure(self.text.bytes, taking, [given], self.options.rounds)
        rows = self.add_rows(f"counts of each of {title}", *results)
        ours, peer = results[0], rows.get(VECTORIZER.name)
        walls = seconds(ours), seconds(peer)
        names = ", relative to ".join(map(with_seconds, (ours.name, VECTORIZER.name), walls))
        speed = walls[1] / walls[0] if all(walls) else None
        memory = (
            f"{title}: memory of all processes, {ours.tree / MB:.0f} MB, relative to the peer's"
        )
        self.goals.append(Target(f"{title}: speed of {names}", speed, 7, "x", at_least=True))
        self.goals.append(Target(memory, ours.tree / peer.tree if speed else None, 1, "x"))

    def collocations(self) -> None:
        title = f"collocations of {size_name(self.text.bytes)}"
        given, workers, scores = self.text.inputs, self.options.workers, {}
        start = [*engine_command(), "count", *map(str, given.paths), f"--workers={workers}"]

        def pair(flag: str, check: Callable[[Path], str] | None) -> list[Competitor]:
            def written(folder: Path) -> list[str]:
                return [*start, flag, f"--out={folder}/answer.csv"]

            return [
                Competitor(flag, "engine", workers, lambda folder: [*start, flag]),
                Competitor(f"{flag} --out", "engine", workers, written, check),
            ]

        results = self.measure_nltk(scores)
        taking = pair("--ngram=1-2", None)
        taking += pair("--collocations", partial(check_collocations, scores))
        results += self.measure(self.text.bytes, taking, [given], self.options.rounds)
        rows = self.add_rows(title, *results)
        for end in ("", " --out"):
            self.add_ratio(title, rows, f"--collocations{end}", [f"--ngram=1-2{end}"], 1.5)

    def measure_nltk(self, scores: dict[str, float]) -> list[Result]:
        """Run NLTK once if it is installed, and add its first pairs to `scores`."""
        program, given = competitors.command_prefix(NLTK, self.build), self.text.inputs
        if isinstance(program, str):
            self.missing[NLTK.name] = f"{program}, or name an interpreter with --peers-python"
            return []

        def command(folder: Path) -> list[str]:
            return [*program, str(folder / "answer"), *map(str, given.paths)]

        def keep_scores(folder: Path) -> str:
            lines = (folder / "answer").read_text().splitlines()
            scores.update((pair, float(score)) for pair, score in csv.reader(lines))
            return "n/a"

        peer = Competitor(NLTK.name, "peer", 1, command, keep_scores)
        return self.measure(self.text.bytes, [peer], [given], 0)


ROWS = {
    "table": CountTable.table,
    "words": CountTable.words,
    "documents": CountTable.documents,
    "collocations": CountTable.collocations,
}


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add = parser.add_argument
    add("--only", nargs="+", choices=ROWS, default=list(ROWS), metavar="NAME", help=", ".join(ROWS))
    add("--workers", type=int, default=2, help="processes (default %(default)s)")
    add("--size", type=parse_size, default="400M", help="of the text (default %(default)s)")
    add("--peers-python", default=sys.executable, metavar="PATH", help="has scikit-learn and NLTK")
    add("--timeout", type=float, default=600, help="seconds for all runs of one program")
    add("--quick", action="store_true", help="20 MB and one round, to test the programs")
    options = parser.parse_args()
    if options.quick:
        options.size, options.rounds = parse_size("20M"), 1
    return options


def main() -> int:
    return CountTable.main("count", parse())
