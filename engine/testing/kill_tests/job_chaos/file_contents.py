"""Digests of files that a job updates in place, to see whether a run has changed their content."""

from __future__ import annotations

import os
import shutil
from contextlib import closing, suppress
from hashlib import blake2b, file_digest
from tempfile import TemporaryDirectory

from engine.record import Record

SQLITE_HEADER = b"SQLite format 3\0"
SQLITE_LOGS = ("-wal", "-journal")
TABLES = (
    "select name from sqlite_master where type = 'table' and rootpage and name not glob 'sqlite_*'"
)


class Content(Record):
    digest: int
    rows: int | None = None
    """Number of rows, if the file is an SQLite database."""


def content_of(path: str, scratch: str) -> Content | None:
    """Return the digest of an SQLite database's rows, or of another file's bytes; None if the file
    cannot be read. `scratch` is a folder for a temporary copy."""
    try:
        with open(path, "rb") as file:
            if file.read(len(SQLITE_HEADER)) == SQLITE_HEADER and (rows := _rows(path, scratch)):
                return rows
            file.seek(0)
            return Content(int.from_bytes(file_digest(file, blake2b).digest()))
    except PermissionError, FileNotFoundError:
        return None


def _rows(path: str, scratch: str) -> Content | None:
    """Return a digest that ignores the order of the rows; None if they cannot be read."""
    try:
        import sqlite3
    except ImportError:
        return None
    # Opening the database itself would recover it after a kill, and so change the user's file.
    with TemporaryDirectory(dir=scratch) as folder:
        copy = shutil.copyfile(path, os.path.join(folder, "copy"))
        for suffix in SQLITE_LOGS:
            with suppress(FileNotFoundError):
                shutil.copyfile(path + suffix, copy + suffix)
        digest = count = 0
        with suppress(sqlite3.Error), closing(sqlite3.connect(copy)) as database:
            tables = [name.replace('"', '""') for (name,) in database.execute(TABLES)]
            database.text_factory = bytes
            for table in tables:
                for row in database.execute(f'select * from "{table}"'):
                    digest += int.from_bytes(blake2b(repr((table, row)).encode()).digest())
                    count += 1
            return Content(digest, count)
    return None
