"""Parses the headers of tar archives: v7, ustar, GNU and pax (`ext/archives/tar_headers.pyx`)."""

EXTENDED_BYTES_MAX: int
"""Maximum size of the data of one extended header: a GNU long name, or a set of pax records."""
EXTENDED_HEADERS_MAX: int
"""Maximum number of extended headers (GNU long names, pax records) before one member. A normal
member needs up to three."""

_Entry = tuple[str, str, str, int, int, int]
"""An entry of a tar archive: (kind, name, target of a link, offset of the data, its size, sparse).

The kind is "file", "hard link", "symbolic link", "other" for folders and devices, or "" for an
entry that `tar` would not unpack, such as a volume label. `sparse` is 0 for a normal file, 1 for a
sparse one, and 2 if further blocks of its sparse map precede the data.
"""

def first_entry(data: bytes) -> _Entry | int:
    """Parse the headers at the start of `data`, and return their entry. If `data` is too short for
    all of them, return the size that it must have instead.

    Raises ValueError for an invalid header. Raises OverflowError if an extended header is too
    large, with its size as the argument, or if there are too many, with 0.
    """

def whole_entries(data: bytes, limit: int) -> list[_Entry]:
    """Return the entries that lie completely within the first `limit` bytes of `data`. Parsing
    stops silently at an invalid header, a sparse file or the end of the archive."""
