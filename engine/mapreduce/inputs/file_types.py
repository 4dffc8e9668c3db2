"""Types of files by their first bytes: compressed files, archives, and files without plain text.

The name of a file is used only to recognize compressions that have no magic number, and to notice a
download that has failed.
"""

from __future__ import annotations

from engine.errors import EngineError, JobFailed, UsageError
from engine.mapreduce.inputs.input_files import COMPRESSED_SUFFIXES, HEAD_BYTES
from engine.static_typing import Callable, Sequence

TAR_HEADER_BYTES = 512
UTF16_MARKS = (b"\xff\xfe", b"\xfe\xff")

_BZIP2_BLOCKS = (b"1AY&SY", b"\x17rE8P\x90")  # a block, or the end of an empty file
COMPRESSED: dict[str, tuple[bytes, ...]] = {
    "gzip": (b"\x1f\x8b\x08",),
    "bzip2": tuple(b"BZh%d%b" % (n, block) for n in range(1, 10) for block in _BZIP2_BLOCKS),
    "xz": (
        b"\xfd7zXZ\0",
        # .lzma files as xz writes them: properties, size of the dictionary, size unknown
        *(b"]%b%b" % ((1 << n).to_bytes(4, "little"), b"\xff" * 8) for n in range(16, 27)),
    ),
    "zstd": (b"\x28\xb5\x2f\xfd", *(b"%c\x2a\x4d\x18" % n for n in range(0x50, 0x60))),
    "zlib": (b"x\x9c",),  # with the default level; the other levels begin like some texts
    "lz4": (b"\x04\x22\x4d\x18",),
}
"""First bytes of compressed files."""
HADOOP_SNAPPY, HADOOP_LZ4 = "Hadoop's Snappy", "Hadoop's lz4"
HADOOP_CHUNK_MAX = 4 << 20
"""Maximum size of one compressed chunk in Hadoop's Snappy and lz4 formats. Hadoop's default size is
256 KiB."""
UNSIGNED = {
    ".deflate": "zlib",
    ".zz": "zlib",
    ".zlib": "zlib",
    ".snappy": HADOOP_SNAPPY,
    ".lz4": HADOOP_LZ4,
    ".br": "brotli",
    ".lzo": "LZO",
    ".lzo_deflate": "LZO",
}
"""The compressions that have no magic number, and so are recognized by the file's suffix."""
TAR_SUFFIXES = (".tar", ".tgz", ".tbz2", ".txz", ".tzst")
ZIP = (b"PK\x03\x04", b"PK\x05\x06", b"PK\x07\x08")
ZIPPED_DOCUMENTS = (".docx", ".pptx", ".xlsx", ".odt", ".odp", ".ods", ".epub")
"""Suffixes of documents that are stored as zip files."""
MARKDOWN_SUFFIXES = (".md", ".markdown", ".mdown", ".mkd", ".mdx", ".rmd", ".qmd")
LATEX_SUFFIXES = (".tex", ".latex", ".ltx")
PAGE_FOLDERS = ("_files", "_fichiers", "-Dateien")
"""Endings of the folder in which a browser saves the scripts and pictures of a page."""
MAIL_INDEX = b"// <!-- <mdb:mork:"
"""First bytes of the index beside each mailbox of Thunderbird. It is skipped like a binary file."""
OLD_OFFICE = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"
"""First bytes of .doc, .xls and .ppt, and of the newer formats if they have a password."""

AS_TEXT = "save it as plain text (UTF-8)"
AS_CSV = "save it as CSV (UTF-8)"
UNPACK = "unpack it and give the folder"
_AS_PPTX = "save it as pptx"
DECOMPRESS = "decompress it first"
LEAVE_OUT = "leave it out of the inputs"
FLAGS_THAT_LEAVE_OUT = "--exclude or --skip-unreadable"
AS_PARQUET = 'name its column with --field (in a job of your own, set records = "parquet")'
TO_PARQUET = "convert it to Parquet, for example with {} and pyarrow.parquet.write_table"
PARQUET = "a Parquet file"
PROGRAM = "a program"
"""The `reason` of an UnreadableFile that has no text, and is skipped like other binary files."""
_PDF, _DOCX, _EPUB = "a PDF document", "a Word document", "an e-book (EPUB)"
_ODT, _PPTX = "an OpenDocument text", "a PowerPoint presentation"
_EXTRACTED = {_PDF: "PDF", _DOCX: "docx", _EPUB: "EPUB", _ODT: "odt", _PPTX: "pptx"}
"""Maps the description of a file type, as messages give it, to its key in
`extraction.kinds.KINDS`."""

UNSUPPORTED: tuple[tuple[tuple[bytes, ...], str, str], ...] = (
    ((b"%PDF-",), _PDF, AS_TEXT),
    ((b"{\\rtf",), "a rich-text (RTF) document", AS_TEXT),
    ((OLD_OFFICE,), "an Office document (.doc, .xls or .ppt)", AS_TEXT),
    ((b"7z\xbc\xaf\x27\x1c",), "a 7-Zip archive", UNPACK),
    ((b"Rar!\x1a\x07",), "a RAR archive", UNPACK),
    ((b"\x1f\x9d", b"\x1f\xa0"), "compressed with compress (.Z)", DECOMPRESS),
    ((b"\x02\x21\x4c\x18", b"mozLz40\0"), "compressed with a variant of lz4", DECOMPRESS),
    ((b"\x89LZO\0",), "compressed with LZO", DECOMPRESS),
    ((b"LZIP\x01",), "compressed with lzip", DECOMPRESS),
    ((b"\xff\x06\0\0sNaPpY", b"\x82SNAPPY\0"), "compressed with framed Snappy", DECOMPRESS),
    ((b"PAR1\x15",), PARQUET, AS_PARQUET),
    ((b"ARROW1\0\0",), "a Feather (Arrow) file", TO_PARQUET.format("pyarrow.feather.read_table")),
    ((b"SEQ\x04", b"SEQ\x05", b"SEQ\x06"), "a SequenceFile of Hadoop", "export it as CSV"),
    ((b"RCF\x01",), "an RCFile of Hive", "export it as CSV"),
    ((b"\x89HDF\r\n",), "an HDF5 file", "export its tables as CSV"),
    ((b"Obj\x01",), "an Avro file", AS_CSV),
    ((b"SQLite format 3\0",), "an SQLite database", "export its tables as CSV"),
)
"""The formats that cannot be read as plain text, as (magic numbers, description, advice).

Pictures and programs are not listed: they have no text, and are skipped as binary files.
"""
UNSUPPORTED_IF_BINARY: tuple[tuple[tuple[bytes, ...], str, str], ...] = (
    ((b"ORC",), "an ORC file", TO_PARQUET.format("pyarrow.orc.read_table")),
    ((b"FEA1",), "a Feather (Arrow) file", TO_PARQUET.format("pyarrow.feather.read_table")),
    ((b"PAR1",), PARQUET, AS_PARQUET),
    ((b"AT&TFORM",), "a DjVu document", AS_TEXT),
    ((b"ITSF",), "a help file (CHM)", AS_TEXT),
    ((b"\xffWPC",), "a WordPerfect document", AS_TEXT),
    ((b"!BDN",), "a mailbox of Outlook", "export it as mbox"),
    ((b"PARE",), "an encrypted Parquet file", "write it again without encryption"),
)
"""More formats that cannot be read as plain text, as (magic numbers, description, advice). A text
could begin with these letters too, so they count only in a file that has binary data."""

OFFICE = (
    ("word/", _DOCX, AS_TEXT),
    ("xl/", "an Excel workbook", AS_CSV),
    ("ppt/", _PPTX, AS_TEXT),
    ("", "an Office document", AS_TEXT),
)
"""The types of Office Open XML documents, as (folder in the zip file that identifies the type,
description, advice)."""
MIME_TYPES = (
    ("application/epub+zip", _EPUB, AS_TEXT),
    ("application/vnd.oasis.opendocument.text", _ODT, AS_TEXT),
    ("application/vnd.oasis.opendocument.spreadsheet", "an OpenDocument spreadsheet", AS_CSV),
    ("application/vnd.oasis.opendocument.presentation", "an OpenDocument presentation", _AS_PPTX),
    ("application/vnd.oasis.opendocument", "an OpenDocument file", AS_TEXT),
)
"""The types of zip-based documents that have a member `mimetype`, as (beginning of that member,
description, advice)."""

_PACKED = (*ZIP, *(prefix for prefixes in COMPRESSED.values() for prefix in prefixes))
_NOT_TEXT = (*_PACKED, *UTF16_MARKS, *(prefix for row in UNSUPPORTED for prefix in row[0]))
_NOT_TEXT_STARTS = frozenset(prefix[:2] for prefix in _NOT_TEXT)
_ARCHIVE_SUFFIXES = (".zip", *TAR_SUFFIXES)
_PACKED_SUFFIXES = frozenset((*COMPRESSED_SUFFIXES, *TAR_SUFFIXES, *UNSIGNED))
_PACKED_ENDS = frozenset(suffix[-3:] for suffix in _PACKED_SUFFIXES)
"""The last three characters of each suffix of a compressed file or archive. They allow a quick
first test, which matters because it runs for every small file."""
_CONTROLS = bytes((*range(1, 9), *range(14, 27), *range(28, 32)))
_WITH_METADATA = (
    b"\xff\xd8\xff", b"\x89PNG", b"GIF8", b"II*\0", b"MM\0*", b"8BPS", b"RIFF", b"ID3",
)  # fmt: skip
"""First bytes of the pictures and sounds that may begin with kilobytes of metadata as text."""
_STAND_INS = (
    ((b"<!doctype html", b"<html", b"<head"), "a web page"),
    ((b"<error>",), "the error message of a server"),
    ((b"version https://git-lfs",), "a pointer of Git LFS"),
)
"""What a failed download may contain instead of the expected file, as (beginnings in lower case,
description)."""
_REPLIES = (b"{", b"400", b"401", b"403", b"404", b"not found", b"forbidden", b"unauthorized")
"""Beginnings of a server's error messages, in lower case. Real data can begin like this too, so
they indicate a failed download only in a file that should be an archive."""


class UnreadableFile(UsageError):
    """Raised for a file that is unsupported, encrypted or over a limit. With `--skip-unreadable`,
    the job skips the file instead of failing.

    `reason` is a few words for the warning. `kind` is the kind of document, if its text can be
    extracted. `name`, if given, replaces the path in the warning.
    """

    def __init__(
        self, message: str, reason: str = "not supported", kind: str = "", name: str = ""
    ) -> None:
        super().__init__(message)
        self.reason, self.kind, self.name = reason, kind, name


class DamagedFile(JobFailed):
    """Raised for a damaged or incomplete file. With `--skip-unreadable`, the job skips the file
    instead of failing."""


SKIPPABLE: dict[str, type[EngineError]] = {"unreadable": UnreadableFile, "damaged": DamagedFile}
"""The errors after which a job keeps its finished work, by their `Failed.reason`."""


def resume_advice(message: str) -> str:
    """Return how to go on with the finished work of a job that has ended with this message."""
    flags = [one for one in ("--encoding", "--replace-invalid") if one in message]
    added = " or ".join(flags) or "--skip-unreadable"
    return f"engine: the finished work is kept; to use it, add --resume as well as {added}."


def is_plain_text(data: bytes) -> bool:
    """Return whether a file that begins with `data` can be read as text directly: it is not
    compressed, an archive, a document such as PDF, or UTF-16."""
    if data[:2] in _NOT_TEXT_STARTS and data.startswith(_NOT_TEXT):
        return False
    return data.find(0, 0, HEAD_BYTES) < 0


def is_plain_file(path: str, data: bytes) -> bool:
    """Return whether a file that begins with `data` can be read as text directly.

    Unlike `is_plain_text`, this also checks the file's suffix, which can reveal a compression
    without a magic number, or a failed download.
    """
    if path[-3:].lower() not in _PACKED_ENDS and "#" not in path:
        return is_plain_text(data)
    is_plain = is_plain_text(data) and not compression_of(path, data)
    return is_plain and not failed_download(path, data)


def _suffix(path: str) -> str:
    return path[path.rfind(".") :].partition("#")[0].lower()  # see `format_suffix`


def _has_controls(data: bytes) -> bool:
    """Return whether the first `HEAD_BYTES` of `data` contain a control character that does not
    occur in text. NUL is not counted."""
    head = data[:HEAD_BYTES]
    return len(head.translate(None, _CONTROLS)) < len(head)


def failed_download(path: str, data: bytes) -> str:
    """Check a file that is named like a compressed file or archive, but contains text. If it looks
    like a failed download, return why, such as "it is a web page". Otherwise return "".

    Other text under such a name is accepted, since browsers and servers may decompress a file and
    keep its name.
    """
    suffix = _suffix(path)
    if suffix not in _PACKED_SUFFIXES or suffix in UNSIGNED:
        return ""
    if not data:
        return "it is empty"
    inner = _suffix(path[: path.rfind(".")])
    text = data[:HEAD_BYTES].removeprefix(b"\xef\xbb\xbf").lower().lstrip()
    if text.startswith(b"<?xml"):
        text = text.partition(b"?>")[2].lstrip()
    for prefixes, what in _STAND_INS:
        if text.startswith(prefixes) and inner not in (".html", ".htm", ".xhtml", ".xml"):
            return f"it is {what}"
    is_archive = suffix in _ARCHIVE_SUFFIXES or inner == ".tar"
    return "it is the error message of a server" if is_archive and text.startswith(_REPLIES) else ""


def is_unknown_binary(data: bytes) -> bool:
    """Return whether a file that begins with `data` has NUL bytes, but no magic number of a known
    format."""
    return not is_plain_text(data) and not data.startswith(_NOT_TEXT) and not _identify(data)


def is_binary(data: bytes) -> bool:
    """Return whether a file that begins with `data` has NUL bytes and other control characters,
    and is not a text with a few of these, as a log may be."""
    head = data[:HEAD_BYTES]
    if 0 not in head or not _has_controls(head):
        return False
    if head.startswith(_WITH_METADATA):
        return True
    text = head.translate(None, b"\0" + _CONTROLS).decode("utf-8", "replace")
    return 16 * len(text.replace("\ufffd", "").encode()) < 15 * len(head)


def pages_of(folder: str) -> list[str]:
    """Return the paths of the web pages beside which a browser would have saved this folder."""
    stems = (folder.removesuffix(end) for end in PAGE_FOLDERS if folder.endswith(end))
    return [stem + suffix for stem in stems for suffix in (".htm", ".html")]


def is_packed(path: str, data: bytes) -> bool:
    """Return whether a file that begins with `data` is compressed or an archive."""
    is_archive = data.startswith(ZIP) or is_tar_header(data[:TAR_HEADER_BYTES])
    return is_archive or bool(compression_of(path, data))


def compression_of(path: str, data: bytes) -> str:
    """Return the name of the compression, such as "gzip", of a file that begins with `data`, or ""
    if it is not compressed."""
    for name, prefixes in COMPRESSED.items():
        if data.startswith(prefixes):
            return name
    name = UNSIGNED.get(_suffix(path), "")
    if not name or data.startswith(_NOT_TEXT) or _identify(data):
        return ""
    is_binary = b"\0" in data[:HEAD_BYTES] or _has_controls(data)
    return name if is_binary and not is_tar_header(data[:TAR_HEADER_BYTES]) else ""


def without_compression(path: str) -> str:
    """Return a path without its last suffix if that is the suffix of a compression or archive, such
    as `a.csv` for `a.csv.gz`."""
    return path[: path.rfind(".")] if _suffix(path) in _PACKED_SUFFIXES else path


def is_tar_header(header: bytes) -> bool:
    """Return whether 512 bytes are a tar header, by verifying the checksum that such a header
    contains."""
    field = header[148:156]
    digits = field.strip(b" \0")
    if len(header) < TAR_HEADER_BYTES or not digits or digits.strip(b"01234567") or 0 not in header:
        return False
    return int(digits, 8) == sum(header) - sum(field) + len(field) * ord(" ")


def looks_like_json_lines(data: bytes) -> bool:
    """Return whether the first line of a text that begins with `data` seems to be a JSON object."""
    if data.find(b"{", 0, 8) < 0:
        return False
    line = data[:HEAD_BYTES].removeprefix(b"\xef\xbb\xbf").lstrip().partition(b"\n")[0]
    is_cut = len(line) > HEAD_BYTES - 8
    has_key = line.startswith(b"{") and line[1:].lstrip().startswith(b'"')
    return has_key and (is_cut or line.rstrip().endswith(b"}"))


def _identify(data: bytes) -> tuple[str, str] | None:
    """Return (description, advice) if a file that begins with `data` is in a known format that is
    not plain text, and otherwise None."""
    for prefixes, what, advice in UNSUPPORTED:
        if data.startswith(prefixes):
            return what, advice
    for prefixes, what, advice in UNSUPPORTED_IF_BINARY:
        if data.startswith(prefixes) and 0 in data[:HEAD_BYTES] and _has_controls(data):
            return what, advice
    if data.startswith(b"\xff\xff\xff\xff") and data[6:12] == b"\0\0\x10\0\0\0":
        return "an Arrow stream", TO_PARQUET.format("pyarrow.ipc.open_stream")
    if data[60:68] == b"BOOKMOBI" and 0 in data[:60]:
        return "an e-book (MOBI)", "convert it to EPUB"
    if data[8:12] == b"DUCK" and data[13:20] == bytes(7):
        return "a DuckDB database", "export its tables as CSV or Parquet"
    return None


def check_supported(path: str, data: bytes) -> None:
    """Raise UsageError if a file that begins with `data` is in a known format that cannot be read
    as plain text, such as PDF."""
    if data.startswith(OLD_OFFICE) and _suffix(path) in ZIPPED_DOCUMENTS:
        advice = "save it again in today's format, without a password"
        raise unsupported(path, "an encrypted or old Office document", advice)
    if found := _identify(data):
        raise unsupported(path, *found)


def check_parquet_supported(path: str, data: bytes) -> None:
    """Raise UsageError if a file that should be Parquet begins like another known format."""
    if not data.startswith(b"PAR") and (found := _identify(data)):
        raise UnreadableFile(f"{path} is {found[0]}, not a Parquet file; {found[1]}.", found[0])


def check_zip_supported(path: str, names: Sequence[str], read: Callable[[str], bytes]) -> None:
    """Raise UsageError if a zip file with these member `names` is really a document or a program,
    such as docx or jar, and not an archive. `read` returns the first bytes of a member."""
    if "[Content_Types].xml" in names:
        for folder, what, advice in OFFICE:
            if any(name.startswith(folder) for name in names):
                raise unsupported(path, what, advice)
    if "mimetype" in names:
        kind = read("mimetype").decode("latin-1")
        for prefix, what, advice in MIME_TYPES:
            if kind.startswith(prefix):
                raise unsupported(path, what, advice)
    if any(name.endswith(".iwa") for name in names):
        raise unsupported(path, "a Pages, Numbers or Keynote document", AS_TEXT)
    if "META-INF/MANIFEST.MF" in names or "AndroidManifest.xml" in names:
        raise UnreadableFile(f"{path} is a program, not a text file; {LEAVE_OUT}.", PROGRAM)


def unsupported(path: str, what: str, advice: str) -> UnreadableFile:
    """Return the error for a file that is not plain text. `what` says what it is instead, such as
    "a PDF document"."""
    message = f"{path} is {what}, not a text file; {advice}."
    return UnreadableFile(message, what, _EXTRACTED.get(what, ""))
