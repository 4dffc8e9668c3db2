"""Decompression in pieces of a bounded size."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib import import_module
from itertools import chain
from typing import Protocol

from engine.errors import UsageError
from engine.extras import install_advice
from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, DamagedInput, Source
from engine.mapreduce.inputs.file_types import (
    DECOMPRESS,
    HADOOP_LZ4,
    HADOOP_SNAPPY,
    UNPACK,
    UnreadableFile,
    unsupported,
)

__all__ = ["DamagedInput", "decompress", "inflate64"]

_INPUT_BYTES = 128 << 10
_DEFLATE64_INPUT_BYTES = 512
"""Bytes that are fed to the Deflate64 decoder at a time. The number is small because that decoder
cannot limit its output, which can be 29,000 times as large as its input."""
_ARROW_CODECS = ("lz4", "brotli", HADOOP_SNAPPY, HADOOP_LZ4)


class Decompressor(Protocol):
    """The interface that all decoders in this module have. It is that of `bz2.BZ2Decompressor`."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int, /) -> bytes: ...


@cache
def _find_decoder(name: str) -> tuple[Callable[[], Decompressor], type[Exception]]:
    """Return a factory of decoders for the compression `name`, and the exception class that they
    raise for bad data. Raises ImportError if the library is missing."""
    if name == "xz":
        lzma = import_module("lzma")
        return lzma.LZMADecompressor, lzma.LZMAError
    if name == "zstd":
        zstd = import_module("compression.zstd")
        # The decoder accepts windows of 128 MiB by default, but `zstd --long=31` writes 2 GiB.
        window = zstd.DecompressionParameter.window_log_max
        return partial(zstd.ZstdDecompressor, options={window: window.bounds()[1]}), zstd.ZstdError
    isal = import_module("isal.igzip_lib")
    wrapper = isal.DECOMP_GZIP if name == "gzip" else isal.DECOMP_ZLIB
    return partial(isal.IgzipDecompressor, wrapper), isal.IsalError


def decompress(
    path: str,
    source: Source,
    name: str,
    beat: Callable[[], None],
    threads: DecoderThreads | None = None,
) -> Iterator[bytes]:
    """Return an iterator over the decompressed data of a file. `name` is its compression, as
    `compression_of` returns it.

    `beat` is called regularly, so that the worker keeps its lease. `threads` are used for bzip2 and
    xz. Raises DamagedInput, or UsageError if no decoder is installed.
    """
    if name == "LZO" or not _has_expected_start(name, source):
        variant = "" if name == "LZO" else "a variant of "
        raise unsupported(path, f"compressed with {variant}{name.split()[-1]}", DECOMPRESS)
    try:
        if name in _ARROW_CODECS:
            from engine.mapreduce.inputs.decoding.arrow_codecs import decompress_with_arrow

            return decompress_with_arrow(source, name, beat)
        if name == "bzip2":
            from engine.mapreduce.inputs.decoding.bzip2_blocks import read_bzip2

            return read_bzip2(source, threads or DecoderThreads(), beat)
        _find_decoder(name)
    except ImportError as error:
        if name in _ARROW_CODECS:
            needed, advice = "pyarrow", install_advice("parquet")
        else:
            needed, advice = str(error.name), "use a Python that has it."
        raise UsageError(
            f"{path} is compressed with {name}, which needs the module {needed}; "
            f"{DECOMPRESS}, or {advice}"
        ) from error
    streams = _read_streams(path, source, name, beat)
    if name != "xz":
        return streams
    from engine.mapreduce.inputs.decoding.xz_blocks import read_xz

    decode = partial(_read_streams, path, name=name, beat=type(None))
    # What `read_xz` leaves is in the older format .lzma, which has no blocks, or is damaged.
    return chain(read_xz(source, decode, threads or DecoderThreads(), beat), streams)


def inflate64(path: str, source: Source, crc: int, beat: Callable[[], None]) -> Iterator[bytes]:
    """Yield the decompressed data of a zip member in Deflate64, the method that Windows uses for
    large files."""
    from zlib import crc32

    try:
        decoder, found = import_module("inflate64").Inflater(), 0
    except ImportError as error:
        raise UsageError(
            f"{path} is compressed with Deflate64, which needs the module inflate64; "
            f"{UNPACK}, or {install_advice('deflate64')}"
        ) from error
    while not decoder.eof and (data := source.read(_DEFLATE64_INPUT_BYTES)):
        try:
            piece = decoder.inflate(data)
        except ValueError as error:
            raise DamagedInput(str(error)) from error
        beat()
        found = crc32(piece, found)
        yield from Source(piece)
    if found != crc or not decoder.eof:
        raise DamagedInput("the checksum of its Deflate64 data is wrong")


def _has_expected_start(name: str, source: Source) -> bool:
    """Return whether a file begins as the compression `name` requires. This catches files whose
    suffix is misleading, such as raw deflate data named `.deflate`."""
    if name == "zlib":
        return source.fill(2)[0] & 0x0F == 8 and int.from_bytes(source.fill(2)[:2]) % 31 == 0
    return name not in (HADOOP_SNAPPY, HADOOP_LZ4) or not source.fill(5)[4:5].strip(b"\0")


def _read_streams(
    path: str, source: Source, name: str, beat: Callable[[], None]
) -> Iterator[bytes]:
    """Yield the decompressed data of one or more concatenated streams. Zero bytes and white space
    between them are skipped."""
    make_decoder, error_class = _find_decoder(name)
    while source.skip_padding():
        decoder, piece = make_decoder(), b""
        while not decoder.eof:
            # A decoder that has taken all input may still have output.
            is_starved = decoder.needs_input and len(piece) < PIECE_BYTES
            # No more than the current piece is taken, since joining pieces would copy them.
            size = (source.available() or len(source.fill(1))) if is_starved else 0
            data = source.read(min(size, _INPUT_BYTES))
            try:
                piece = decoder.decompress(data, PIECE_BYTES)
            except (error_class, MemoryError) as error:
                raise _explain(path, name, error) from error
            beat()
            if piece:
                yield piece
            elif is_starved and not data and not decoder.eof:
                raise DamagedInput(f"the {name} data ends too early")
        source.unread(decoder.unused_data)


def _explain(path: str, name: str, error: Exception) -> Exception:
    """Convert a decoder's error to the exception to raise. That is DamagedInput, unless the cause
    is a lack of memory or an unsupported variant of the format."""
    if isinstance(error, MemoryError) or "Allocation error" in str(error):
        need = f"has a {name} window for which this process has too little memory"
        return UsageError(f"{path} {need}; {DECOMPRESS}.")
    if "requires too much memory" in str(error):
        need = "has a zstd window of more than 2 GiB, which is the limit"
    elif "Dictionary mismatch" in str(error):
        need = "was compressed with a zstd dictionary"
    else:
        return DamagedInput(str(error))
    return UnreadableFile(f"{path} {need}; {DECOMPRESS}.", f"a variant of {name}")
