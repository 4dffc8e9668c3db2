"""Safe reading of the texts in a tar or zip archive into memory. Names in the archive never
determine a path on disk.

An archive is refused as a whole if it has anything but plain files and folders with plain relative
names, or if it exceeds the limits on size and number of members.
"""

from __future__ import annotations

import io

from engine.bounded_input import over_limit

SUFFIXES = (".tar", ".tar.gz", ".tgz", ".tar.xz", ".txz", ".tar.bz2", ".zip")
MEMBERS_MAX = 4096
MEMBER_BYTES_MAX = 32 << 20
TOTAL_BYTES_MAX = 256 << 20
DAMAGED = (OSError, EOFError, RuntimeError)
"""Built-in exceptions that the standard library raises when it unpacks a damaged archive."""


class UnsafeArchive(Exception):
    """The archive cannot be read, is too large, or contains something suspicious, such as a link or
    a path outside its folder."""


def is_archive(name: str) -> bool:
    """Return whether a file name ends with the suffix of a tar or zip archive."""
    return name.lower().endswith(SUFFIXES)


def read(data: bytes, name: str, folder: str = "") -> dict[str, bytes]:
    """Return the content of the `.txt` files in an archive, by base name. With `folder`, return
    only those directly in that folder of the archive. Raises UnsafeArchive."""
    import lzma
    import tarfile
    import zipfile
    import zlib

    reader = _read_zip if name.lower().endswith(".zip") else _read_tar
    texts: dict[str, bytes] = {}
    try:
        for path, body in reader(data):
            parent, _, base = path.rpartition("/")
            is_text = base.endswith(".txt") and not base.startswith(".")
            if not is_text or (folder and parent != folder):
                continue
            if base in texts:
                raise UnsafeArchive(f"{base} is in it more than once")
            texts[base] = body
    except (*DAMAGED, tarfile.TarError, zipfile.BadZipFile, lzma.LZMAError, zlib.error) as error:
        raise UnsafeArchive(f"it cannot be unpacked ({error})") from error
    return texts


class _Bounds:
    """Checker of an archive's members: it refuses an unsafe path or an excessive size before the
    member is unpacked."""

    members, total = 0, 0

    def check(self, path: str, size: int) -> None:
        self.members += 1
        self.total += size
        if path.startswith("/") or "\\" in path or ".." in path.split("/"):
            raise UnsafeArchive(f"{path!r} would lie outside its folder")
        for name, found, limit, unit in (
            (repr(path), size, MEMBER_BYTES_MAX, "bytes"),
            ("it", self.total, TOTAL_BYTES_MAX, "bytes"),
            ("it", self.members, MEMBERS_MAX, "members"),
        ):
            if found > limit:
                reason = over_limit(name, found, limit, unit)
                raise UnsafeArchive(f"it is too large at {path!r}: {reason}")


def _read_tar(data: bytes) -> list[tuple[str, bytes]]:
    import tarfile

    limits, files = _Bounds(), []
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        for member in archive:
            limits.check(member.name, member.size)
            if member.isdir():
                continue
            if not member.isreg():
                raise UnsafeArchive(f"{member.name!r} is neither a file nor a folder")
            body = archive.extractfile(member)
            assert body is not None, "a regular file has bytes"
            files.append((member.name, body.read()))
    return files


def _read_zip(data: bytes) -> list[tuple[str, bytes]]:
    import stat
    import zipfile

    limits, files = _Bounds(), []
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for member in archive.infolist():
            limits.check(member.filename, member.file_size)
            kind = stat.S_IFMT(member.external_attr >> 16)
            if member.is_dir():
                continue
            if kind not in (0, stat.S_IFREG):
                raise UnsafeArchive(f"{member.filename!r} is neither a file nor a folder")
            with archive.open(member) as file:
                body = file.read(member.file_size + 1)
            if len(body) != member.file_size:
                raise UnsafeArchive(f"{member.filename!r} is not as long as it says")
            files.append((member.filename, body))
    return files
