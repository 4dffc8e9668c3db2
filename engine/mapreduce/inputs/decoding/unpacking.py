"""Opens compressed files and archives, including those nested in each other.

A compressed file, or a zip file with a single member, is treated as the one file inside it. Any
other archive is treated as a folder.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from io import BytesIO

from engine.errors import NotFoundError, UsageError
from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.decoding.decompression import DamagedInput, decompress
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.document_counts import SKIPPED, count_note
from engine.mapreduce.inputs.file_types import (
    TAR_HEADER_BYTES,
    DamagedFile,
    UnreadableFile,
    is_packed,
    is_plain_file,
)
from engine.mapreduce.inputs.input_files import (
    COMPRESSED_SUFFIXES,
    HEAD_BYTES,
    JOB_OUTPUTS,
    NOT_SELECTED,
    STDIN,
    TWO_PASSES,
    Selection,
)
from engine.mapreduce.inputs.records.record_formats import format_suffix
from engine.mapreduce.messages import InputNote, IrregularArchive
from engine.mapreduce.outputs.output_committer import FORMAT, MANIFEST
from engine.mapreduce.outputs.output_formats import SPREADSHEET
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from engine.mapreduce.inputs.decoding.archives import TarArchive
    from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
    from engine.mapreduce.inputs.decoding.member_names import Entry, MemberNames
    from engine.mapreduce.inputs.path_filter import PathFilter

LAYERS_MAX = 4
"""Maximum number of compressions of one file, and of archives nested in each other. A file beyond
this limit is refused."""
_SPOOL_MEMORY_BYTES = 16 << 20
_TAR_RECORD_BYTES = 10240
"""A tar archive may be padded with arbitrary data up to a multiple of this size. More data after
its end is refused."""

_Members = tuple["MemberNames", Sequence[tuple[str, Callable[[], Source]]]]
"""The names of a zip archive, and for each file to read its name and a function that opens it."""


class OpenInput(Record):
    """An input file, or a member of an archive, that is open for reading."""

    path: str
    member: str
    """Name of this file within the outermost archive that contains it, or "" if it is the input
    file itself."""
    source: Source
    random_access: Callable[[], BinaryIO | None] | None = None
    """Function that returns this file's content as a seekable file object. It is None, or returns
    None, if the content would first have to be copied to a temporary file."""
    tail: bytes = b""
    """Last bytes of the file, if they are known."""
    bundle_depth: int = 0
    """0 for an ordinary file. A higher number means that this object is a *bundle*: a raw part of
    the tar archive at `path`, with several small members. The number says how many archives enclose
    these members."""
    kind: str = ""
    """Kind of a document that is stored as a zip file, such as "docx"."""
    inner_path: str = ""
    """Path of the file after all layers of compression are removed, such as `a.zip/page.html` for a
    zip file with one member. Its suffix shows the real type of the file."""
    has_page: bool = False
    """True for an archive's member in a folder that a browser has saved beside a web page."""


def open_data(path: str, data: bytes) -> OpenInput:
    """Return an `OpenInput` for a file whose whole content is already in memory as `data`."""
    return OpenInput(path, "", Source(data), partial(BytesIO, data), data[-HEAD_BYTES:], 0)


class Unpacker:
    """Decompresses one input file, and yields the files inside it if it is an archive.

    `scratch`, `beat`, `selection` and `note` are described in `Reading`. The other arguments:

    * `bundle_bytes`: if not 0, the small members of a tar archive are yielded together, in
      *bundles* of about this size. The worker that decompresses the archive can pass these on to
      other workers.
    * `keeps_documents`: yield a document that is stored as a zip file, such as docx, as one file.
    * `skip`: called with the path and the error of each member that cannot be opened. It may raise
      the error again.
    * `threads`: the threads that decode bzip2 and xz.

    A tar archive is read in one pass. That gives the wrong files if an entry replaces an earlier
    one, if a file is selected only under the name of a link, or if the archive has a Maildir, a
    saved web page, or the output of a job among other files. In these cases IrregularArchive is
    raised, and the job starts over with `Selection.has_two_passes`.
    """

    def __init__(
        self,
        scratch: str | None,
        beat: Callable[[], None],
        bundle_bytes: int = 0,
        selection: Selection = Selection(),  # noqa: B008 (it is immutable)
        note: Callable[[InputNote], object] = id,
        *,
        keeps_documents: bool = False,
        skip: Callable[[str, Exception], None] | None = None,
        threads: DecoderThreads | None = None,
    ) -> None:
        self._selection, self._note, self._threads = selection, note, threads
        self._scratch, self._beat, self._bundle_bytes = scratch, beat, bundle_bytes
        self._keeps_documents, self._skip = keeps_documents, skip
        self._paths: PathFilter | None = None
        if selection.has_patterns:
            from engine.mapreduce.inputs.path_filter import path_filter

            self._paths = path_filter(selection)
        self._has_selected = False
        self.member = ""
        """Name of the archive member that was opened last, for error messages."""

    def damaged(self, path: str, error: DamagedInput) -> DamagedFile:
        """Convert a DamagedInput that was raised while the file `path` was read into an error for
        the user, which names the file and the member."""
        from engine.mapreduce.inputs.split_archives import first_part_message

        what = f"the archive is damaged or incomplete at its member {self.member}"
        what = what if self.member else "the file is damaged or incomplete"
        message = f"{path}: {what} ({error}); copy the file again, or add --skip-unreadable."
        return DamagedFile(first_part_message(path) or message)

    def unpack(self, found: OpenInput) -> Iterator[OpenInput]:
        """Yield the decompressed file or, if it is an archive, each file in it. The caller must
        read each one before it requests the next.

        Raises DamagedInput, UsageError or IrregularArchive. Reading a yielded file may raise the
        first two as well.
        """
        yield from self._unpack(found, 0)
        if self._paths and not self._has_selected:
            count, text = str(self._selection.input_count), self._selection.describe_empty()
            self._note(InputNote(NOT_SELECTED, found.path, 1, count, text))

    def _unpack(self, found: OpenInput, depth: int) -> Iterator[OpenInput]:
        path, head = found.path, found.source.fill(TAR_HEADER_BYTES)
        is_plain = is_plain_file(path, head)
        if not is_plain or path[-4:].lower() == ".zip":
            from engine.mapreduce.inputs.split_archives import check_part

            check_part(path, head, found.tail or found.source.whole()[-HEAD_BYTES:])
        if is_plain:
            self._has_selected = True
            yield found
            return
        if not head:
            text = f"{path} has 0 bytes, too few for a compressed file or archive; copy it again."
            raise UnreadableFile(text, "0 bytes")
        if file_types.is_plain_text(head) and (reason := file_types.failed_download(path, head)):
            raise DamagedInput(reason)
        with ExitStack() as stack:
            inner, name, members = self._open_layers(found, stack, self._check_names)
            if members is not None:
                yield from self._unpack_zip(inner, members, depth)
            elif not inner.kind and _is_tar(path, name, inner.source.fill(TAR_HEADER_BYTES)):
                yield from self._unpack_tar(found, inner, depth, stack)
            elif self._selects(path, name):
                self._has_selected = True
                yield inner._replace(inner_path=name)

    def _open_layers(
        self, found: OpenInput, stack: ExitStack, on_zip: Callable[[MemberNames], object] = id
    ) -> tuple[OpenInput, str, _Members | None]:
        """Remove all layers of compression from a file. Return the innermost file, its path without
        the suffixes of the compressions, and its members if it is a zip archive (else None).
        `on_zip` is called with the names of each zip file."""
        from engine.mapreduce.inputs.decoding.archives import ZipArchive

        (path, member), name = found[:2], found.path
        for layer in range(LAYERS_MAX + 1):
            head = found.source.fill(TAR_HEADER_BYTES)
            if head.startswith(file_types.ZIP):
                file = self.seekable(found, stack)
                try:
                    archive = ZipArchive(path, file, self._beat, self._threads)
                except UnreadableFile as error:
                    if not (error.kind and self._keeps_documents):
                        raise
                    return _reopened(found, file)._replace(kind=error.kind), name, None
                files, names = archive.choose(None, self._scratch)
                only = files if len(files) == 1 and JOB_OUTPUTS not in names.skipped() else []
                if self._paths:
                    files, names = archive.choose(self._paths, self._scratch)
                on_zip(names)
                if not only:
                    members = [(one, partial(archive.open, data)) for one, data in files]
                    return found, name, (names, members)
                ((inside, data),) = only
                self.member, name = f"{member}/{inside}".lstrip("/"), f"{path}/{inside}"
                source = archive.open(data)
            elif compression := file_types.compression_of(name, head):
                pieces = decompress(path, found.source, compression, self._beat, self._threads)
                source = Source(b"", pieces)
                name = file_types.without_compression(name)
            else:
                is_named_so = not layer and path.lower().endswith(COMPRESSED_SUFFIXES)
                is_unknown = file_types.is_unknown_binary(head) and not _is_tar(path, name, head)
                if is_named_so and is_unknown:
                    raise DamagedInput("its first bytes do not match its name")
                return found, name, None
            found = OpenInput(path, member, source)
        raise UnreadableFile(
            f"{path} is compressed more than {LAYERS_MAX} times; decompress it first.",
            "too many layers",
        )

    def _selects(self, path: str, inner: str) -> bool:
        """Return whether `--include` and `--exclude` select a file that is not an archive. They may
        match its `path`, such as `a.txt.gz`, or its path after decompression (`inner`), such as
        `a.txt`. Standard input is always selected."""
        return not self._paths or path == STDIN or self._paths.selects(path, inner)

    # --- members ---

    def _names_in(self, archive: OpenInput, depth: int) -> MemberNames:
        from engine.mapreduce.inputs.decoding.member_names import MemberNames

        _check_depth(archive.path, depth)
        return MemberNames(archive.path, self._paths)

    def _unpack_member(
        self, archive: OpenInput, names: MemberNames, name: str, source: Source, depth: int
    ) -> Iterator[OpenInput]:
        path = f"{archive.path}/{name}"
        self.member = member = f"{archive.member}/{name}" if archive.member else name
        try:
            head = source.fill(HEAD_BYTES)
            if name.endswith(MANIFEST) and FORMAT.encode() in head[:HEAD_BYTES]:
                if f'"name": "{SPREADSHEET}"'.encode() in head[:HEAD_BYTES]:
                    from engine.mapreduce.inputs.folder_rules import spreadsheet_output

                    raise spreadsheet_output(path.rpartition("/")[0])
                return
            has_page = name.rpartition("/")[0] in names.saved_pages
            found = tuple.__new__(OpenInput, (path, member, source, None, b"", 0, "", "", has_page))
            if is_plain_file(path, head):
                self._has_selected = True
                yield found
            else:
                yield from self._unpack(found, depth + 1)
        except (UnreadableFile, DamagedInput) as error:
            if self._skip is None:
                raise
            self._has_selected = True
            self._skip(path, error)

    def _check_names(self, names: MemberNames) -> None:
        """Check all names of an archive, and report how many of its members are skipped."""
        names.check(self._beat)
        for kind, count in names.skipped().items():
            self._note(count_note(kind, SKIPPED, count))

    def _unpack_zip(self, found: OpenInput, members: _Members, depth: int) -> Iterator[OpenInput]:
        _check_depth(found.path, depth)
        names, files = members
        for name, open_member in files:
            yield from self._unpack_member(found, names, name, open_member(), depth)

    def unpack_bundle(self, bundle: OpenInput) -> Iterator[OpenInput]:
        """Yield the files in a bundle: a raw part of a tar archive with several small members, as
        `unpack` yields it."""
        from engine.kernels.tar_headers import whole_entries
        from engine.mapreduce.inputs.decoding.member_names import FILE

        names = self._names_in(bundle, depth := bundle.bundle_depth - 1)
        data = bundle.source.whole()
        for kind, written, _, start, size, _ in whole_entries(data, len(data)):
            if kind == FILE and (name := names.wanted(written)):
                member = Source(data[start : start + size])
                yield from self._unpack_member(bundle, names, name, member, depth)

    def _unpack_tar(
        self, packed: OpenInput, tar: OpenInput, depth: int, stack: ExitStack
    ) -> Iterator[OpenInput]:
        """Yield the files in a tar archive. `tar` is the decompressed archive, and `packed` the
        original file, which is opened again if two passes are needed."""
        from engine.mapreduce.inputs.decoding.archives import BUNDLE, TarArchive
        from engine.mapreduce.inputs.decoding.member_names import FILE

        names, is_empty = self._names_in(tar, depth), not tar.source.fill(1)[0]
        plan = None
        prefix = f"{tar.member}/" if tar.member else ""
        if self._selection.has_two_passes:
            plan, tar = self._plan(packed, tar, names, stack)
        archive, has_wanted = TarArchive(tar.path, tar.source), False
        planned = next(plan, None) if plan else None
        try:
            for number, (kind, written, target, data) in enumerate(archive.entries()):
                if kind == BUNDLE:
                    self._check_entries(names, *archive.bundled)
                    yield OpenInput(tar.path, tar.member, data, None, b"", depth + 1)
                    continue
                if kind != FILE:
                    self._check_entries(names, [], [(kind, written, target)])
                    continue
                self._check_entries(names, [written], [])
                self.member, name = prefix + written, ""
                if plan is None:
                    name = names.wanted(written)
                elif planned and planned[0] == number:
                    name, planned = planned[1], next(plan, None)
                if name:
                    has_wanted = True
                    yield from self._unpack_member(tar, names, name, data, depth)
                    if plan is None and self._has_selected:
                        archive.bundle_bytes = self._bundle_bytes
        except DamagedInput, UnreadableFile:
            if self._skip:  # then the files so far count
                self._check_end(names)
            raise
        self._check_end(names)
        if archive.ignored_bytes > _TAR_RECORD_BYTES:
            raise UnreadableFile(
                f"{tar.path} has {archive.ignored_bytes:,} bytes after the end of the archive, "
                "which may be further members; copy the file again.",
                "data after its end",
            )
        if not has_wanted and not depth and not is_empty and not self._paths:
            raise self._no_files(tar.path)

    def _check_entries(self, names: MemberNames, files: list[str], others: list[Entry]) -> None:
        """Remember the names of some entries of a tar archive in `names`.

        Raises IrregularArchive if one of them is a link through which the job may have to read a
        file that is hidden or not selected under its own name. A single pass over the archive would
        miss that file, and the dotted folders of a Maildir too. Nothing is raised if the job
        already reads archives in two passes.
        """
        is_regular = names.add_entries(files, others)
        if self._selection.has_two_passes:
            return
        if not is_regular:
            raise _irregular(names.archive, "a link that may change which files are read")
        if names.has_maildir:
            raise _irregular(names.archive, "a Maildir")

    def _check_end(self, names: MemberNames) -> None:
        if not self._selection.has_two_passes:
            if names.has_repeats(self._beat):
                raise _irregular(names.archive, "members that replace earlier ones")
            if names.skip_outputs():
                raise _irregular(names.archive, "the output of a job among other files")
            if self._keeps_documents and names.find_saved_pages():
                raise _irregular(names.archive, "a saved web page")
        self._check_names(names)

    def _plan(
        self, packed: OpenInput, tar: OpenInput, names: MemberNames, stack: ExitStack
    ) -> tuple[Iterator[tuple[int, str]], OpenInput]:
        """Make the first of two passes over a tar archive, which reads only the names. `tar` is the
        decompressed archive, and `packed` the original file.

        Return an iterator over (number of the entry, name) of the files to read, and the archive
        reopened at its start.
        """
        from engine.mapreduce.inputs.decoding.archives import TarArchive
        from engine.mapreduce.inputs.decoding.member_plan import plan_members

        file = packed.random_access() if packed.random_access else None
        if not file:
            packed, file = tar, self.seekable(tar, stack)
            tar = _reopened(packed, file)

        def entries(archive: TarArchive) -> Iterator[Entry]:
            with suppress(DamagedInput, UnreadableFile):  # the second pass names the member
                for kind, name, target, _ in archive.entries():
                    self._beat()
                    yield kind, name, target

        first = entries(TarArchive(tar.path, tar.source))
        plan = stack.enter_context(plan_members(first, names, self._scratch, self._beat))
        return plan, self._open_layers(_reopened(packed, file), stack)[0]

    def _no_files(self, path: str) -> NotFoundError:
        if not self.member:
            return NotFoundError(f"{path}: no files in it to read, only folders or links.")
        advice = file_types.UNPACK
        return NotFoundError(f"{path}: all its files are hidden, such as {self.member}; {advice}.")

    def seekable(self, found: OpenInput, stack: ExitStack) -> BinaryIO:
        """Return an input as a seekable file. If necessary its data is copied to a temporary file,
        which lasts until `stack` is closed."""
        if found.random_access and (file := found.random_access()):
            return file
        from tempfile import SpooledTemporaryFile, gettempdir

        from engine.mapreduce.inputs.disk_reserve import DiskReserve

        spool = SpooledTemporaryFile(_SPOOL_MEMORY_BYTES, dir=self._scratch)
        copy: BinaryIO = stack.enter_context(spool)  # type: ignore[assignment]
        reserve = DiskReserve(self._scratch or gettempdir(), found.path, "--scratch")
        for piece in found.source:
            copy.write(piece)
            reserve.check(copy.tell())
        return copy


def needs_two_passes(path: str) -> bool:
    """Return whether a local file is or contains a tar archive that one pass may misread, as when a
    later member has the same name as an earlier one."""
    nothing = Selection(include=("\0",), roots=(path,))
    with suppress(DamagedInput, UsageError, OSError), open(path, "rb") as file:
        try:
            found = _reopened(OpenInput(path, "", Source()), file)
            deque(Unpacker(None, type(None), 0, nothing, keeps_documents=True).unpack(found), 0)
        except IrregularArchive:
            return True
    return False


def _check_depth(path: str, depth: int) -> None:
    if depth == LAYERS_MAX:
        message = f"{path} is inside {depth} archives; {file_types.UNPACK}."
        raise UnreadableFile(message, "too many layers")


def _reopened(found: OpenInput, file: BinaryIO) -> OpenInput:
    """Rewind `file`, a seekable file with the bytes of the input `found`, and return a new
    `OpenInput` that reads it from the start."""
    file.seek(0)
    source = Source(b"", iter(partial(file.read, PIECE_BYTES), b""))
    return OpenInput(found.path, found.member, source, lambda: file)


def _is_tar(path: str, name: str, head: bytes) -> bool:
    """Return whether an uncompressed file is a tar archive, even if it is empty or damaged."""
    has_sign = (
        head[257:263] in (b"ustar\0", b"ustar ") or format_suffix(path) in file_types.TAR_SUFFIXES
    )
    return is_packed(name, head) or (has_sign and file_types.is_unknown_binary(head))


def _irregular(path: str, what: str) -> IrregularArchive:
    return IrregularArchive(
        f"{path} has {what}, so it must be read twice; {file_types.UNPACK}, "
        f"or add --set {TWO_PASSES}=yes."
    )
