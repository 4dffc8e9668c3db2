"""File formats, detected by content: opens compressed texts, and refuses documents and archives.

A compressed file is read as the text in it, also if it was compressed more than once. Files without
plain text, such as PDF or Office documents, raise a `UsageError` with advice.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import IO, TYPE_CHECKING

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.input_files import HEAD_BYTES, is_hidden
from engine.mapreduce.inputs.record_types import type_by_name
from engine.mapreduce.outputs.output_formats import ZSTD_MODULE

if TYPE_CHECKING:
    from zipfile import ZipFile, ZipInfo

LAYERS_MAX = 4
"""A text that was compressed more often is refused."""
TAR_HEADER_BYTES = 512


# --- compressed texts ----------------------------------------------------------------------------

_BZIP2_BLOCKS = (b"1AY&SY", b"\x17rE8P\x90")  # a block, or the end of an empty file
COMPRESSED: tuple[tuple[tuple[bytes, ...], str], ...] = (
    ((b"\x1f\x8b\x08",), "gzip"),
    (tuple(b"BZh%d%b" % (n, block) for n in range(1, 10) for block in _BZIP2_BLOCKS), "bz2"),
    ((b"\xfd7zXZ\0",), "lzma"),
    # .lzma files as xz writes them: properties, size of the dictionary, size unknown
    (
        tuple(b"]%b%b" % ((1 << n).to_bytes(4, "little"), b"\xff" * 8) for n in range(16, 27)),
        "lzma",
    ),
    ((b"\x28\xb5\x2f\xfd", *(b"%c\x2a\x4d\x18" % n for n in range(0x50, 0x60))), ZSTD_MODULE),
)
"""First bytes of compressed files, and the module whose `open` decompresses them."""
ZIP = (b"PK\x03\x04", b"PK\x05\x06", b"PK\x07\x08")

# --- unsupported files ---------------------------------------------------------------------------

AS_TEXT = "save it as plain text (UTF-8)"
AS_CSV = "save it as CSV (UTF-8)"
UNPACK = "unpack it and give the folder"
DECOMPRESS = "decompress it first"
LEAVE_OUT = "leave it out of the inputs"

UNSUPPORTED: tuple[tuple[tuple[bytes, ...], str, str], ...] = (
    ((b"%PDF-",), "a PDF document", AS_TEXT),
    ((b"{\\rtf",), "a rich-text (RTF) document", AS_TEXT),
    ((b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",), "an Office document (.doc, .xls or .ppt)", AS_TEXT),
    (ZIP, "a zip file inside another compressed file", UNPACK),
    ((b"7z\xbc\xaf\x27\x1c",), "a 7-Zip archive", UNPACK),
    ((b"Rar!\x1a\x07",), "a RAR archive", UNPACK),
    ((b"\x1f\x9d", b"\x1f\xa0"), "compressed with compress (.Z)", DECOMPRESS),
    ((b"\x04\x22\x4d\x18",), "compressed with lz4", DECOMPRESS),
    ((b"LZIP\x01",), "compressed with lzip", DECOMPRESS),
    ((b"\xff\x06\0\0sNaPpY",), "compressed with snappy", DECOMPRESS),
    ((b"PAR1\x15",), "a Parquet file", 'read it with a job that has records = "parquet"'),
    ((b"Obj\x01",), "an Avro file", AS_CSV),
    ((b"SQLite format 3\0",), "an SQLite database", "export its tables as CSV"),
)
"""First bytes of formats whose text is not plain, their description, and advice. Images and
programs are not among them: a directory of web pages has some of them, and they add few words."""

OFFICE = (
    ("word/", "a Word document", AS_TEXT),
    ("xl/", "an Excel workbook", AS_CSV),
    ("ppt/", "a PowerPoint presentation", AS_TEXT),
    ("", "an Office document", AS_TEXT),
)
"""Folders inside Office Open XML files."""
MIME_TYPES = (
    ("application/epub+zip", "an e-book (EPUB)", AS_TEXT),
    ("application/vnd.oasis.opendocument.spreadsheet", "an OpenDocument spreadsheet", AS_CSV),
    ("application/vnd.oasis.opendocument", "an OpenDocument file", AS_TEXT),
)
"""Beginnings of the member `mimetype`."""

_KNOWN = [row[0] for row in COMPRESSED] + [row[0] for row in UNSUPPORTED]
_KNOWN_PREFIXES = tuple(prefix for prefixes in _KNOWN for prefix in prefixes)


def is_known_format(head: bytes) -> bool:
    """Return whether a file that begins with `head` is compressed, a document or an archive."""
    return head.startswith(_KNOWN_PREFIXES) or (b"\0" in head and _is_tar(head))


def is_compressed(head: bytes) -> bool:
    """Return whether a file that begins with `head` is compressed or a zip file."""
    return head.startswith(ZIP) or any(head.startswith(prefixes) for prefixes, _ in COMPRESSED)


def _is_tar(head: bytes) -> bool:
    """Return whether `head` begins with a tar header, which contains the sum of its own bytes."""
    header, field = head[:TAR_HEADER_BYTES], head[148:156]
    digits = field.strip(b" \0")
    if len(header) < TAR_HEADER_BYTES or not re.fullmatch(rb"[0-7]+", digits):
        return False
    return int(digits, 8) == sum(header) - sum(field) + len(field) * ord(" ")


def _check_supported(path: str, head: bytes) -> None:
    for prefixes, what, advice in UNSUPPORTED:
        if head.startswith(prefixes):
            raise _unsupported(path, what, advice)
    if b"\0" in head and _is_tar(head):
        raise _unsupported(path, "a tar archive", UNPACK)
    if head.startswith(b"\x92") and type_by_name(path) == "pairs":
        raise _unsupported(path, "a file of pairs", 'read it with a job that has records = "pairs"')


def _unsupported(path: str, what: str, advice: str) -> UsageError:
    return UsageError(f"{path} is {what}, not a text file; {advice}.")


# --- reading -------------------------------------------------------------------------------------


def open_texts(
    path: str, source: str = "", *, several: bool, binary: bool = False
) -> Iterator[tuple[IO[bytes], bytes]]:
    """Yield a reader of each text in a file, decompressed, with the text's first bytes.

    Only a zip file can contain several texts; unless `several` is set, they raise a UsageError, and
    so do documents and archives. Damaged data raises various errors when it is read, here and in
    the readers, so run the loop in `explain_damage`. If the data is at `source`, `path` is only for
    messages. `binary`: the content is not expected to be text.
    """
    with open(source or path, "rb") as file:
        yield from open_stream_texts(path, file, several=several, binary=binary)


def open_stream_texts(
    path: str, file: IO[bytes], *, several: bool, binary: bool = False
) -> Iterator[tuple[IO[bytes], bytes]]:
    """Yield the texts of an open file that can seek and is at its beginning; see `open_texts`."""
    head = _read_head(file)
    if not head.startswith(ZIP):
        yield _open_decompressed(path, file, head, binary)
        return
    from zipfile import ZipFile

    with ZipFile(file) as archive:
        for member in _zip_members(path, archive, several):
            with archive.open(member) as text:
                yield _open_decompressed(path, text, _read_head(text), binary)


def _read_head(file: IO[bytes]) -> bytes:
    head = file.read(HEAD_BYTES)
    file.seek(0)
    return head


def _open_decompressed(
    path: str, file: IO[bytes], head: bytes, binary: bool
) -> tuple[IO[bytes], bytes]:
    for _ in range(LAYERS_MAX + 1):
        module = next((name for prefixes, name in COMPRESSED if head.startswith(prefixes)), "")
        if not module:
            if not binary:
                _check_supported(path, head)
            return file, head
        try:
            file = import_module(module).open(file)
        except ImportError as error:
            needed = "engine[zstd]" if module == ZSTD_MODULE else f"the module {error.name}"
            raise UsageError(
                f"{path} cannot be decompressed without {needed}; "
                "install it, or decompress the file first."
            ) from error
        head = _read_head(file)
    raise UsageError(f"{path} is compressed more than {LAYERS_MAX} times; decompress it first.")


def _zip_members(path: str, archive: ZipFile, several: bool) -> list[ZipInfo]:
    """Return the texts of a zip file; hidden files are left out, as in directories."""
    _check_zip_supported(path, archive)
    files = [member for member in archive.infolist() if not member.is_dir()]
    shown = [m for m in files if not any(map(is_hidden, m.filename.split("/")))]
    members = shown or [m for m in files if not m.filename.startswith("__MACOSX/")]
    if len(members) > 1 and not several:
        raise UsageError(f"{path} is a zip file that holds {len(members)} files; {UNPACK}.")
    for member in members:
        if member.flag_bits & 1:
            raise UsageError(f"{path} is a zip file with a password; {UNPACK}.")
    return members


def _check_zip_supported(path: str, archive: ZipFile) -> None:
    """Raise a UsageError for documents and programs that are stored as zip files."""
    names = archive.namelist()
    if "[Content_Types].xml" in names:
        for folder, what, advice in OFFICE:
            if any(name.startswith(folder) for name in names):
                raise _unsupported(path, what, advice)
    if "mimetype" in names:
        kind = archive.read("mimetype")[:100].decode("latin-1")
        for prefix, what, advice in MIME_TYPES:
            if kind.startswith(prefix):
                raise _unsupported(path, what, advice)
    if any(name.endswith(".iwa") for name in names):
        raise _unsupported(path, "a Pages, Numbers or Keynote document", AS_TEXT)
    if "META-INF/MANIFEST.MF" in names or "AndroidManifest.xml" in names:
        raise _unsupported(path, "a program", LEAVE_OUT)


@contextmanager
def explain_damage(path: str) -> Iterator[None]:
    """Convert the errors of decompressors for damaged data to a `JobFailed` that names the file."""
    try:
        yield
    except RuntimeError as error:  # zip files with a password, or Deflate64 as Windows writes it
        raise UsageError(f"{path}: {error}; {UNPACK}.") from error
    except _decompression_errors() as error:
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
            raise  # the disk's error; a seek to a damaged offset is EINVAL
        raise JobFailed(
            f"{path}: the compressed data is damaged or incomplete ({error}); copy the file again."
        ) from error


def _decompression_errors() -> tuple[type[Exception], ...]:
    """Return the exception types of the decompressors; called only after an exception."""
    found: list[type[Exception]] = [EOFError, OSError, UnicodeDecodeError]
    names = (
        ("lzma", "LZMAError"),
        ("struct", "error"),
        ("zipfile", "BadZipFile"),
        ("zlib", "error"),
        (ZSTD_MODULE, "ZstdError"),
    )
    for module, name in names:
        try:
            found.append(getattr(import_module(module), name))
        except ImportError:
            continue  # not used, then
    return tuple(found)
