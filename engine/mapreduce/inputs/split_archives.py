"""Recognises the parts of a split archive, such as `a.zip.002`, which cannot be read until they are
joined.

Complete copies of an archive may be numbered in the same way. So a file that begins like an archive
is read as one. If it is really a first part, reading it fails as incomplete, and the message
suggests joining the parts.
"""

from __future__ import annotations

import re
import struct

from engine.mapreduce.inputs.file_types import UnreadableFile, is_packed
from engine.terminal import quote, quote_path

_PACKED = r"\.(?:zip|7z|rar|tar|t[gx]z|tbz2|tzst|gz|bz2|xz|zst)"
_PART = r"[._-]?(?:part[._-]?)?"
_piece = re.compile(rf"(?i)(.+{_PACKED}{_PART})(0\d+|a[a-z]|aa[a-z]{{1,2}}|(?<=part)\d+)").fullmatch
_first_piece = re.compile(r"(x|.*(?:[._-]|part))(0+[01]|a{2,})").fullmatch
_zip_part = re.compile(r"(?i)(.+)\.z0\d+").fullmatch
_ZIP_END = struct.Struct("<4sHH12xH")
"""Layout of the record at the end of a zip file: its signature, the number of this part, the number
of the part in which the directory begins, and the length of the comment."""
_NAME_MAX = 255


def has_name_of_part(path: str) -> bool:
    """Return whether a file is named like `a.z01`, `a.7z.002` or `a.tar.gz.ab`."""
    return bool(_piece(name := _name(path)) or _zip_part(name))


def check_part(path: str, head: bytes, tail: bytes = b"") -> None:
    """Raise UnreadableFile, with advice on joining, if a file is one part of a split archive. That
    is judged by its name and by its first and last bytes."""
    name, message = _name(path), ""
    if found := _zip_part(name):
        message = _zip_message(path, f"{found[1]}.zip")
    elif (found := _piece(name)) and not is_packed(path, head):
        message = _piece_message(path, found[1])
    elif 0 <= (at := tail.rfind(b"PK\x05\x06")) <= len(tail) - _ZIP_END.size:
        _, part, first, comment = _ZIP_END.unpack_from(tail, at)
        is_end = at + _ZIP_END.size + comment == len(tail) and name.lower().endswith(".zip")
        if is_end and first <= part and 0 < part < 0xFFFF:
            message = _zip_message(path, name)
    if message:
        raise UnreadableFile(message, "part of a split archive")


def first_part_message(path: str) -> str:
    """Return advice on joining the parts if an incomplete archive is named like a file that `split`
    writes, such as `xaa`. Otherwise return ""."""
    found = _piece(name := _name(path)) or _first_piece(name)
    return _piece_message(path, found[1]) if found else ""


def _name(path: str) -> str:
    return path.rpartition("/")[2][-_NAME_MAX:]


def _zip_message(path: str, last: str) -> str:
    # `zip -s 0` of Info-ZIP 3.0 writes a damaged file for more than two parts.
    return _message(path, "folder", f"7z x {quote_path(last)} -ojoined")


def _piece_message(path: str, prefix: str) -> str:
    found = re.search(rf"(?i)(\.tar)?{_PACKED}(?={_PART}$)", prefix)
    name = f"joined{found[0] if found else ''}"
    return _message(path, "file", f"cat {quote_path(prefix)}* > {quote(name)}")


def _message(path: str, what: str, command: str) -> str:
    advice = f"join the parts with `{command}` and give that {what}"
    return f"{path} is part of a split archive; {advice}."
