"""Reads the members of tar and zip archives in order, without unpacking them to disk.

Tar headers are parsed by a compiled kernel and not by `tarfile`, for three reasons. `tarfile` takes
longer to parse one header than the word count takes for a small book. It keeps all headers in
memory. And it mistakes a truncated or damaged header for the end of the archive.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import batched, chain
from os import SEEK_END
from stat import S_ISLNK
from typing import IO, TYPE_CHECKING

from engine.kernels import tar_headers
from engine.mapreduce.inputs.decoding.decompression import DamagedInput, decompress, inflate64
from engine.mapreduce.inputs.decoding.member_names import (
    FILE,
    OTHER,
    SYMBOLIC_LINK,
    Entry,
    MemberNames,
    normal_name,
)
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.file_types import (
    TAR_HEADER_BYTES,
    UNPACK,
    UnreadableFile,
    check_zip_supported,
    is_tar_header,
)
from engine.mapreduce.inputs.input_files import HEAD_BYTES

if TYPE_CHECKING:
    from zipfile import ZipInfo

    from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
    from engine.mapreduce.inputs.path_filter import PathFilter

BUNDLE = "bundle"
"""Kind of the pseudo-entry that `TarArchive.entries` yields for a run of small members. Its data is
the raw part of the archive that holds them."""

_LARGE_ZIP_BYTES = 8 << 20
_BEAT_SECONDS = 0.2
_BATCH_NAMES = 4096
_GZIP_HEADER = b"\x1f\x8b\x08" + bytes(7)
_ZIP_HEADER = struct.Struct("<4s22xHH")
"""Layout of the header before each member of a zip file. Only the signature, and the lengths of the
name and of the extra field, are read."""
_ZIP_END = struct.Struct("<4s6xH10x")
"""Layout of the record at the end of a zip file. Only the signature and the number of members are
read."""
_UTF8_FLAG, _UNIX, _DEFLATE64 = 0x800, 3, 9


# --- tar -----------------------------------------------------------------------------------------


class TarArchive:
    """Sequential reader of a tar archive. It also reads further archives that were concatenated to
    the first."""

    def __init__(self, path: str, source: Source) -> None:
        self._path, self._source = path, source
        self.bundle_bytes = 0
        """If not 0, consecutive small members are not yielded one by one, but together as one
        `BUNDLE` entry of up to this many bytes."""
        self.bundled: tuple[list[str], list[Entry]] = [], []
        """The contents of the last group of small members that `entries` has yielded as one
        `BUNDLE`: the names of its regular files, and its other entries, such as links."""
        self.ignored_bytes = 0
        """Number of bytes that follow the end of the archive, and were ignored."""

    def entries(self) -> Iterator[tuple[str, str, str, Source]]:
        """Yield (kind, name, link target, data) for each entry. The caller must read the data
        before it requests the next entry.

        Raises DamagedInput and UnreadableFile.
        """
        source, zero_blocks = self._source, 0
        pieces: Iterator[bytes] = iter(())
        while header := source.read(TAR_HEADER_BYTES):
            if not header[0] and not header.strip(b"\0"):
                zero_blocks += 1
                continue
            if zero_blocks > 1 and not is_tar_header(header):
                # The rest is read for the checksum of its compression.
                self.ignored_bytes = len(header) + sum(map(len, source))
                return
            zero_blocks = 0
            kind, name, target, _, size, sparse = self._read_headers(header)
            has_map = sparse == 2
            while has_map:
                has_map = any(source.read(TAR_HEADER_BYTES)[504:505])
            if size <= source.available():
                member = Source(source.read(size))
            else:
                member = Source(b"", pieces := _take(source, size))
            if sparse:
                member = _refused(f"{self._path} has the sparse file {name}", "a sparse file")
            if kind:
                yield kind, name, target, member
            for _ in pieces:
                pass
            source.read(-size % TAR_HEADER_BYTES)
            if 4 * size < self.bundle_bytes and (size := self._scan_bundle()):
                yield BUNDLE, "", "", Source(source.read(size))
        if not zero_blocks:
            raise DamagedInput("the end of the archive is missing")

    def _read_headers(self, data: bytes) -> tuple[str, str, str, int, int, int]:
        """Parse the entry whose first header block is `data`. If that is an extended header (pax or
        GNU), the entry's further headers are read from the archive."""
        try:
            while isinstance(entry := tar_headers.first_entry(data), int):
                if len(data := data + self._source.read(entry - len(data))) < entry:
                    raise ValueError
        except ValueError:
            raise DamagedInput("the header of the next member is not valid") from None
        except OverflowError as error:
            limit = tar_headers.EXTENDED_HEADERS_MAX
            what = f"more than {limit} extended (pax) headers, which is the limit"
            if size := error.args[0]:
                limit = tar_headers.EXTENDED_BYTES_MAX >> 20
                what = f"a name or attributes of {size:,} bytes, over the limit of {limit} MiB"
            message = f"{self._path} has a member with {what}; {UNPACK}."
            raise UnreadableFile(message, "headers over the limit") from None
        return entry

    def _scan_bundle(self) -> int:
        """Look ahead for a run of small entries that fit into `bundle_bytes` together, so that
        `entries` can yield them as one item. Record their names in `bundled`, and return how many
        bytes of the archive they take, or 0 if there is no such run.

        The last entry that would fit is not included. It is read singly afterwards, so that an
        error message can name it.
        """
        try:
            data = self._source.fill(self.bundle_bytes)
        except DamagedInput:
            return 0  # it is raised again at the member that it concerns
        if not (entries := tar_headers.whole_entries(data, self.bundle_bytes)[:-1]):
            return 0
        files = [entry[1] for entry in entries if entry[0] == FILE]
        self.bundled = files, [entry[:3] for entry in entries if entry[0] not in (FILE, "")]
        start, size = entries[-1][3:5]
        return start + size + -size % TAR_HEADER_BYTES


def _refused(problem: str, reason: str) -> Source:
    """Return a `Source` that raises UnreadableFile when it is read. An unsupported member thus
    causes an error only if the job reads it."""

    def refuse() -> bytes:
        raise UnreadableFile(f"{problem}; {UNPACK}.", reason)

    return Source(b"", iter(refuse, b""))


def _take(source: Source | IO[bytes], size: int) -> Iterator[bytes]:
    """Yield the next `size` bytes of a source in pieces. Raises DamagedInput if it ends too
    early."""
    while size:
        if not (piece := source.read(min(size, PIECE_BYTES))):
            raise DamagedInput("the archive ends too early")
        size -= len(piece)
        yield piece


# --- zip -----------------------------------------------------------------------------------------


def _is_link(member: ZipInfo) -> bool:
    """Return whether a member of a zip archive is a symbolic link. The data of such a member is the
    link's target."""
    return member.create_system == _UNIX and S_ISLNK(member.external_attr >> 16)


class ZipArchive:
    """Reader of the files in a zip archive.

    The constructor raises DamagedInput, or UnreadableFile if the zip file is really a document,
    such as docx.
    """

    def __init__(
        self,
        path: str,
        file: IO[bytes],
        beat: Callable[[], None],
        threads: DecoderThreads | None = None,
    ) -> None:
        self._path, self._file, self._beat, self._threads = path, file, beat, threads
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
        last: dict[str, ZipInfo] = {}
        self._folders = []
        for member in archive.infolist():
            name = member.filename.replace("\\", "/")
            if not member.flag_bits & _UTF8_FLAG and not name.isascii():
                with suppress(UnicodeError):  # macOS and Linux write UTF-8 without the flag
                    name = name.encode("cp437").decode()
            last.pop(key := normal_name(name), None)
            if name.endswith("/"):
                self._folders.append(key)
            else:
                last[key] = member
        self._links = {name: member for name, member in last.items() if _is_link(member)}
        self._files = {name: member for name, member in last.items() if name not in self._links}
        """The regular files by name, including hidden ones. Of several members with one name, only
        the last counts."""

    def choose(
        self, paths: PathFilter | None, scratch: str | None
    ) -> tuple[list[tuple[str, ZipInfo]], MemberNames]:
        """Return the name and `ZipInfo` of each file that the job must read, given the `--include`
        and `--exclude` patterns in `paths`, and the `MemberNames` that has chosen them.

        Hidden files, such as `.notes`, are returned only if all files in the archive are hidden.
        """
        names = MemberNames(self._path, paths)
        names.learn(self._folders, OTHER)
        for step in (names.learn, names.add):
            for batch in batched(self._files, _BATCH_NAMES, strict=False):
                self._beat()
                step(list(batch))
        names.skip_outputs()
        names.find_saved_pages()
        links = [(SYMBOLIC_LINK, name, self._target(one)) for name, one in self._links.items()]
        if any(names.may_reveal(*link) for link in links):
            from engine.mapreduce.inputs.decoding.member_plan import plan_members

            entries = chain(((FILE, name, "") for name in self._files), links)
            members = list(self._files.values())
            with plan_members(entries, names, scratch, self._beat) as plan:
                chosen = [(name, members[number]) for number, name in plan]
        else:
            chosen = [item for item in self._each_file() if names.wanted(item[0])]
        if chosen or names.has_maildir or any(names.visible(one) for one, _ in self._each_file()):
            return chosen, names
        chosen = [item for item in self._each_file() if not item[0].startswith("__MACOSX/")]
        chosen = [item for item in chosen if not paths or paths.admits(f"{self._path}/{item[0]}")]
        return chosen, MemberNames(self._path, paths)

    def _each_file(self) -> Iterator[tuple[str, ZipInfo]]:
        for item in self._files.items():
            self._beat()
            yield item

    def _target(self, link: ZipInfo) -> str:
        try:
            return self.open(link).read(HEAD_BYTES).decode("utf-8", "surrogateescape")
        except UnreadableFile:
            return ""

    def _check_count(self) -> None:
        """Raise DamagedInput if the zip file's directory has another number of entries than its end
        record states. A damaged length field in the directory can hide entries in this way."""
        self._file.seek(-_ZIP_END.size - len(self._archive.comment), SEEK_END)
        signature, count = _ZIP_END.unpack(self._file.read(_ZIP_END.size))
        found = len(self._archive.infolist())
        if signature == b"PK\x05\x06" and count not in (found & 0xFFFF, 0xFFFF):
            raise DamagedInput(f"its directory has {found} of {count} members")

    def _read_head(self, name: str) -> bytes:
        return self.open(self._archive.getinfo(name)).read(HEAD_BYTES)

    def open(self, member: ZipInfo) -> Source:
        """Return the decompressed data of a member. The caller must finish reading it before it
        reads another member."""
        from zipfile import ZIP_BZIP2, ZIP_DEFLATED

        if member.flag_bits & 1:
            return _refused(f"{self._path} is a zip file with a password", "a password")
        if member.compress_type == _DEFLATE64:
            stream = Source(b"", self._read_stored(member))
            return Source(b"", inflate64(self._path, stream, member.CRC, self._beat))
        if member.compress_type == ZIP_BZIP2:  # which has checksums of its own
            stream = Source(b"", self._read_stored(member))
            return Source(b"", decompress(self._path, stream, "bzip2", self._beat, self._threads))
        if member.compress_type != ZIP_DEFLATED:
            return Source(b"", self._read_with_zipfile(member))
        # As a gzip stream, the member gets the fast decoder, which checks its CRC and size.
        trailer = struct.pack("<II", member.CRC, member.file_size & 0xFFFFFFFF)
        stream = Source(_GZIP_HEADER, chain(self._read_stored(member), [trailer]))
        return Source(b"", decompress(self._path, stream, "gzip", self._beat))

    def _read_stored(self, member: ZipInfo) -> Iterator[bytes]:
        """Yield the raw bytes of a member, without decompressing them."""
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
        except RuntimeError as error:  # such as PPMd
            reason = "an unknown method of compression"
            raise UnreadableFile(f"{self._path}: {error}; {UNPACK}.", reason) from error
        except Exception as error:
            kinds = (BadZipFile, EOFError, OverflowError, ValueError, struct.error)
            is_damage = isinstance(error, kinds)
            # The decoders' own errors have no number, and a seek to a damaged offset is EINVAL.
            is_damage |= isinstance(error, OSError) and error.errno in (None, EINVAL)
            if not is_damage and type(error).__name__ not in ("LZMAError", "ZstdError"):
                raise
            raise DamagedInput(str(error) or "the archive ends too early") from error
