"""`WordCounts`: runs the job for one corpus or two, and reads the result as a sorted table."""

from __future__ import annotations

import os
import sys

from engine.errors import JobFailed, RefusedError, UsageError
from engine.json_text import json_text
from engine.kernels.frequencies import Batch
from engine.mapreduce import client
from engine.mapreduce.apps.text_job import IMPLIED, NOT_SET, STOP_WORDS_COUNTER
from engine.mapreduce.counting.sorted_table import SortedTable, TableSource
from engine.mapreduce.counting.table_tasks import BATCH_ROWS
from engine.mapreduce.counting.table_threads import ThreadRunner
from engine.mapreduce.counting.totals import Totals, totals_by_size
from engine.mapreduce.counting.work_folder import WorkFolder
from engine.mapreduce.inputs.extraction.kinds import extraction_variant
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.inputs.listing import find_inputs, selection_for
from engine.mapreduce.other_releases import OTHER_RELEASE, RELEASE, own_release, stdin_is_gone
from engine.mapreduce.outputs.output_committer import OUTPUT_PREFIX
from engine.mapreduce.request import Request, Summary, default_memory, memory_to_fill
from engine.runtime.system import usable_cores
from engine.static_typing import TYPE_CHECKING, Any, Iterator
from engine.storage.files import write_atomically
from engine.terminal import print_notice

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

DEFAULT_OPTIONS = {"words": "prose", "extract": "yes"}
COLUMNS = ("word", "count", "documents", "per_million")
COMPARISON_COLUMNS = (
    "word", "count", "other_count", "per_million", "other_per_million", "log_likelihood",
    "log_ratio",
)  # fmt: skip
COLLOCATION_COLUMNS = ("word", "count", "documents", "log_likelihood", "pmi", "log_dice")
SPARK_REDUCERS = 10
_NUMBER_MAX = (1 << 63) - 1


class _NoSession:
    """A context manager that does nothing. It replaces `nullcontext`, whose import would slow the
    start of a small count."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        pass


class WordCounts:
    """Counts the words in the inputs of `request`, and optionally in a second corpus to compare
    `against`.

    The constructor checks the options and raises UsageError. `run` does the counting, and `table`
    sorts the result. If `request.reducers` is 0, the number of reducers is chosen automatically.
    """

    def __init__(
        self,
        request: Request,
        against: tuple[str, ...] = (),
        *,
        collocations: bool = False,
        min_documents: int = 1,
    ) -> None:
        options = DEFAULT_OPTIONS | dict(request.options) | {"table": "yes"}
        if (pattern := options.get("word_pattern")) and "extract" not in dict(request.options):
            from engine.mapreduce.apps.patterns import spells_address

            if spells_address(pattern):
                options["extract"] = IMPLIED
        # The job keeps rare words, since they are part of the totals.
        self.min_count = _min_count(options.pop("min_count", "1"))
        self.min_documents = min(min_documents, _NUMBER_MAX)
        self.by, self.collocations = options.get("by"), collocations
        if collocations:
            _check_collocations(options, against)
            options["ngram"] = "1-2"
        self._ngram = options.get("ngram", "1").replace(NOT_SET, "1")
        if against and self.by is not None:
            raise UsageError("--against compares whole corpora; leave out --by.")
        if "-" in request.inputs and "-" in against:
            raise UsageError("Standard input can be only one of the corpora; save the other one.")
        request = request._replace(options=tuple(options.items()))
        self.requests = [request]
        """One `wordcount` request for each corpus."""
        if against:
            self.requests.append(request._replace(inputs=against))
        self.summaries: list[Summary] = []
        self._stop_words = 0
        self._tables: dict[TableSource, SortedTable] = {}
        self._memory = memory_to_fill(request.memory or default_memory(1))
        self.columns: tuple[str, ...] = COMPARISON_COLUMNS if against else COLUMNS
        if collocations:
            self.columns = COLLOCATION_COLUMNS
        if self.by is not None:
            self.columns = ("group" if self.by.lower() in COLUMNS else self.by, *COLUMNS)

    def session(self) -> AbstractContextManager[None]:
        """Return a context in which the word counts and the tasks that sort and write their table
        share one Spark session. If the count does not run on Spark, the context does nothing."""
        if not self.requests[0].is_on_spark:
            return _NoSession()
        from engine.mapreduce.spark.session import shared_session

        return shared_session()

    def run(self, folder: WorkFolder) -> None:
        """Run or resume the word count of each corpus. Raises an EngineError if a count fails, or
        if a corpus has no words."""
        self._folder = folder
        reducers = self.requests[0].reducers or self._default_reducers()
        self.requests = [request._replace(reducers=reducers) for request in self.requests]
        if len(self.requests) > 1:
            _check_listing(self.requests[1])
        self._run_jobs()

    def _default_reducers(self) -> int:
        """Return the default number of reducers: `SPARK_REDUCERS` on Spark, and otherwise one for
        each core, or for each worker if there are more workers than cores. Each reducer's output
        file is later sorted by one thread.

        If the number differs from the number of cores, it is saved in the work folder, because a
        resumed count needs the same number.
        """
        if self.requests[0].is_on_spark:
            return SPARK_REDUCERS
        path = self._folder.reducers_path
        if os.path.exists(path):
            with open(path, "rb") as file:
                return int(file.read())
        workers, cores = self.requests[0].workers or 0, usable_cores()
        if workers <= cores or os.path.exists(self._folder.job_path(0)):
            return cores
        write_atomically(path, b"%d" % workers)
        return workers

    def _run_jobs(self) -> None:
        for index, request in enumerate(self.requests):
            placed = self._folder.place_job(request, index)
            summary = _run_job(placed, self._folder.summary_path(index))
            if not summary.distinct:
                unit = "words" if dict(request.options).get("ngram", "1") == "1" else "n-grams"
                error = JobFailed(
                    f"No {unit} were found in {corpus_name(request)}; check that it has text, and "
                    "the options that select files, fields and words."
                )
                for warning in summary.warnings:
                    error.add_note(f"engine: {warning}")
                raise error
            counters = dict(summary.counters)
            self._stop_words = counters.pop(STOP_WORDS_COUNTER, 0)
            self.summaries.append(summary._replace(output="", counters=counters))

    def table(self, top: int | None, corpus: int | None = None) -> SortedTable:
        """Sort the counts, and return the table with the first `top` rows of each group. Raises
        OSError.

        If `corpus` is given (0 or 1), the table has only the words of that corpus, and ignores
        `min_count` and `min_documents`.
        """
        return self._table_of(self._source(top, corpus))

    def _source(self, top: int | None, corpus: int | None = None) -> TableSource:
        indexes = range(len(self.requests)) if corpus is None else [corpus]
        return TableSource(
            parts=self._parts(indexes[0]),
            other_parts=self._parts(1) if len(indexes) > 1 else (),
            rows=sum(self.summaries[index].distinct for index in indexes),
            has_groups=self.by is not None,
            by_size="-" in self._ngram,
            min_count=self.min_count if corpus is None else 1,
            top=None if top is None else min(top, _NUMBER_MAX),
            min_documents=self.min_documents if corpus is None else 1,
            collocations=self.collocations,
            stop_words=self._stop_words if self.collocations else 0,
        )

    def _table_of(self, source: TableSource) -> SortedTable:
        if source not in self._tables:
            self._tables[source] = self._sort(source, self._folder.new_sort_folder())
        return self._tables[source]

    def _sort(self, source: TableSource, folder: str) -> SortedTable:
        if not self.requests[0].is_on_spark:
            return SortedTable(source, folder, self._runner())
        from engine.mapreduce.counting.table_executors import TASK_ROWS, SparkRunner

        return SortedTable(source, folder, SparkRunner(self.requests[0], folder), TASK_ROWS)

    def _runner(self) -> ThreadRunner:
        request = self.requests[0]
        workers = 1 if request.on == "inline" else request.workers or usable_cores()
        has_table_on_screen = request.out == "-" and sys.stdout.isatty()
        return ThreadRunner(workers, self._memory, request.progress and not has_table_on_screen)

    def batches(
        self, top: int | None, rows_max: int = BATCH_ROWS, corpus: int | None = None
    ) -> Iterator[Batch]:
        """Yield the rows of the sorted table in batches of at most `rows_max`. `top` and `corpus`
        are as for `table`. Raises JobFailed."""
        try:
            yield from self.table(top, corpus).batches(rows_max, self._memory)
        except OSError as error:
            raise self._failure(error) from error

    def _failure(self, error: OSError) -> JobFailed:
        return JobFailed(f"{error.filename or self._folder.path}: {error.strerror or error}.")

    def rows(self, top: int | None) -> Iterator[tuple[Any, ...]]:
        """Yield each row of the sorted table as a tuple, with a cell for each of `columns`."""
        for batch in self.batches(top):
            yield from map(batch.row, range(len(batch)))

    def totals(self, corpus: int) -> Totals:
        """Return the total numbers of words and n-grams in corpus 0 or 1. `table` must have been
        called before, since sorting computes them."""
        if self.by is not None:
            return Totals(None, False)
        parts = self._parts(corpus)
        sums = next(
            table.totals[0 if source.parts == parts else 1]
            for source, table in self._tables.items()
            if parts in (source.parts, source.other_parts)
        )
        by_size = totals_by_size(self._ngram, sums)
        if self.collocations:
            return Totals({1: by_size[1]}, False)
        stop_words = dict(self.requests[corpus].options).get("stop_words", NOT_SET)
        return Totals(by_size, stop_words != NOT_SET)

    def advice_for_empty_table(self) -> str:
        """Return advice for the user if the table has no rows, such as "lower --min-count". Raises
        JobFailed."""
        source = self._source(top=1)
        alone = {
            "--min-count": source._replace(min_documents=1),
            "--min-documents": source._replace(min_count=1),
        }
        try:
            if self.collocations and not self._table_of(source).totals[0][1]:
                return "the text has no two neighbouring words that are counted"
            if self.min_count == 1 or self.min_documents == 1:
                return "lower --min-count" if self.min_documents == 1 else "lower --min-documents"
            too_high = [flag for flag, one in alone.items() if not self._table_of(one).rows]
        except OSError as error:
            raise self._failure(error) from error
        return f"lower {' and '.join(too_high) or ' or '.join(alone)}"

    def warnings(self) -> list[str]:
        """Return the warnings from the word counts of all corpora."""
        return list(dict.fromkeys(text for one in self.summaries for text in one.warnings))

    def _parts(self, index: int) -> tuple[str, ...]:
        prefix = os.path.join(self._folder.job_path(index), OUTPUT_PREFIX)
        return tuple(f"{prefix}{number}" for number in range(self.requests[index].reducers))


def corpus_name(request: Request) -> str:
    """Return a short name for the inputs of a request, such as "a.txt and 2 more"."""
    first, *rest = request.inputs
    name = "standard input" if first == "-" else public_name(first)
    return f"{name} and {len(rest):,} more" if rest else name


def _min_count(text: str) -> int:
    if text.isascii() and text.isdigit() and len(text) < 20 and 1 <= int(text) <= _NUMBER_MAX:
        return int(text)
    raise UsageError(f"--min-count {text}: give a number from 1 to 2^63 - 1.")


def _check_collocations(options: dict[str, str], against: tuple[str, ...]) -> None:
    if against or "by" in options:
        flag = "--against" if against else "--by"
        raise UsageError(f"--collocations ranks the pairs of one whole corpus; leave out {flag}.")
    if options.get("ngram", "2") not in ("2", "1-2"):
        raise UsageError("--collocations ranks pairs of words; leave out --ngram.")


def _check_listing(request: Request) -> None:
    """Raise an error if an input of a request is missing, or unreadable by its name. This
    refuses the corpus of `--against` before the first one is counted."""
    from engine.mapreduce.apps.wordcount import WordCount
    from engine.mapreduce.inputs.blocks import reading_of
    from engine.mapreduce.inputs.documents import DocumentReader
    from engine.mapreduce.loading.job_loader import create_job

    files = find_inputs(request.inputs, selection_for(request))
    reading = reading_of(create_job(WordCount, request.app, request.options), "")
    DocumentReader(reading).check_listed([one for one in files if not one.is_stream])


def _run_job(request: Request, path: str) -> Summary:
    """Run a job. Its summary is saved, since the manifest of a finished job lacks the warnings."""
    request = request._replace(output_format="", compress="", spreadsheet=False)
    again = request._replace(resume=False, force=True, starts_over=True)
    saved = _read_saved(path)
    if saved is not None and saved.get(RELEASE) != own_release():
        if "-" in request.inputs:
            raise stdin_is_gone("The count")
        print_notice(f"the count of {corpus_name(request)} starts over, since {OTHER_RELEASE}.")
        os.unlink(path)
        request = again
    summary = client.run(request)
    if summary.notes.get("complete"):
        if saved and saved["extraction"] == extraction_variant():
            _check_unchanged(request, saved["encoding"], path)
            summary = Summary(*saved["summary"])
            return summary._replace(
                warnings=tuple(summary.warnings), samples=tuple(summary.samples)
            )
        summary = client.run(again)
    saved = {
        RELEASE: own_release(),
        "extraction": extraction_variant(),
        "encoding": request.encoding,
        "summary": list(summary),
    }
    write_atomically(path, json_text(saved).encode(), sync=False)
    return summary


def _read_saved(path: str) -> dict[str, Any] | None:
    """Return what `_run_job` has saved about a finished job, or None if that is missing or torn, as
    after a crash. The dict is empty if the file has another format."""
    if not os.path.exists(path):
        return None
    import json

    try:
        with open(path, "rb") as file:
            saved = json.load(file)
    except ValueError:
        return None
    return saved if isinstance(saved, dict) else {}


def _check_unchanged(request: Request, encoding: str, path: str) -> None:
    """Raise RefusedError if `--encoding`, an input file or a word list has changed since a job's
    summary was saved at `path`. The job's manifest would not reveal such a change."""
    inputs = find_inputs(request.inputs, selection_for(request))
    files = [entry.path for entry in inputs]
    options = dict(request.options)
    files += [*options.get("stop_words", "").split("\n"), options.get("lemmas", "")]
    saved_at = os.stat(path).st_mtime_ns
    changed = (one for one in files if os.path.isfile(one) and os.stat(one).st_ctime_ns > saved_at)
    what = "--encoding" if encoding != request.encoding else next(changed, "")
    if what:
        raise RefusedError(f"{what} has changed since the count began; start over with --force.")
