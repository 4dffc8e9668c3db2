"""Executors of the built-in `grep` and `index`: kernels do most of the work of their `map`.

They write the same runs as `PythonExecutor`, which runs a subclass with a `map` of its own.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from itertools import repeat

from engine.kernels.lines import LineFilter, count_lines
from engine.kernels.words import WordTable, WordTooLong
from engine.mapreduce import progress
from engine.mapreduce.apps.grep import Grep, search_pattern
from engine.mapreduce.apps.index import Index
from engine.mapreduce.apps.text_job import TextJob, text_option
from engine.mapreduce.apps.wordcount import make_finder
from engine.mapreduce.execution.executor import MAP, READING, SHUFFLE
from engine.mapreduce.execution.field_text import field_text
from engine.mapreduce.execution.native_executor import word_too_long
from engine.mapreduce.execution.python_executor import PythonExecutor
from engine.mapreduce.inputs.blocks import BYTE_ORDER_MARK, Block
from engine.mapreduce.inputs.records.line_records import split_lines
from engine.mapreduce.inputs.records.record_formats import LINES
from engine.mapreduce.inputs.task_input import BLOCK_BYTES
from engine.mapreduce.job import Job, Pair, path_to_text
from engine.mapreduce.messages import JobConfig, Map


class _TextExecutor(PythonExecutor):
    """Base class of the executors of `grep` and `index`, which pass a whole block of text to a
    kernel instead of calling `map` for each line."""

    stages: Mapping[str, str] = {"_read_block": MAP, "_text_of": READING}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._block_bytes = BLOCK_BYTES

    def _text_of(self, block: Block, separator: bytes = b"\n") -> bytes:
        """Return the text of a block, or with `--field` the text of that field in its records. Add
        the block's records to the count."""
        reader = self.documents.reader(block.document.format)
        if reader.reading.field:
            text, records = field_text(self.job, reader, block, self._report, separator)
        else:
            text = block.data
            rest = text[text.rfind(b"\n") + 1 :]
            records = count_lines(text)
            if rest.replace(BYTE_ORDER_MARK.encode(), b""):  # a last line without a line end
                records += 1
        self._records += records
        return text


class GrepExecutor(_TextExecutor):
    """Executor of `grep`. A compiled filter selects the lines that contain a literal string which
    the pattern requires, and `map` is called only for those."""

    stages: Mapping[str, str] = {}

    def __init__(self, config: JobConfig, job: Job, page: memoryview, lines: LineFilter) -> None:
        super().__init__(config, job, page)
        self._filter = lines

    def _read_block(self, task: Map, block: Block) -> None:
        if candidates := self._filter.select(self._text_of(block)):
            text = candidates.decode("utf-8", "replace")
            # For a field, `map` itself removes the carriage return at the end of a line.
            lines = text.split("\n")[:-1] if self.documents.reading.field else split_lines(text)
            as_lines = block._replace(
                document=block.document._replace(format=LINES), data=candidates
            )
            self._map_block(task, as_lines, lines, {})


class IndexExecutor(_TextExecutor):
    """Executor of `index`. A compiled table collects the distinct words of a document, and each
    then becomes one pair (word, document)."""

    stages: Mapping[str, str] = {"_finish_map": SHUFFLE}

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        self._finder, memory = None, config.memory
        if rule := vars(job).get("_engine_word_rule"):
            self._finder = make_finder(job, rule, config.isa, memory)
            memory = self._finder.memory_left(memory)
        share = memory // 4
        name = "marks" if rule else job.settings["words"]
        self._words = WordTable(1, share, rule=name, isa=config.isa)
        self._name = ""
        super().__init__(config._replace(memory=memory - share), job, page)
        if self._finder:
            self._finder.note_skipped = self.documents.reading.note_skipped

    @property
    def keys(self) -> int:
        """Return the number of keys in the table of pairs, plus the words collected for the current
        document."""
        return super().keys + self._words.keys

    def _clear_table(self) -> None:
        super()._clear_table()
        self._words.clear()

    def _on_split_gap(self, task: Map) -> None:
        """Do nothing. Before a split that does not follow the last one, other jobs spill their map
        output to disk to keep values in the order of the input. An index does not need that order.
        """

    def _read_block(self, task: Map, block: Block) -> None:
        name = block.document.display_name or block.document.name
        if name != self._name:
            self._finish_map()
            self._name = name
        try:
            if self._finder is None:
                self._add(self._words.add, self._text_of(block))
                return
            self._finder.path = block.document.path
            text = self._text_of(block, b"\n\n") if self.documents.has_field(block) else block.data
            for tokens in self._finder.terms(text, block.context):
                self._add(self._words.add_tokens, tokens)
        except WordTooLong as error:
            raise word_too_long(block.document.path, block.offset + error.offset) from error
        if not self.documents.has_field(block):
            self._records += count_lines(text[block.context :])

    def _add(self, add: Callable[[bytes, int], int], text: bytes) -> None:
        position = 0
        while (position := add(text, position)) < len(text):
            self._finish_map()

    def _finish_map(self) -> None:
        def pairs(name: str, words: list[str]) -> Iterable[Pair]:
            return zip(words, repeat(name))

        if self._words.keys:
            self.page[progress.PHASE] = progress.MAPPING  # a phase with a heartbeat
            words = self._words.take_words()
            if self._finder is not None and (left_out := self._finder.stop_words):
                words = [word for word in words if word not in left_out]
            self._feed(pairs, path_to_text(self._name), [words])


def make_text_executor(config: JobConfig, job: TextJob, page: memoryview) -> PythonExecutor:
    """Return the executor for a `TextJob` that runs partly in Python, such as `grep` or `index`.
    Choose an executor with a compiled `map` if the job allows it, and `PythonExecutor` otherwise.
    """
    from engine.mapreduce.apps.grep_filter import line_filter

    def has_methods_of(cls: type[Job], *names: str) -> bool:
        return all(
            getattr(getattr(job, name), "__func__", 0) is getattr(cls, name) for name in names
        )

    if "_engine_word_rule" in vars(job):
        return IndexExecutor(config, job, page)
    if job.records != LINES and not text_option(job, "field"):
        return PythonExecutor(config, job, page)
    if has_methods_of(Index, "map", "combine", "reduce") and not vars(job).get("_engine_rule"):
        return IndexExecutor(config, job, page)
    # With a record timeout, each line must be a record.
    if has_methods_of(Grep, "map") and not config.timed:
        pattern = search_pattern(job)
        # A subclass may search in another way, such as with flags.
        is_same = vars(job).get("_search") == re.compile(pattern).search
        if is_same and (lines := line_filter(pattern)) is not None:
            return GrepExecutor(config, job, page, lines)
    return PythonExecutor(config, job, page)
