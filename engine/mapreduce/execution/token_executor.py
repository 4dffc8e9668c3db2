"""Executor of a word count with advanced options (a `WordRule`), which also counts in how many
documents each word occurs.

A table counts each document once per word, but one document may be read by several workers. So the
words from a *part* of a document are written with an identifier of that document, and the reduce
task counts the distinct identifiers; `engine.storage.sorted_runs` describes these keys. Parts have
a table of their own, so that the large table of whole documents need not be written whenever a part
ends.

With groups (`--by`), the tokenized text of whole documents is first collected by group. Then one
group after another is counted and written, which keeps the table in the processor's cache.

The tables always receive single words. A table of n-grams joins these words itself.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

from engine.errors import UsageError
from engine.kernels.tokens import PADDING
from engine.kernels.words import WordTable, WordTooLong, partition
from engine.mapreduce import progress
from engine.mapreduce.apps.text_job import STOP_WORDS_COUNTER, text_option
from engine.mapreduce.apps.word_finder import DOCUMENT_END
from engine.mapreduce.apps.wordcount import make_finder
from engine.mapreduce.execution.executor import (
    MAP,
    READING,
    SHUFFLE,
    UNCOMMITTED_NS_MAX,
    MergedPart,
)
from engine.mapreduce.execution.field_text import field_documents
from engine.mapreduce.execution.native_executor import (
    RELEASE_BYTES,
    CountExecutor,
    word_too_long,
)
from engine.mapreduce.inputs.blocks import Block
from engine.mapreduce.inputs.colour_codes import ESCAPE, without_colours
from engine.mapreduce.job import Job
from engine.mapreduce.messages import JobConfig, Map, Reduce, Scanned
from engine.mapreduce.request import memory_to_fill
from engine.static_typing import TYPE_CHECKING
from engine.storage.sorted_runs import SegmentRange

if TYPE_CHECKING:
    from engine.kernels.ngrams import NgramTable

    Table = WordTable | NgramTable

HELD_BYTES_MAX = 2 << 20
"""Bytes of a document's tokenized text that are held back until it is clear whether this worker
sees the whole document. Beyond this, counting begins anyway."""
GROUPED_BYTES_MAX = 32 << 20
"""With `--by`: limit for the tokenized text that is collected for all groups. When it is reached,
the groups are counted and written as one section of the run file."""
GROUP_BYTES_MAX = 4096
"""Limit for the length of a value of the `--by` field, since that value is stored with each word of
its group."""
_WAITING_BYTES = 200
"""With `--by`: estimated memory overhead of each document that waits in memory to be counted with
its group, apart from its text."""
_END = DOCUMENT_END + PADDING


class TokenExecutor(CountExecutor):
    """Counts the words or n-grams that a `WordFinder` finds."""

    stages: Mapping[str, str] = {
        "_documents_of": READING,
        "_end_document": MAP,
        "_write_groups": MAP,
        "_append": SHUFFLE,
    }

    def __init__(self, config: JobConfig, job: Job, page: memoryview) -> None:
        super().__init__(config, job, page)
        self._finder = make_finder(job, self.documents.reading.word_rule, config.isa, config.memory)
        self._finder.note_skipped = self.documents.reading.note_skipped
        self.documents.texts.defers_check = not self.documents.reading.field
        self._stop_words = [word.encode() for word in self._finder.stop_words]
        self._by = text_option(job, "by")
        self._packs = self._by == "document" and not self.documents.reading.field
        memory = memory_to_fill(config.memory) if self._finder.has_ngrams else config.memory
        memory = self._finder.memory_left(memory)
        self._share = memory // (3 if self._by else 2)
        self._whole, self._parts = self._new_table(), self._new_table()
        self._waiting: dict[bytes, list[bytes]] = defaultdict(list)
        self._waiting_bytes = 0
        self._section: dict[int, tuple[int, int]] = {}
        """(bytes, records) of each partition in the section of the run file that is being
        written."""
        self._section_bytes = self._cut_documents = self._run_task = 0

        # The current document has either its tokens held, or them counted in one of the tables.
        self._path, self._group = "", b""
        self._held: list[bytes] = []
        self._context = b""
        """The words of the current document just before the text that is waiting to be counted.
        They are needed to form the n-grams that continue into that text."""
        self._target: Table | None = None

    def _new_table(self) -> Table:
        partitions, rule = 1 if self._by else self.config.partitions, self._finder.rule
        if not self._finder.has_ngrams:
            return WordTable(partitions, self._share, isa=self.config.isa)
        from engine.kernels.ngrams import NgramTable

        return NgramTable(
            partitions,
            self._share,
            shortest=rule.sizes[0],
            size=rule.sizes[1],
            rule="tokens",
            per_line=rule.per_line,
            stop_words=self._stop_words,
            isa=self.config.isa,
        )

    @property
    def keys(self) -> int:
        """Return the number of keys in memory: those in the tables for whole and for partial
        documents, plus an estimate for the text that is not counted yet."""
        return self._whole.keys + self._parts.keys + self._waiting_bytes // 16

    def should_commit(self) -> bool:
        """Return whether to write the counts to disk and report them now.

        In the middle of a large document, that is postponed for up to `UNCOMMITTED_NS_MAX`, since
        the words of a partial document need an extra sorted section in the file.
        """
        can_wait = self._target is self._whole and self._uncommitted_ns < UNCOMMITTED_NS_MAX
        return not can_wait and super().should_commit()

    def _clear_table(self) -> None:
        self._whole.clear()
        self._parts.clear()
        self._waiting.clear()
        self._section.clear()
        self._waiting_bytes = self._section_bytes = 0
        self._path, self._held, self._target = "", [], None

    # --- blocks ---

    def _read_split(self, task: Map) -> Scanned:
        self._run_task = task.task
        report = super()._read_split(task)
        if task.files or report.is_last or (not task.chunk_bytes and task.end >= task.identity[0]):
            self._end_document()
        return report

    def _read_block(self, task: Map, block: Block) -> None:
        finder = self._finder
        finder.path = block.document.path
        try:
            if self.documents.has_field(block):
                self._read_records(task, block)
            else:
                self._read_text(task, block)
        except WordTooLong as error:
            raise word_too_long(finder.path, block.offset) from error

    def _read_text(self, task: Map, block: Block) -> None:
        path, text = block.document.path, block.data[block.context :]
        tokens = self._finder.tokens(text)
        if self._finder.tokenizer.malformed and not self.documents.reading.field:
            self.documents.texts.check(block.document, text, block.offset)
        if not block.offset or path != self._path:
            self._end_document()
            self._path, self._group = path, self._group_of(task, block)
            if block.offset:
                self._target = self._parts
        if not self._held:
            self._context = self._finder.replaced_context(block.data[: block.context])
        self._held.append(tokens)
        if self._target is None and sum(map(len, self._held)) > HELD_BYTES_MAX:
            self._target = self._parts if self._by else self._whole
        if self._target is not None:
            self._count_held()

    def _read_records(self, task: Map, block: Block) -> None:
        """Count the words in `--field` of each record, with each record as a document."""
        from engine.mapreduce.inputs.records.json_documents import record_of_part

        text, ends, values = self._documents_of(block)
        if self.documents.reading.drops_colours and ESCAPE in text:
            texts = [without_colours(text[start:end]) for start, end in pairwise([0, *ends])]
            text, ends = b"".join(texts), list(accumulate(map(len, texts)))
        if (start := record_of_part(block)) is not None:
            record = block.document._replace(path=f"{block.document.path}#{start}")
            self._read_text(task, block._replace(document=record, data=text, offset=1))
            return
        self._end_document()
        documents = self._finder.tokens(text, ends)
        if values is None:
            self._add_documents(self._group_of(task, block), documents)
        else:
            groups = {value: self._group_of_value(block, value) for value in set(values)}
            for value, tokens in zip(values, documents.split(DOCUMENT_END), strict=False):
                self._add_documents(groups[value], tokens + DOCUMENT_END)

    def _documents_of(self, block: Block) -> tuple[bytes, Sequence[int], list[str] | None]:
        reader = self.documents.reader(block.document.format)
        return field_documents(self.job, reader, block, self._report)

    def _group_of(self, task: Map, block: Block) -> bytes:
        document = block.document
        if self._by == "folder":
            file = task.files[self._input.file_number] if task.files else None
            path, name = (file[0], file[3]) if file else (task.path, task.display_name)
            return _group_key(os.path.dirname(name + document.path.removeprefix(path)) or ".")
        return _group_key(document.display_name or document.name) if self._by else b""

    def _group_of_value(self, block: Block, value: str) -> bytes:
        if len(group := _group_key(value)) > GROUP_BYTES_MAX + 1:
            raise UsageError(
                f"--by {self._by}: a value in {block.document.path} is longer than "
                f"{GROUP_BYTES_MAX} bytes ({value[:40]!r}…); name a field with short values."
            )
        return group

    # --- the current document ---

    def _count_held(self) -> None:
        if not self._held:
            return
        position = len(self._context)
        tokens = b"".join([self._context, *self._held] if position else self._held)
        self._held = []
        if self._target is self._whole:
            if (position := self._whole.add_tokens(tokens, position)) == len(tokens):
                return
            self._write_section_of(self._whole, self._group, self._identifier())
            self._target = self._parts
        self._count_part(tokens, position, self._group, self._identifier())

    def _end_document(self, *, is_whole: bool = True) -> None:
        """Finish counting the current document.

        With `is_whole=False`, this worker has seen only a part of it. Its words are then written
        with the document's identifier, so that the reduce task counts the document once per word
        even if other workers have read the rest.
        """
        if not self._path:
            return
        if self._target is None and is_whole:
            self._add_documents(self._group, b"".join([*self._held, _END]))
        elif self._target is self._whole and is_whole:
            self._whole.add_tokens(_END)
        else:
            self._target = self._target or self._parts
            self._count_held()
            self._write_section_of(self._target, self._group, self._identifier())
        self._path, self._held, self._target = "", [], None

    def _identifier(self) -> bytes:
        from hashlib import blake2b

        return blake2b(os.fsencode(self._path), digest_size=12).digest()

    def _count_part(self, tokens: bytes, position: int, group: bytes, identifier: bytes) -> None:
        while (position := self._parts.add_tokens(tokens, position)) < len(tokens):
            self._write_section_of(self._parts, group, identifier)

    def _on_split_gap(self, task: Map) -> None:
        self._end_document(is_whole=False)
        super()._on_split_gap(task)

    # --- whole documents ---

    def _add_documents(self, group: bytes, tokens: bytes) -> None:
        if not self._by:
            self._count_documents(group, tokens or PADDING)
            return
        self._waiting[group].append(tokens)
        self._waiting_bytes += len(tokens) + _WAITING_BYTES
        if self._waiting_bytes > min(GROUPED_BYTES_MAX, self._share // 2):
            self._write_groups()

    def _count_documents(self, group: bytes, tokens: bytes) -> None:
        position = 0
        while (position := self._whole.add_tokens(tokens, position)) < len(tokens):
            # The table is full, so the rest of this document is a part. No other run has it.
            self._cut_documents += 1
            identifier = b"%d %d" % (self._run_task, self._cut_documents)
            end = tokens.find(DOCUMENT_END, position) + 1 or len(tokens)
            self._write_section_of(self._whole, group, identifier)
            self._count_part(tokens[: end - 1] + PADDING, position, group, identifier)
            self._write_section_of(self._parts, group, identifier)
            position = end

    def _write_groups(self) -> None:
        for group in sorted(self._waiting, key=lambda group: (self._partition_of(group), group)):
            self._count_documents(group, b"".join([*self._waiting.pop(group), PADDING]))
            self._append(self._whole, group)
        self._waiting_bytes = 0
        self._end_section()

    # --- sections ---

    def _partition_of(self, group: bytes) -> int:
        return partition(group, self.config.partitions) if self._by else 0

    def _append(self, table: Table, group: bytes, identifier: bytes = b"") -> None:
        """Append the word counts in `table` to the worker's file of map output, and empty the
        table.

        `group` is the prefix of the keys with `--by`. `identifier` names the document if the counts
        come from only a part of one.
        """
        writer, first = self._run_writer(), self._partition_of(group)
        self._records += table.words
        if not isinstance(table, WordTable) and table.left_out and text_option(self.job, "table"):
            self.job.increment(STOP_WORDS_COUNTER, table.left_out)
        self._keys_written += table.keys
        place = (writer.fd, writer.position + self._section_bytes)
        numbers = (self.config.job, self._first_task, self._attempts[-1])
        # Sorting a large table takes seconds, in which only the heartbeat shows progress.
        phase, self.page[progress.PHASE] = self.page[progress.PHASE], progress.COMMITTING
        parts = table.write_section(
            *place, *numbers, partition=first, group=group, document=identifier, packs=self._packs
        )
        self.page[progress.PHASE] = phase
        self._beat()
        for number, (_, length, records) in enumerate(parts, first):
            before = self._section.get(number, (0, 0))
            self._section[number] = (before[0] + length, before[1] + records)
            self._section_bytes += length

    def _end_section(self) -> None:
        writer = self._run_writer()
        if self._section_bytes:
            parts = [self._section.get(number, (0, 0)) for number in range(writer.partitions)]
            offsets = accumulate((length for length, _ in parts), initial=writer.position)
            segments = [(at, *part) for at, part in zip(offsets, parts, strict=False)]
            writer.add_section(self._first_task, segments)
        self._section.clear()
        self._section_bytes = 0

    def _write_section_of(self, table: Table, group: bytes, identifier: bytes = b"") -> None:
        self._append(table, group, identifier)
        self._end_section()

    def _spill(self) -> None:
        self._end_document(is_whole=False)
        self._write_groups()
        self._write_section_of(self._whole, b"")

    # --- reduce ---

    def _free_table_memory(self) -> None:
        is_large = self._whole.memory + self._parts.memory > RELEASE_BYTES
        if is_large and not self.keys and not self._path:
            self._whole, self._parts = self._new_table(), self._new_table()

    def _merge_partition(self, segments: list[SegmentRange], out: int, task: Reduce) -> MergedPart:
        layout = {"grouped": bool(self._by), "table": text_option(self.job, "table")}
        return self._merge_to_text(
            segments, out, task, not self._finder.has_ngrams, documents=True, **layout
        )


def _group_key(name: str) -> bytes:
    """Return the prefix of all keys in a group of `--by`: its name and a tab. Control characters
    and bytes that are not UTF-8 are escaped."""
    if not name.isprintable():
        name = re.sub("[\0-\x1f\ud800-\udfff]", lambda found: repr(found[0])[1:-1], name)
        name = name.replace("\\udc", "\\x")  # a byte of a file's name that is not UTF-8
    return name.encode() + b"\t"
