"""Executor of the built-in word count, in which compiled kernels count and merge words without the
GIL."""

from __future__ import annotations

from collections.abc import Mapping

from engine.kernels import count_merge
from engine.kernels.words import WordTable, WordTooLong
from engine.mapreduce import progress
from engine.mapreduce.apps.text_job import text_option
from engine.mapreduce.apps.wordcount import stop_words_of
from engine.mapreduce.execution.executor import (
    MAP,
    READING,
    AttemptFailed,
    Executor,
    MergedPart,
    Segments,
)
from engine.mapreduce.execution.field_text import field_text
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.records.record_formats import MEMORY_SUFFIXES
from engine.mapreduce.job import Job
from engine.mapreduce.messages import JobConfig, Map, Reduce
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import memory_to_fill
from engine.static_typing import TYPE_CHECKING
from engine.storage.sorted_runs import COUNTS, RunWriter, SegmentRange

if TYPE_CHECKING:
    from engine.kernels.ngrams import NgramTable

_CHECKED_BYTES = 64 << 10
RELEASE_BYTES = 8 << 20
"""Size above which an empty word table is freed before a reduce task. A smaller one is kept, since
creating it again would cost more than it saves."""


class CountExecutor(Executor):
    """Base class of the two executors of the word count. It has their common reduce step, which
    merges counts and writes them as text."""

    kind = COUNTS
    merge_to_section = staticmethod(count_merge.merge_to_section)
    stages: Mapping[str, str] = {"_read_block": MAP}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._stop_words = [word.encode() for word in stop_words_of(job)]

    def _merge_to_text(
        self, segments: list[SegmentRange], out: int, task: Reduce, of_words: bool, **layout: bool
    ) -> MergedPart:
        arguments = self._merge_arguments(task) | {"min_count": text_option(self.job, "min_count")}
        if of_words:  # a table of single words counts stop words too, since that is faster
            arguments["stop_words"] = self._stop_words
        if not of_words or layout.get("grouped"):  # a large output, which the disk should begin now
            arguments["writeback"] = self.output_format == OutputFormat()
        arguments.update(layout)
        return count_merge.merge_to_text(segments, out, **arguments)


class NativeExecutor(CountExecutor):
    """Executor of a word count with simple options, whose kernel finds and counts the words in one
    pass. `TokenExecutor` handles the other options."""

    stages: Mapping[str, str] = {"_read_range": MAP, "_text_of": READING}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._table = self._new_table()

    def _new_table(self) -> WordTable | NgramTable:
        config, settings = self.config, self.job.settings
        size, _, per_line = self.documents.reading.ngram
        rules = {"rule": settings.get("words", "marks"), "isa": config.isa}
        rules["fold_case"] = settings.get("fold_case") == "yes"
        if size == 1:
            return WordTable(config.partitions, config.memory, **rules)
        from engine.kernels.ngrams import NgramTable

        rules |= {"size": size, "per_line": per_line, "stop_words": self._stop_words}
        return NgramTable(config.partitions, memory_to_fill(config.memory), **rules)

    @property
    def keys(self) -> int:
        """Return the number of distinct words whose counts the worker holds in memory."""
        return self._table.keys

    def _clear_table(self) -> None:
        self._table.clear()

    def _read_range(self, task: Map) -> bool:
        table, path = self._table, task.location or task.path
        reading = self.documents.reading
        if not isinstance(table, WordTable) or reading.field or reading.drops_colours:
            return False
        if path.endswith(MEMORY_SUFFIXES):
            return False
        position, is_malformed = task.start, False
        try:
            while True:
                malformed_before = table.malformed
                position = table.count(path, position, task.end, self.page)
                is_malformed |= table.malformed > malformed_before
                if position >= task.end:
                    break
                self._spill()
        except WordTooLong as error:
            raise word_too_long(task.path, error.offset) from error
        # Reading blocks checks them. The kernel takes ISO-2022 for ASCII, so one is always read.
        for _ in self._input.range_blocks(task, _CHECKED_BYTES):
            if not is_malformed:
                break
        return True

    def _text_of(self, block: Block) -> bytes:
        """Return the text to count in a block: all of it, or with `--field` the text of that field
        in its records."""
        if self.documents.has_field(block):
            reader = self.documents.reader(block.document.format)
            return field_text(self.job, reader, block, self._report, b"\n\n")[0]
        return block.data

    def _read_block(self, task: Map, block: Block) -> None:
        table, text, position = self._table, self._text_of(block), block.context
        try:
            while (position := table.add(text, position)) < len(text):
                self._spill()
        except WordTooLong as error:
            offset = block.offset + error.offset - block.context
            raise word_too_long(block.document.path, offset) from error

    def _spill(self) -> None:
        # Sorting a large table takes seconds, in which only the heartbeat shows progress.
        phase, self.page[progress.PHASE] = self.page[progress.PHASE], progress.COMMITTING
        super()._spill()
        self.page[progress.PHASE] = phase

    def _write_section(self, writer: RunWriter, task: int, attempt: int) -> Segments:
        self._records += self._table.words
        config = self.config
        return self._table.write_section(writer.fd, writer.position, config.job, task, attempt)

    def _free_table_memory(self) -> None:
        # Keys in the table are those of splits that are not committed yet.
        if not self.keys and self._table.memory > RELEASE_BYTES:
            self._table = self._new_table()

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        return self._merge_to_text(segments, out, task, isinstance(self._table, WordTable))


def word_too_long(path: str, offset: int) -> AttemptFailed:
    """Return the error for a word longer than 64 MiB, the limit of the compiled word count."""
    text = f"{path}: the word at byte {offset} is longer than 64 MiB; is this a text file?"
    return AttemptFailed("word", text)
