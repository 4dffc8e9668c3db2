"""Downloads inputs at URLs. Workers read a file while they download it.

A file is identified by its size and its version (an ETag or a time). In an object store, a new
version means that the file has changed, and the job fails.

An HTTP server may report different versions for the same content. If it does, the worker downloads
the whole file, and compares it with checksums of all parts that the job has read so far. These
checksums survive a kill, but not always a power loss.
"""

from __future__ import annotations

import fcntl
import io
import os
from array import array
from contextlib import closing
from functools import partial
from hashlib import blake2b
from tempfile import SpooledTemporaryFile, gettempdir
from typing import IO, Any
from urllib.parse import urlsplit

from engine.errors import JobFailed
from engine.kernels.checksum import crc32c
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.disk_reserve import DiskReserve
from engine.mapreduce.inputs.input_files import Identity, public_name
from engine.mapreduce.inputs.remote.http_replies import Reply, cut_short, http_info
from engine.mapreduce.inputs.remote.remote_requests import (
    RequestFailed,
    identity_of,
    open_system,
    request_failed,
    retry,
)
from engine.mapreduce.inputs.remote.url_names import is_http, path_of_url, query_digest
from engine.storage.files import OpenFile, write_at

_FIRST_BYTES, _REQUEST_BYTES_MAX = 4 << 20, 16 << 20
"""The size of the first request to an object store when a file is read sequentially, and the size
up to which later requests grow."""
_SKIP_MAX = 1 << 20
"""A forward seek of up to this many bytes reads and discards the data, which is cheaper than a new
request."""
_COPY_MEMORY_BYTES = 1 << 20
BLOCK_BYTES = 16 << 10
_ENTRY_BYTES, _IS_KNOWN = 8, 1 << 32


class RemoteFile(io.RawIOBase):
    """A seekable, read-only file at a URL, which is downloaded as it is read. After a broken
    connection, the download continues where it stopped.

    `scratch` is a folder for a temporary copy, if one is needed. `shared` is a folder that all
    workers can reach, for the file's checksums. Reading raises JobFailed if the file has changed,
    and another EngineError if it cannot be downloaded.
    """

    def __init__(
        self, url: str, identity: Identity, scratch: str | None = None, shared: str = ""
    ) -> None:
        self._url, self._size = url, identity[0]
        self._file = (
            _HttpFile(url, identity, scratch, shared)
            if is_http(url)
            else _StoredFile(url, identity)
        )
        self._position = self._sought = 0
        self._blocks, self._blocks_start = b"", 0
        """Buffer with the data that was downloaded last, and its offset in the file."""
        self._stream_position = self._stream_end = 0
        """The range of the file that the open request has yet to deliver: from `_stream_position`
        to `_stream_end`."""

    def check_unchanged(self) -> None:
        """Raise JobFailed if the remote file has changed since it was listed. Call this after
        reading too, to detect a change during the download."""
        self._file.check_unchanged()

    def has_ranges(self) -> bool:
        """Return whether the server supports range requests, so that a seek is cheap."""
        if not is_http(self._url) or self._size <= BLOCK_BYTES:
            return True
        retry(self._url, partial(self._request, 1, 2))
        return self._stream_position == 1

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        position = max(0, (0, self._position, self._size)[whence] + offset)
        if position != self._position:
            self._position = self._sought = position
        return position

    def readinto(self, buffer: Any, /) -> int:
        if (wanted := min(len(buffer), self._size - self._position)) <= 0:
            return 0
        if not 0 <= self._position - self._blocks_start < len(self._blocks):
            start = self._position // BLOCK_BYTES * BLOCK_BYTES
            ahead = 0 if self._sought else min(start, _SKIP_MAX)  # each call of fsspec costs time
            end = self._position + max(wanted, ahead)
            end = min(end + -end % BLOCK_BYTES, self._size)
            blocks = retry(self._url, partial(self._read_blocks, start, end))
            self._file.check_blocks(start, blocks)
            self._blocks, self._blocks_start = blocks, start
        at = self._position - self._blocks_start
        data = memoryview(self._blocks)[at : at + wanted]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _read_blocks(self, start: int, end: int) -> bytes:
        """Download bytes [start, end), and return them. If the response ends early, the result is
        shorter, but consists of one or more whole blocks of `BLOCK_BYTES`."""
        try:
            data = self._read(start, end)
            while len(data) < min(BLOCK_BYTES, end - start):
                data += self._read(start + len(data), min(start + BLOCK_BYTES, end))
            if start + len(data) < end and (rest := len(data) % BLOCK_BYTES):
                return data[:-rest]  # the reply ends here
            return data
        except BaseException:
            self._stream_end = 0
            self._file.disconnect()
            raise

    def _read(self, start: int, end: int) -> bytes:
        reach = min(self._stream_end, self._stream_position + _SKIP_MAX)
        if not self._stream_position <= start < reach:
            ahead = start + self._read_ahead()
            self._request(start, min(max(end, ahead + -ahead % BLOCK_BYTES), self._size))
        while True:
            skipped = min(start - self._stream_position, _SKIP_MAX)
            if not (data := self._file.read(skipped or min(end - start, _SKIP_MAX))):
                raise cut_short(self._url, self._stream_position)
            self._stream_position += len(data)
            if self._stream_position == self._size and self._file.read(1):
                raise _changed(self._url)
            if not skipped:
                return data

    def _read_ahead(self) -> int:
        """Return how many bytes the next request should ask for. That is many for sequential
        reading, and few right after a seek, as between the columns of a Parquet file."""
        if self._sought:
            return min((self._position - self._sought) // 4, _REQUEST_BYTES_MAX)
        if is_http(self._url):
            return self._size
        return min(_FIRST_BYTES + self._position, _REQUEST_BYTES_MAX)

    def _request(self, start: int, end: int) -> None:
        self._stream_end = 0
        self._stream_position, self._stream_end = self._file.request(start, end)

    def close(self) -> None:
        self._file.close()
        super().close()


class _StoredFile:
    """Access to a file in an object store, or in any other fsspec file system except HTTP, for
    `RemoteFile`."""

    def __init__(self, url: str, identity: Identity) -> None:
        self._url, self._identity = url, identity
        self._file: Any = None
        self._reply = io.BytesIO()

    def request(self, start: int, end: int) -> tuple[int, int]:
        """Download bytes [start, end) for the following calls of `read`, and return (start,
        end)."""
        if self._file is None:
            system, path = open_system(self._url)
            self._file = system.open(path, cache_type="none")
            self._check(getattr(self._file, "details", None) or system.info(path))
        self._file.seek(start)
        self._reply = io.BytesIO(self._file.read(end - start))
        return start, end

    def read(self, size: int) -> bytes:
        return self._reply.read(size)

    def check_blocks(self, start: int, data: bytes) -> None:
        """Do nothing. In an object store the version shows whether a file has changed, so no
        checksums are needed."""

    def check_unchanged(self) -> None:
        system, path = open_system(self._url)
        self._check(retry(self._url, partial(system.info, path)))

    def _check(self, info: dict[str, Any]) -> None:
        if identity_of(info) != self._identity:
            raise _changed(self._url)

    def disconnect(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    close = disconnect


class _HttpFile:
    """Access to a file on an HTTP server, for `RemoteFile`.

    A response is read as it arrives if its version (ETag or time) is the one that the file had when
    it was listed. If a response has another version, the whole file is downloaded to a temporary
    copy, and compared with the checksums of all that the job has read. Reading continues from that
    copy. So the job never mixes two different contents.
    """

    def __init__(self, url: str, identity: Identity, scratch: str | None, shared: str) -> None:
        self._url, self._identity, self._size = url, identity, identity[0]
        self._scratch = scratch
        name = f"{urlsplit(url).username} {path_of_url(url)} {query_digest(url)} {identity}"
        self._checksums = BlockChecksums(name, shared or scratch)
        self._reply: Reply | None = None
        self._copy: IO[bytes] | None = None
        self._compared = identity
        """The size and version (ETag or time) that the server reported when the whole file was last
        downloaded and found to agree with the parts that the job had read."""

    def request(self, start: int, end: int) -> tuple[int, int]:
        """Request bytes [start, end) for the following calls of `read`. Return the range that will
        really be delivered, which may start earlier and end elsewhere."""
        self.disconnect()
        if self._copy is None:
            reply = self._reply = self._request_part(start, end)
            if reply and self._is_listed_version(reply):
                last = self._size if reply.end is None else reply.end
                if reply.start <= start < last:
                    return reply.start, last
            copy = SpooledTemporaryFile(_COPY_MEMORY_BYTES, dir=self._scratch)
            try:
                self._compare_whole(reply if reply and reply.is_whole else None, copy)
            except BaseException:
                copy.close()
                raise
            self._copy = copy
        return self._copy.seek(start), self._size

    def _request_part(self, start: int, end: int) -> Reply | None:
        """Request bytes [start, end) of the file. Return the response, or None if the server
        rejects the range."""
        if (start, end) == (0, self._size):
            return Reply(self._url)
        try:
            return Reply(self._url, part=(start, end))
        except RequestFailed as error:
            if error.pauses or error.status:
                raise
            return None

    def _is_listed_version(self, reply: Reply) -> bool:
        size = self._size if reply.info["size"] is None else reply.info["size"]
        return not reply.encodings and identity_of(reply.info | {"size": size}) == self._identity

    def _compare_whole(self, reply: Reply | None = None, copy: IO[bytes] | None = None) -> None:
        """Download the whole file, and raise JobFailed if it differs from the parts that the job
        has already read.

        `reply` is a response with the whole file, if one is already open. The data is also written
        to `copy`, if that is given.
        """
        if reply is None:
            self.disconnect()
        self._reply = None
        with closing(reply or Reply(self._url)) as whole:
            if whole.info["size"] not in (None, self._size):
                raise _changed(self._url)
            source = Source(b"", whole.pieces())
            reserve = DiskReserve(
                self._scratch or gettempdir(), public_name(self._url), "--scratch"
            )
            for start in range(0, self._size, PIECE_BYTES):
                size = min(PIECE_BYTES, self._size - start)
                if len(data := source.read(size)) < size:
                    cut = cut_short(self._url, start + len(data))
                    raise _changed(self._url) if whole.has_end else cut
                self.check_blocks(start, data)
                if copy is not None:
                    reserve.check(start)
                    copy.write(data)
            if source.read(1):
                raise _changed(self._url)
        self._compared = identity_of(whole.info) or self._identity

    def read(self, size: int) -> bytes:
        source = self._reply or self._copy
        assert source is not None
        return source.read(size)

    def check_blocks(self, start: int, data: bytes) -> None:
        if not self._checksums.add(start, data):
            raise _changed(self._url)

    def check_unchanged(self) -> None:
        if identity_of(http_info(self._url)) not in (self._identity, self._compared):
            retry(self._url, self._compare_whole)

    def disconnect(self) -> None:
        reply, self._reply = self._reply, None
        if reply is not None:
            reply.close()

    def close(self) -> None:
        self.disconnect()
        if self._copy is not None:
            self._copy.close()


def _changed(url: str) -> JobFailed:
    return JobFailed(
        f"{public_name(url)}: changed while the job ran; "
        "run the job again on files that do not change, or download this one first."
    )


def download(url: str, file: IO[bytes]) -> None:
    """Download the file at a URL into `file`, which must be empty. Raises an EngineError if the
    download fails, or OSError for a full disk."""
    retry(url, partial(_download_once, url, file))


def _download_once(url: str, file: IO[bytes]) -> None:
    file.seek(0)
    file.truncate()
    if not is_http(url):
        system, path = open_system(url)
        with system.open(path) as remote:
            while piece := remote.read(_FIRST_BYTES):
                file.write(piece)
        return
    size = 0
    with closing(Reply(url)) as reply:
        for piece in reply.pieces():
            file.write(piece)
            size += len(piece)
    if not reply.has_end and size < (expected := http_info(url)["size"] or 0):
        raise request_failed(url, f"the data ends after {size:,} of {expected:,} bytes")


# --- checksums of downloads -----------------------------------------------------------------------

# Attempts are repeated and a job may be resumed, so the parts of a result can come from several
# downloads, and the version that an HTTP server reports proves neither equality nor a difference.


class BlockChecksums:
    """The checksum of each 16 KiB block of a remote file, as it was first downloaded. Later
    downloads are compared with these.

    If a `folder` is given, the checksums are kept in a file there, which all workers share.
    """

    def __init__(self, name: str, folder: str | None) -> None:
        digest = blake2b(os.fsencode(name), digest_size=16).hexdigest()
        self._path = os.path.join(folder, f"checksums-{digest}") if folder else ""
        self._known: dict[int, int] = {}

    def add(self, start: int, data: bytes) -> bool:
        """Record the checksums of `data`, which starts at the offset `start`. Return False if they
        differ from those of an earlier download.

        `data` must consist of whole blocks, except at the end of the file.
        """
        first, view = start // BLOCK_BYTES, memoryview(data)
        starts = range(0, len(data), BLOCK_BYTES)
        sums = array("Q", (crc32c(view[at : at + BLOCK_BYTES]) | _IS_KNOWN for at in starts))
        if not self._path:
            return all(self._known.setdefault(at, one) == one for at, one in enumerate(sums, first))
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with OpenFile(os.open(self._path, flags, 0o600)) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            size, offset = len(sums) * _ENTRY_BYTES, first * _ENTRY_BYTES
            known = array("Q", os.pread(file.fileno(), size, offset).ljust(size, b"\0"))
            pairs = zip(known, sums, strict=True)
            if any(known) and any(old not in (0, new) for old, new in pairs):
                return False
            if known != sums:
                write_at(file.fileno(), sums.tobytes(), offset)
        return True
