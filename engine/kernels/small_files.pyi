"""Calls `stat` on a file, or reads a whole small file, with less overhead than Python's `os` module
(`ext/inputs/small_files.pyx`)."""

def status_of(path: str) -> tuple[int, int, tuple[int, int, int]] | None:
    """Call `stat` on a file, and return (mode, device, (size, modification time in ns, inode)), or
    None after any error."""

def read_unchanged(path: str, size: int, mtime_ns: int, inode: int) -> bytes | None:
    """Read a whole file, and return its content if its size, modification time and inode still have
    the given values afterwards.

    Returns None if they do not, or after any error. The caller can repeat the read with `os` to
    learn the error.
    """
