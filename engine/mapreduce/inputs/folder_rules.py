"""Rules for the names in a folder, which local folders, URLs and archives have in common.

Some folders are more than a list of files. A Delta, Iceberg or Hudi table keeps the files of
deleted and replaced rows, and the unfinished output of a job lacks some of its files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import (
    UPLOADING,
    is_hidden,
    is_url,
    public_name,
    visible_names,
)
from engine.mapreduce.outputs.output_committer import MANIFESTS, OUTPUT_PREFIX
from engine.record import Record

_UUID = r"[0-9a-f-]{36}"
_ICEBERG_VERSION = rf"(?:v(\d+)|(\d+)-{_UUID})(?:\.gz)?\.metadata\.json(?:\.gz)?"
_HUDI_DATA = r"_\d+-\d+-\d+_\d{14,17}\.parquet(?:/|$)"


class _TableFormat(Record):
    """A format of tables, recognised by the names in its folder of metadata."""

    what: str
    log_name: str
    """Pattern of a name in the folder of metadata."""
    export: str
    """Python code that writes the current rows of the table as plain Parquet."""


_TABLES = {
    "_delta_log": _TableFormat(
        "a Delta table", r"\d{20}\..*", 'polars.scan_delta("{table}").sink_parquet("rows.parquet")'
    ),
    ".hoodie": _TableFormat(
        "a Hudi table",
        r"hoodie\.properties",
        'spark.read.format("hudi").load("{table}").write.parquet("rows")',
    ),
    "metadata": _TableFormat(
        "an Iceberg table",
        rf"{_ICEBERG_VERSION}|snap-\d+-\d+-{_UUID}\.avro|{_UUID}-m\d+\.avro",
        'polars.scan_iceberg("{table}/metadata/{version}").sink_parquet("rows.parquet")',
    ),
}
"""Formats by the name of their folder of metadata, which is proof enough if it is hidden."""
_MARKERS = (*_TABLES, UPLOADING)


class Table(Record):
    """A table that was found."""

    folder: str
    marker: str
    """Name of its folder of metadata."""
    log: Collection[str] = ()
    """Names in that folder, if they are known."""

    def describe(self, archive: str = "") -> str:
        """Return what the folder is, and how to export it; `archive` may contain it."""
        form, name = _TABLES[self.marker], public_name(self.folder)
        path = f".{self.folder.removeprefix(archive)}" if archive else name
        versions = filter(None, (re.fullmatch(_ICEBERG_VERSION, one) for one in self.log))
        last = max(versions, key=lambda found: int(found[1] or found[2]), default=None)
        path = path.replace("\\", "\\\\").replace('"', '\\"')  # it stands in a string of Python
        export = form.export.format(table=path, version=last[0] if last else "LAST.metadata.json")
        return (
            f"{name} is {form.what}, whose files also hold deleted and replaced rows; "
            f"{'unpack it and ' if archive else ''}export its current rows first, "
            f"for example with {export}."
        )


class FolderRules:
    """Checks the folders of a job's inputs, which are absolute paths or whole URLs.

    `list_folder` returns the names in a folder, hidden ones too, and none if it is missing or may
    not be listed. It is used for metadata, also above an input that has Parquet files. `warn` gets
    the warnings.
    """

    def __init__(
        self, list_folder: Callable[[str], Collection[str]], warn: Callable[[str], object] = len
    ) -> None:
        self._list_folder, self._warn = list_folder, warn
        self._listed: set[str] = set()
        """Folders whose names show no table."""
        self._probed: dict[str, Table | None] = {}
        self._finished: set[str] = set()
        self._named: dict[str, str] = {}
        """The file that was named of each table."""

    def check_folder(self, folder: str, names: list[str]) -> list[str]:
        """Return those of a folder's names that are not hidden.

        Raises UsageError for a table, a part of one, and an unfinished output. Check a folder
        before those in it, which saves requests.
        """
        folder, text = folder.rstrip("/"), "/".join([*names, ""])
        self._check_finished(folder, names)
        markers = [marker for marker in _TABLES if marker in names]
        table = Table(folder, markers[0]) if markers and is_hidden(markers[0]) else None
        table = table or self._probe(folder, markers)
        self._listed.add(folder)
        if not table and ".parquet/" in text:
            table = self._find_above(folder, text)
        if table:
            raise UsageError(table.describe())
        if "_temporary" in names and "_SUCCESS" not in names:
            self._warn(
                f"{public_name(folder)} has _temporary and no _SUCCESS, so the Spark or Hadoop job "
                "that writes it may not have finished; check that it has all its files."
            )
        return visible_names(names)

    def check_file(self, path: str, *, is_named: bool = False) -> None:
        """Check a file whose folder is not read as a whole, such as the match of a pattern.

        Raises UsageError as `check_folder` does. One file of a table that `is_named` is only
        warned of; several are mostly a pattern that the shell has expanded.
        """
        folder, _, name = path.rpartition("/")
        if name.startswith(OUTPUT_PREFIX) and folder not in self._finished:
            self._check_finished(folder, self._list_folder(folder))
        if name.endswith(".parquet") and (table := self._find_above(folder, name)):
            if not is_named or self._named.setdefault(table.folder, path) != path:
                raise UsageError(table.describe())
            self._warn(f"{public_name(path)} was read as a plain file, but {table.describe()}")

    def _check_finished(self, folder: str, names: Collection[str]) -> None:
        if UPLOADING in names:
            raise _unfinished_upload(folder)
        is_open = ".job" in names and not any(name in names for name in MANIFESTS)
        has_files = is_open and any(name.startswith(OUTPUT_PREFIX) for name in names)
        if has_files and "journal" in self._list_folder(f"{folder}/.job"):
            raise UsageError(describe_unfinished(folder))
        self._finished.add(folder)

    def _find_above(self, folder: str, files: str) -> Table | None:
        """Return the table that contains a folder with these Parquet files."""
        # Index pages leave out names that begin with a dot.
        listed = () if re.search(_HUDI_DATA, files) else self._listed
        if folder not in self._probed and not is_url(folder):
            folder = os.path.realpath(folder)
        while "/" in folder and not folder.endswith(":/"):
            parent, _, name = folder.rpartition("/")
            if folder not in self._probed and folder not in listed and "=" not in name:
                self._probed[folder] = self._probe(folder, _TABLES)
            if table := self._probed.get(folder):
                return table
            folder = parent
        return None

    def _probe(self, folder: str, markers: Collection[str]) -> Table | None:
        for marker in markers:
            log = self._list_folder(f"{folder}/{marker}")
            if any(re.fullmatch(_TABLES[marker].log_name, name) for name in log):
                return Table(folder, marker, log)
        return None


def is_written_by_job(name: str) -> bool:
    """Return whether a file is named like those of an output, or like the data files of tables."""
    pattern = rf"{OUTPUT_PREFIX}|.*{_UUID}.*\.parquet$|.*{_HUDI_DATA}"
    return re.match(pattern, name) is not None


def check_member(archive: str, member: str) -> None:
    """Raise UsageError if the name of a member shows a table or an unfinished upload."""
    if not any(map(member.__contains__, _MARKERS)):
        return
    folder, parts = archive, [part for part in member.split("/") if part not in ("", ".")]
    for part, below in zip(parts, [*parts[1:], ""], strict=False):
        if part == UPLOADING:
            raise _unfinished_upload(folder)
        if part in _TABLES and (is_hidden(part) or re.fullmatch(_TABLES[part].log_name, below)):
            raise UsageError(Table(folder, part).describe(archive))
        if is_hidden(part):
            return
        folder += f"/{part}"


def describe_unfinished(folder: str) -> str:
    """Return the message for the output folder of a job that is running or was killed."""
    return (
        f"{public_name(folder)} is the output of a job that has not finished; "
        "wait for that job, or finish it with --resume."
    )


def _unfinished_upload(folder: str) -> UsageError:
    return UsageError(
        f"{public_name(folder)} is an unfinished upload, as its {UPLOADING} shows; "
        "wait for the job that writes it, or finish that job with --resume."
    )
