"""Refuses input folders that would give wrong results if their files were simply read. The rules
apply to local folders, URLs and archives.

A Delta, Iceberg or Hudi table keeps the files of deleted and replaced rows. The output folder of an
unfinished job lacks some of its files, and one for spreadsheets has formulas in place of text.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import (
    SUCCESS,
    TEMPORARY,
    UPLOADING,
    is_hidden,
    is_url,
    public_name,
)
from engine.mapreduce.outputs.output_committer import MANIFESTS, OUTPUT_PREFIX
from engine.record import Record

_UUID = r"[0-9a-f-]{36}"
_ICEBERG_VERSION = rf"(?:v(\d+)|(\d+)-{_UUID})(?:\.gz)?\.metadata\.json(?:\.gz)?"
_HUDI_DATA = r"_\d+-\d+-\d+_\d{14,17}\.parquet(?:/|$)"


class _TableFormat(Record):
    """A table format such as Delta or Iceberg. It is recognised by the file names in the table's
    metadata folder."""

    what: str
    log_name: str
    """Regular expression for the names of the files in such a table's metadata folder."""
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
"""The table formats, by the name of their metadata folder. A hidden name such as `_delta_log`
proves that there is a table. For the common name `metadata`, the files inside are checked too."""
_MARKERS = (*_TABLES, UPLOADING)


class Table(Record):
    """A Delta, Iceberg or Hudi table that was found among a job's inputs."""

    folder: str
    marker: str
    """Name of the table's metadata folder, such as `_delta_log`."""
    log: Collection[str] = ()
    """The names of the files in the table's metadata folder, if that was listed."""

    def describe(self, archive: str = "") -> str:
        """Return the message that says which kind of table this is, and how to export its current
        rows. `archive` is the path of the archive that contains it, if any."""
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
    """Checks that the folders of a job's inputs are neither tables (Delta, Iceberg, Hudi) nor
    unfinished outputs. Folders are given as absolute paths or full URLs.

    `list_folder` must return all names in a folder, including hidden ones, or an empty list if it
    cannot be listed. It is used to look for a table's metadata, also in the parent folders of
    Parquet files.
    """

    def __init__(self, list_folder: Callable[[str], Collection[str]]) -> None:
        self._list_folder = list_folder
        self._listed: set[str] = set()
        """The folders whose file names `check_folder` has already examined, so that they need not
        be searched again for the metadata of a Delta, Iceberg or Hudi table."""
        self._probed: dict[str, Table | None] = {}
        self._finished: set[str] = set()
        self._named: dict[str, str] = {}
        """Maps the folder of each Delta, Iceberg or Hudi table to the one file in it that the user
        has named as an input. Naming a second one is an error."""

    def check_folder(self, folder: str, names: list[str]) -> None:
        """Check an input folder that contains `names`.

        Raises UsageError if the folder is a Delta, Iceberg or Hudi table, lies inside one, or is
        the output of an unfinished job. Checking a folder before its subfolders saves requests.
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

    def check_file(self, path: str, *, is_named: bool = False) -> None:
        """Check a single input file whose folder is not read as a whole, such as the match of a
        pattern.

        Raises UsageError if it belongs to a Delta, Iceberg or Hudi table, or to the output of an
        unfinished job. The user may name one file of a table (`is_named`). Several named files are
        an error, since they usually come from a pattern that the shell has expanded.
        """
        folder, _, name = path.rpartition("/")
        if name.startswith(OUTPUT_PREFIX) and folder not in self._finished:
            self._check_finished(folder, self._list_folder(folder))
        table = self._find_above(folder, name) if name.endswith(".parquet") else None
        if table and (not is_named or self._named.setdefault(table.folder, path) != path):
            raise UsageError(table.describe())

    def _check_finished(self, folder: str, names: Collection[str]) -> None:
        if UPLOADING in names:
            raise _unfinished_upload(folder)
        is_open = ".job" in names and not any(name in names for name in MANIFESTS)
        has_files = is_open and any(name.startswith(OUTPUT_PREFIX) for name in names)
        if has_files and "journal" in self._list_folder(f"{folder}/.job"):
            raise UsageError(describe_unfinished(folder))
        self._finished.add(folder)

    def _find_above(self, folder: str, files: str) -> Table | None:
        """Search `folder` and its parents for a Delta, Iceberg or Hudi table, and return it, or
        None. `files` has the names of the Parquet files in `folder`."""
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
    """Return whether a file is named like a job's output file (`mr-out-…`), or like a data file of
    a Delta, Iceberg or Hudi table."""
    pattern = rf"{OUTPUT_PREFIX}|.*{_UUID}.*\.parquet$|.*{_HUDI_DATA}"
    return re.match(pattern, name) is not None


def check_member(archive: str, member: str) -> None:
    """Raise UsageError if the path of an archive's member shows that it belongs to a Delta, Iceberg
    or Hudi table, or to an unfinished upload."""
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
        "wait for that job, finish it with --resume, or leave it out with --exclude."
    )


def unfinished_spark_output(folder: str) -> UsageError:
    """Return the error for a folder that has `_temporary`, but no `_SUCCESS`."""
    return UsageError(
        f"{public_name(folder).rstrip('/')} has {TEMPORARY} and no {SUCCESS}, so the Spark or "
        "Hadoop job that writes it has not finished; wait for that job, or read the files that it "
        f"has so far with --exclude {TEMPORARY}."
    )


def spreadsheet_output(folder: str) -> UsageError:
    """Return the error for the output of a job with `--spreadsheet`."""
    return UsageError(
        f"{public_name(folder).rstrip('/')} was written with --spreadsheet, so it has formulas "
        'such as ="007" in place of text; write it again with --format csv, or leave it out with '
        "--exclude."
    )


def _unfinished_upload(folder: str) -> UsageError:
    return UsageError(
        f"{public_name(folder)} is an unfinished upload, as its {UPLOADING} shows; "
        "wait for the job that writes it, or finish that job with --resume."
    )
