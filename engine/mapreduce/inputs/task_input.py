"""`TaskInput`: reads the blocks of records for the map tasks of one worker.

Any worker can read any task without help. For a chunk of a compressed file, it decodes the file up
to that chunk, and keeps its position for a later chunk. To save that time, another worker may
already have written the chunk to a buffer file; see `chunk_files`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from io import BufferedReader
from itertools import islice

from engine.kernels.small_files import read_unchanged
from engine.mapreduce.inputs import chunk_files
from engine.mapreduce.inputs.blocks import Block, Reading
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.unpacking import OpenInput, open_data
from engine.mapreduce.inputs.document_counts import PLAIN, READ, count_note
from engine.mapreduce.inputs.documents import NOTES, DocumentReader
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, check_unchanged, is_url
from engine.mapreduce.inputs.records.record_formats import WORDS
from engine.mapreduce.inputs.splits import chunk_size
from engine.mapreduce.messages import Map, TaskFile
from engine.static_typing import BinaryIO

BLOCK_BYTES = 512 << 10
"""Size of the blocks in which compiled code, such as the word count, gets its input. It also
affects how a compressed file is divided among map tasks, so `splits.VERSION` must be raised if it
changes."""
BLOCK_WEIGHT = 512
"""When a compressed file or archive is divided among map tasks, each block of records counts as
this many bytes more than it has. This limits the number of tiny or empty documents in one task."""
DOWNLOAD_THREADS = 8
"""Number of small remote files that one task downloads at the same time."""


class TaskInput:
    """Reads the input of one worker's map tasks, one task at a time. After an EngineError or
    OSError, `close` must be called before it is used again."""

    def __init__(self, documents: DocumentReader, shared: str) -> None:
        self.documents = documents
        self._shared = shared
        """A folder that all workers can reach, even on Spark. The checksums of remote files are
        kept there."""
        self.file_number = 0
        """For a task with several small files, the index of the file from which the current block
        comes."""
        self.chunk_number = 0
        """A compressed file is decoded in chunks, normally one for each task. If a task has
        several, as on Spark, this is the index of the chunk from which the current block of records
        comes."""
        self.input_bytes = 0
        """How many bytes of the input files the last task has consumed, counted before
        decompression."""
        self.is_last = False
        """True if the last task has reached the end of a sequentially read file, so that the file's
        later tasks are empty."""
        self._cursor: _Cursor | None = None
        # After this, glibc keeps the memory of freed blocks instead of faulting it in for each.
        bytes(8 * BLOCK_BYTES)

    def blocks(self, task: Map, block_bytes: int) -> Iterator[Block]:
        """Yield the input of a map task as blocks of records, of about `block_bytes` each. That
        argument is ignored for a large file that is decoded sequentially, such as a gzip file,
        because all workers must cut it into the same blocks."""
        self.file_number, self.input_bytes, self.is_last = 0, task.end - task.start, False
        self.documents.threads.count = 1
        if task.files:
            yield from self._counted(self._read_batch(task.files, block_bytes))
            return
        check_unchanged(task.path, task.identity)
        if task.chunk_bytes:
            blocks = self._read_buffer(task) if task.buffer_path else self._decode(task)
            size = _block_size(task, self.documents.reading)
            yield from self._counted(self.documents.expand(blocks, size))
        else:
            yield from self._counted(self._read_range(task, block_bytes))
        check_unchanged(task.path, task.identity)

    def range_blocks(self, task: Map, block_bytes: int) -> Iterator[Block]:
        """Yield the blocks of a byte range, without counting its document."""
        return map(self.documents.texts.prepare, self._read_range(task, block_bytes))

    def _read_range(self, task: Map, block_bytes: int) -> Iterator[Block]:
        entry, span = _input_of(task), (task.start, task.end)
        return self.documents.read_range(entry, task.display_name, *span, block_bytes)

    def count_range(self, task: Map) -> None:
        """Count the uncompressed text file of `task` as one document for the job's summary. Of the
        tasks that share a file, only the one that covers its first byte counts it.

        This is a separate method because compiled code may read the task's byte range without
        calling `blocks`.
        """
        if not task.start and self.documents.counts_documents:
            self.documents.reading.note(count_note(PLAIN, READ))

    def _counted(self, blocks: Iterator[Block]) -> Iterator[Block]:
        """Yield `blocks` ready for the job, and at the end report how many documents begin in them,
        for the job's summary."""
        counts: dict[str, int] = {}
        for block in blocks:
            if not block.offset and block.size and not self.documents.has_field(block):
                kind = block.document.kind
                counts[kind] = counts.get(kind, 0) + 1
            yield self.documents.texts.prepare(block)
        for kind, count in counts.items() if self.documents.counts_documents else ():
            self.documents.reading.note(count_note(kind, READ, count))

    def share(self, task: Map, path: str) -> None:
        """Decode the part of a large compressed file that `task` covers, and write its records to a
        new file at `path`. The worker that runs the task then reads that file (the task's
        `buffer_path`), and need not decompress the input itself."""
        with open(path, "xb", buffering=0) as file:
            chunk_files.write_blocks(file.fileno(), self._decode(task))
            chunk_files.write_end(file.fileno(), self.input_bytes, self.is_last)

    def close(self) -> None:
        """Close the file that is being decoded sequentially, if there is one."""
        cursor, self._cursor = self._cursor, None
        if cursor is not None:
            cursor.close()

    # --- batches ---

    def _read_batch(self, files: tuple[TaskFile, ...], block_bytes: int) -> Iterator[Block]:
        documents = self.documents
        with ExitStack() as stack:
            read_all: Callable[..., Iterator[bytes | None]] = map
            if any(is_url(location) for _, _, location, _ in files if location):
                from concurrent.futures import ThreadPoolExecutor

                pool = ThreadPoolExecutor(DOWNLOAD_THREADS)
                stack.callback(pool.shutdown, cancel_futures=True)
                read_all = pool.map
            for self.file_number, data in enumerate(read_all(_read_small, files)):
                path, identity, location, name = files[self.file_number]
                documents.reading.beat()
                names = (path, path.rpartition("/")[2], name)
                if data and (block := documents.as_block(names, data, block_bytes)):
                    yield block
                    continue
                entry = InputFile(path, identity, location, _is_spooled(location))
                if data is None:
                    yield from read_whole(documents, entry, name, block_bytes)
                else:
                    yield from documents.read(
                        entry, name, partial(open_data, path, data), block_bytes
                    )

    # --- streams ---

    def _decode(self, task: Map) -> Iterator[Block]:
        cursor, self.documents.threads.count = self._cursor, task.threads
        if cursor is None or cursor.entry != _input_of(task) or cursor.number > task.start:
            self.close()
            cursor = self._cursor = _Cursor(self.documents, task, self._shared)
        while cursor.number < task.start and not cursor.has_ended:
            for _ in cursor.next_chunk():
                pass
        before = cursor.position
        while cursor.number < task.end and not cursor.has_ended:
            self.chunk_number = cursor.number - task.start
            yield from cursor.next_chunk()
        self.input_bytes, self.is_last = cursor.position - before, cursor.has_ended

    def _read_buffer(self, task: Map) -> Iterator[Block]:
        """Yield the blocks of records that another worker has decompressed for this task, from the
        file `task.buffer_path`. If that file is missing or damaged, decode the remaining blocks
        from the input itself."""
        count = 0
        for item in chunk_files.take_blocks(task.buffer_path):
            self.documents.reading.beat()
            if not isinstance(item, Block):
                self.input_bytes, self.is_last = item
                return
            count += 1
            yield item
        yield from islice(self._decode(task), count, None)


class _Cursor:
    """An input file, such as a gzip file, that is being decoded from start to end, one map task's
    share (a *chunk*) at a time. `number` is the number of the next chunk."""

    def __init__(self, documents: DocumentReader, task: Map, shared: str) -> None:
        self.entry, self.number, self.has_ended = _input_of(task), 0, False
        self.position = 0
        """How many bytes of the file, counted before decompression, the chunks so far have
        consumed."""
        self._parquet_bytes = 0
        self._opener = _Opener(self.entry, documents.reading, shared)
        self._threads = documents.threads
        self._sizes = task.chunk_bytes, documents.reading.split_bytes
        self._opener.check_unchanged()
        size = _block_size(task, documents.reading)
        self._blocks = documents.read(
            self.entry, task.display_name, self._opener.open, size, bundles=True
        )

    def next_chunk(self) -> Iterator[Block]:
        left = chunk_size(self.number, *self._sizes)
        self.number += 1
        for block in self._blocks:
            yield block
            if block.document.format == NOTES:
                continue
            if block.document.format == "parquet" and block.document.path == self.entry.path:
                self._parquet_bytes += block.size  # its columns are read in no order
            if (left := left - block.size - BLOCK_WEIGHT) <= 0:
                read = self._parquet_bytes or self._opener.tell() - self._threads.bytes_ahead
                self.position = max(self.position, min(read, self.entry.size))
                return
        self.has_ended = True
        self._opener.check_unchanged()
        self.close()
        self.position = self._opener.tell()

    def close(self) -> None:
        self._blocks.close()
        self._threads.close()
        self._opener.close()


class _Opener:
    """Opens one local or remote input file, several times if necessary, and keeps track of the open
    files so that it can close them all."""

    def __init__(self, entry: InputFile, reading: Reading, shared: str = "") -> None:
        self._entry, self._beat, self._folders = entry, reading.beat, (reading.scratch, shared)
        self.check_unchanged: Callable[[], None] = partial(check_unchanged, *entry[:2])
        self._files: list[BinaryIO] = []

    def tell(self) -> int:
        """Return how many bytes of the file have been read. If it is already closed, return its
        size."""
        if not self._files:
            return 0
        return self._entry.size if self._files[0].closed else self._files[0].tell()

    def open(self) -> OpenInput:
        entry = self._entry
        if is_url(entry.source):
            from engine.mapreduce.inputs.remote.remote_files import RemoteFile

            remote = RemoteFile(entry.source, entry.identity, *self._folders)
            self.check_unchanged = remote.check_unchanged
            file: BinaryIO = BufferedReader(remote, PIECE_BYTES)
            can_seek, tail = remote.has_ranges, b""
        else:
            file = open(entry.source or entry.path, "rb")
            can_seek = file.seekable
            tail = os.pread(file.fileno(), HEAD_BYTES, max(0, entry.size - HEAD_BYTES))
        self._files.append(file)
        source = Source(b"", self._pieces(file))
        return OpenInput(entry.path, "", source, lambda: file if can_seek() else None, tail)

    def _pieces(self, file: BinaryIO) -> Iterator[bytes]:
        while piece := file.read(PIECE_BYTES):
            self._beat()
            yield piece

    def close(self) -> None:
        for file in self._files:
            file.close()


def read_whole(
    documents: DocumentReader, entry: InputFile, name: str, size: int
) -> Iterator[Block]:
    """Open an input file, and yield all its records in blocks of about `size` bytes."""
    check_unchanged(entry.path, entry.identity)
    with closing(_Opener(entry, documents.reading)) as opener:
        yield from documents.read(entry, name, opener.open, size)
        opener.check_unchanged()


def _block_size(task: Map, reading: Reading) -> int:
    """Return the size of the blocks into which a sequentially read file is cut. Blocks for the
    compiled kernels are smaller, so that they fit into the CPU cache."""
    is_for_kernel = reading.records == WORDS or reading.field
    return min(task.chunk_bytes, BLOCK_BYTES * (1 if is_for_kernel else 16))


def _input_of(task: Map) -> InputFile:
    return InputFile(task.path, task.identity, task.location, _is_spooled(task.location))


def _is_spooled(location: str) -> bool:
    return bool(location) and not is_url(location)


def _read_small(file: TaskFile) -> bytes | None:
    """Return the whole content of a small input file. Returns None if this fast path does not
    apply, for example because the file is large or has changed."""
    path, identity, location, _ = file
    if identity[0] > BLOCK_BYTES:
        return None
    if not location:
        return read_unchanged(path, *identity)
    if _is_spooled(location):
        return None
    from engine.mapreduce.inputs.remote.remote_files import RemoteFile

    with RemoteFile(location, identity) as remote:
        data = remote.readall()
        remote.check_unchanged()
    return data
