"""Examines or reads a small file in one call, since `os` takes longer
(`ext/inputs/small_files.pyx`)."""

def status_of(path: str) -> tuple[int, int, tuple[int, int, int]] | None:
    """Return (mode, device, (size, modification time in ns, inode)), or None after any error."""

def read_unchanged(path: str, size: int, mtime_ns: int, inode: int) -> bytes | None:
    """Return the content of a file that still has this identity after it was read.

    Returns None if it has not, and after any error, which the caller can then get from `os`.
    """
