"""Members of tar and zip archives, in their order, without unpacking.

Tar headers are parsed here, since `tarfile` takes longer for a header than the kernel for a small
book, keeps all headers in memory, and takes a cut-off or damaged header for the end of the archive.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from os import SEEK_END
from stat import S_ISLNK
from typing import IO, TYPE_CHECKING
from zlib import adler32

from engine.errors import UsageError
from engine.mapreduce.inputs.decoding.compression import DamagedInput, decompress
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.file_types import (
    TAR_HEADER_BYTES,
    UNPACK,
    check_zip_supported,
    is_tar_header,
)
from engine.mapreduce.inputs.folder_rules import check_member
from engine.mapreduce.inputs.input_files import HEAD_BYTES, SYSTEM_FILES, is_hidden

if TYPE_CHECKING:
    from zipfile import ZipInfo

EXTENDED_HEADER_MAX = 1 << 20
"""Limit of a long name, or of the pax records of a member."""

_FILE_TYPES, _EMPTY_TYPES = b"0\x007", b"123456"
_LONG_NAME, _PAX_TYPES, _SPARSE = ord("L"), b"xX", ord("S")
_unusual_name = re.compile(rf"/(?:[/._~]|(?<=[~$]/)|metadata/|(?i:{'|'.join(SYSTEM_FILES)})/)")
"""Finds all names with a part that is empty, may be hidden or may be the metadata of a table."""
_LARGE_ZIP_BYTES = 8 << 20
_BEAT_SECONDS = 0.2
_GZIP_HEADER = b"\x1f\x8b\x08" + bytes(7)
_ZIP_HEADER = struct.Struct("<4s22xHH")
"""Signature of a member, and the sizes of the name and the extra field that precede its data."""
_ZIP_END = struct.Struct("<4s6xH10x")
"""Signature of the end of an archive, and the number of its members."""
_UTF8_FLAG, _UNIX = 0x800, 3


def visible_name(name: str, archive: str) -> str:
    """Return the name of a member without "./" and "/" before it, or "" if it is hidden.

    Raises UsageError if it shows a folder that `folder_rules` refuses.
    """
    if not _unusual_name.search(f"/{name}/"):
        return name
    check_member(archive, name)
    parts = [part for part in name.split("/") if part not in ("", ".")]
    for part in parts:
        if is_hidden(part) and part != "..":
            return ""
    return "/".join(parts)


# --- tar -----------------------------------------------------------------------------------------


def tar_members(
    path: str, source: Source, bundle_bytes: int
) -> Iterator[tuple[str | None, Source]]:
    """Yield the name and the data of each regular file, also of archives that were concatenated.

    The data must be read before the next member. After a visible file, small members that follow
    are yielded without a name, as one part of the archive of at most `bundle_bytes`. Raises
    DamagedInput and UsageError.
    """
    extended: dict[bytes, bytes] = {}
    pieces: Iterator[bytes] = iter(())
    has_ended = has_visible = False
    while header := source.read(TAR_HEADER_BYTES):
        if not header[0] and not header.strip(b"\0"):
            has_ended = True
            continue
        has_ended = False
        size, kind = _member_size(header), header[156]
        if kind == _LONG_NAME or kind in _PAX_TYPES:
            extended |= _read_extended(source, kind, size)
            continue
        name = extended.get(b"path") or _member_name(header)
        if kind == _SPARSE or b"GNU.sparse.size" in extended or b"GNU.sparse.major" in extended:
            name = extended.get(b"GNU.sparse.name", name)
            raise UsageError(f"{path} has the sparse file {_text(name)}; {UNPACK}.")
        size = 0 if kind in _EMPTY_TYPES else _number(extended.get(b"size"), size)
        extended = {}
        if size <= source.available():
            member = Source(source.read(size))
        else:
            member = Source(b"", pieces := _take(source, size))
        if kind in _FILE_TYPES and name[-1:] != b"/":
            yield _text(name), member
        for _ in pieces:
            pass
        source.read(-size % TAR_HEADER_BYTES)
        has_visible = has_visible or (kind in _FILE_TYPES and bool(visible_name(_text(name), path)))
        if has_visible and 4 * size < bundle_bytes and (size := _bundle_size(source, bundle_bytes)):
            yield None, Source(source.read(size))
    if not has_ended:
        raise DamagedInput("the end of the archive is missing")


def _bundle_size(source: Source, limit: int) -> int:
    """Return the size of the next members within `limit` but the last, which errors can then name.

    The other headers are not checked here. The bundle ends before anything unusual.
    """
    try:
        data = source.fill(limit)
    except DamagedInput:
        return 0  # it is raised again at the member that it concerns
    limit, at, ends = min(limit, len(data)), 0, [0, 0, 0]
    while at + TAR_HEADER_BYTES <= limit and data[at]:
        digits, kind = data[at + 124 : at + 136].strip(b" \0"), data[at + 156]
        if not digits or digits.strip(b"01234567"):
            break
        size = 0 if kind in _EMPTY_TYPES else int(digits, 8)
        start, at = at, at + TAR_HEADER_BYTES + size + -size % TAR_HEADER_BYTES
        if at > limit or (kind in _PAX_TYPES and data.find(b" size=", start, at) >= 0):
            break
        if kind != _LONG_NAME and kind not in _PAX_TYPES:
            ends.append(at)
    is_last_intact = is_tar_header(data[ends[-2] : ends[-2] + TAR_HEADER_BYTES])
    return ends[-2 if is_last_intact else -3]


def _member_size(header: bytes) -> int:
    """Return the size in a header, after checking its sum."""
    field, digits = header[148:156], header[124:136]
    try:
        # The low half of Adler-32 is the sum of the bytes, modulo a prime that few sums reach.
        total = (adler32(header, 0) & 0xFFFF) - sum(field) + len(field) * ord(" ")
        is_intact = int(field.strip(b" \0"), 8) == total or is_tar_header(header)
        if is_intact and len(header) == TAR_HEADER_BYTES:
            if digits[0] == 0x80:  # GNU's form for 8 GiB and more
                return int.from_bytes(digits[1:])
            if (size := int(digits.strip(b" \0") or b"0", 8)) >= 0:
                return size
    except ValueError:
        pass
    raise DamagedInput("the header of the next member is not valid")


def _member_name(header: bytes) -> bytes:
    name = header[:100].partition(b"\0")[0]
    if header[345] and header[257:263] == b"ustar\0":
        return header[345:500].partition(b"\0")[0] + b"/" + name
    return name


def _read_extended(source: Source, kind: int, size: int) -> dict[bytes, bytes]:
    """Return the attributes of the next member: GNU's long name, or pax records."""
    if size > EXTENDED_HEADER_MAX:
        raise DamagedInput(f"the header of the next member has {size} bytes")
    data = source.read(size + -size % TAR_HEADER_BYTES)[:size]
    if kind == _LONG_NAME:
        return {b"path": data.partition(b"\0")[0]}
    records, start = {}, 0
    while start < len(data) and data[start]:  # a record is "LENGTH KEY=VALUE\n"
        space = data.find(b" ", start)
        end = start + _number(data[start : max(space, start)], 0)
        if not start < space < end <= len(data):
            raise DamagedInput("the header of the next member is not valid")
        key, _, records[key] = data[space + 1 : end - 1].partition(b"=")
        start = end
    return records


def _number(digits: bytes | None, default: int) -> int:
    if digits is None:
        return default
    if not digits.isdigit() or len(digits) > 20:
        raise DamagedInput("the header of the next member is not valid")
    return int(digits)


def _text(name: bytes) -> str:
    return name.decode("utf-8", "surrogateescape")


def _take(source: Source | IO[bytes], size: int) -> Iterator[bytes]:
    """Yield the next `size` bytes."""
    while size:
        if not (piece := source.read(min(size, PIECE_BYTES))):
            raise DamagedInput("the archive ends too early")
        size -= len(piece)
        yield piece


# --- zip -----------------------------------------------------------------------------------------


def _is_file(member: ZipInfo) -> bool:
    """Return whether a member is neither a folder nor a link, whose data is a path."""
    is_link = member.create_system == _UNIX and S_ISLNK(member.external_attr >> 16)
    return not is_link and not member.filename.endswith("/")


class ZipArchive:
    """The files of a zip archive that are not hidden, or else the hidden ones.

    Raises DamagedInput, and UsageError for documents, passwords and unknown methods.
    """

    def __init__(self, path: str, file: IO[bytes], beat: Callable[[], None]) -> None:
        self._path, self._file, self._beat = path, file, beat
        if file.seek(0, SEEK_END) < _LARGE_ZIP_BYTES:
            self._read_directory()
            return
        from concurrent.futures import ThreadPoolExecutor, wait

        with ThreadPoolExecutor(1) as pool:  # a million members take longer than a lease
            reading = pool.submit(self._read_directory)
            while not wait([reading], _BEAT_SECONDS).done:
                beat()
        reading.result()

    def _read_directory(self) -> None:
        from zipfile import ZipFile

        path = self._path
        with self._explain_errors():
            self._archive = archive = ZipFile(self._file)
            self._check_count()
        check_zip_supported(path, archive.namelist(), self._read_head)
        files = list(filter(_is_file, archive.infolist()))
        for member in files:
            if not member.flag_bits & _UTF8_FLAG and not member.filename.isascii():
                with suppress(UnicodeError):  # macOS and Linux write UTF-8 without the flag
                    member.filename = member.filename.encode("cp437").decode()
        visible = [member for member in files if visible_name(member.filename, path)]
        self.has_visible = bool(visible)
        self.members = visible or [
            member for member in files if not member.filename.startswith("__MACOSX/")
        ]
        if any(member.flag_bits & 1 for member in self.members):
            raise UsageError(f"{path} is a zip file with a password; {UNPACK}.")

    def _check_count(self) -> None:
        """Raise DamagedInput if a wrong length in the directory has hidden some of its entries."""
        self._file.seek(-_ZIP_END.size - len(self._archive.comment), SEEK_END)
        signature, count = _ZIP_END.unpack(self._file.read(_ZIP_END.size))
        found = len(self._archive.infolist())
        if signature == b"PK\x05\x06" and count not in (found & 0xFFFF, 0xFFFF):
            raise DamagedInput(f"its directory has {found} of {count} members")

    def _read_head(self, name: str) -> bytes:
        return self.open(self._archive.getinfo(name)).read(HEAD_BYTES)

    def open(self, member: ZipInfo) -> Source:
        """Return the data of a member, which must be read before that of another."""
        from zipfile import ZIP_BZIP2, ZIP_DEFLATED

        if member.compress_type == ZIP_BZIP2:  # which has checksums of its own
            stream = Source(b"", self._read_stored(member))
            return Source(b"", decompress(self._path, stream, "bzip2", self._beat))
        if member.compress_type != ZIP_DEFLATED:
            return Source(b"", self._read_with_zipfile(member))
        # As a gzip stream, the member gets the fast decoder, which checks its CRC and size.
        trailer = struct.pack("<II", member.CRC, member.file_size & 0xFFFFFFFF)
        stream = Source(_GZIP_HEADER, chain(self._read_stored(member), [trailer]))
        return Source(b"", decompress(self._path, stream, "gzip", self._beat))

    def _read_stored(self, member: ZipInfo) -> Iterator[bytes]:
        """Yield the data of a member as it is in the file."""
        file = self._file
        with self._explain_errors():
            file.seek(member.header_offset)
            signature, name_size, extra_size = _ZIP_HEADER.unpack(file.read(_ZIP_HEADER.size))
        name = member.orig_filename.encode("utf-8" if member.flag_bits & _UTF8_FLAG else "cp437")
        if signature != b"PK\x03\x04" or file.read(name_size + extra_size)[:name_size] != name:
            raise DamagedInput("its header is not valid")
        yield from _take(file, member.compress_size)

    def _read_with_zipfile(self, member: ZipInfo) -> Iterator[bytes]:
        from zipfile import ZIP_STORED

        # `zipfile` decodes all that it reads of LZMA at once, which can be 7,000 times as much.
        size = PIECE_BYTES if member.compress_type == ZIP_STORED else HEAD_BYTES
        with self._explain_errors(), self._archive.open(member) as file:
            while piece := file.read(size):
                self._beat()
                yield piece

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        from errno import EINVAL
        from zipfile import BadZipFile

        try:
            yield
        except RuntimeError as error:  # such as Deflate64, which Windows writes
            raise UsageError(f"{self._path}: {error}; {UNPACK}.") from error
        except Exception as error:
            kinds = (BadZipFile, EOFError, OverflowError, ValueError, struct.error)
            is_damage = isinstance(error, kinds)
            # The decoders' own errors have no number, and a seek to a damaged offset is EINVAL.
            is_damage |= isinstance(error, OSError) and error.errno in (None, EINVAL)
            if not is_damage and type(error).__name__ not in ("LZMAError", "ZstdError"):
                raise
            raise DamagedInput(str(error) or "the archive ends too early") from error
