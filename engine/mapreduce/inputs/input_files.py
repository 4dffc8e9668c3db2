"""`InputFile`, one input of a job, and the rules for names that apply to both local and remote
folders.

An input is a local file, a file at a URL, standard input, or the keys of a store. Inputs that
cannot be read twice are saved to a file before the job starts; see `spooling`.
"""

from __future__ import annotations

import os

from engine.errors import JobFailed
from engine.mapreduce.store_url import is_store_url
from engine.record import Record
from engine.static_typing import Any, Iterable, Mapping

HEAD_BYTES = 4096
"""Number of bytes that are read to detect a format."""
STDIN = "<stdin>"
"""The path under which standard input (the INPUT `-`) appears in messages and is passed to
`map`."""
UNKNOWN_SIZE = 1 << 30
"""The size that is assumed for an input such as standard input before it is read. It is large, so
that the job is given all workers."""
COMPRESSED_SUFFIXES = (
    *(".gz", ".bz2", ".xz", ".lzma", ".zst", ".zip"),
    *(".deflate", ".zz", ".snappy", ".lz4", ".br"),
)

SYSTEM_FILES = ("desktop.ini", "thumbs.db")
"""Files that Windows adds to directories, in lower case."""
FOLDER_MARKER = "_$folder$"
UPLOADING = "_uploading.json"
"""Name of the marker file that exists in a remote output folder while a job is still uploading to
it."""
SUCCESS, TEMPORARY = "_SUCCESS", "_temporary"
"""Names in an output folder of Spark or Hadoop: the marker of a finished job, and the folder in
which a running job writes."""
_MARKERS = frozenset(
    (
        SUCCESS,
        TEMPORARY,
        UPLOADING,
        "_manifest.json",
        "_source.json",
        "_counts.tsv",
        ".job",
        ".steps",
    )
)
"""Names with which engine, Spark and Hadoop record the state of a folder."""
_OF_TOOLS = frozenset((
    "__pycache__", "__MACOSX", "_metadata", "_common_metadata", "_spark_metadata",
    "_delta_log", "_symlink_format_manifest", "_impala_insert_staging", "_orc_acid_version",
))  # fmt: skip
"""Further files and folders that programs keep for themselves."""
_COMMIT_PREFIXES = ("_started_", "_committed_vacuum", "_committed_")
"""Beginnings of the markers of Databricks, which end with the number of a transaction."""
MAILDIR_FOLDERS = ("cur", "new", "tmp")
HIDDEN_FILES, JOB_OUTPUTS = "hidden", "job output"
"""The kinds under which a job's summary counts the skipped hidden files and folders, and the
skipped outputs of other jobs."""
FOLDER_MARKS = ("_delta_log", ".hoodie", "metadata", ".parquet", "mr-out-", UPLOADING)
"""A file name can indicate a Delta, Iceberg or Hudi table, or the output of an unfinished job, only
if it contains one of these strings. The module `folder_rules` is imported only for such a name,
which saves most jobs the import."""
DUPLICATE_MARKS = ("-0.txt", "-8.txt", *COMPRESSED_SUFFIXES)
"""Substrings of the names of Project Gutenberg's editions and of compressed copies, in lower case.
The module `duplicates` is imported only if a name contains one."""
PART_MARKS = (".z", ".7z", ".rar", ".tar", ".tgz", ".txz", ".tbz", ".tzst", ".gz", ".bz2", ".xz")
"""Substrings of the file names of split archives. The module `split_archives` is imported only if a
name contains one."""

NOT_SELECTED = "not selected"
"""Kind of the `InputNote` for an archive or compressed input in which `--include` and `--exclude`
select nothing.

Its `subject` is the number of the job's inputs. Its `detail` is the error to raise if every input
has such a note.
"""

Identity = tuple[int, int, int]


class InputFile(Record):
    """An input file, with the size and version by which a change to it is detected."""

    path: str
    """Absolute path, URL without credentials, or `STDIN`."""
    identity: Identity
    """(size, mtime in ns, inode), or (size, hash of the version, 0) of a remote file."""
    source: str = ""
    """Where the data is read from, if that differs from `path`: the full URL, which may contain
    credentials, or the local file to which an input such as standard input was saved."""
    is_stream: bool = False
    """True if reading the input again may give other data, as with standard input. Such an input is
    saved to a file before the job starts."""

    @property
    def size(self) -> int:
        """Return the size in bytes."""
        return self.identity[0]


def stream_input(path: str, source: str = "") -> InputFile:
    """Return an `InputFile` for data that cannot be read twice, such as standard input, before that
    data is saved to a file."""
    return InputFile(path, (UNKNOWN_SIZE, 0, 0), source, True)


def file_identity(path: str) -> Identity:
    """Return the current (size, mtime in ns, inode) of a file."""
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ino


def check_unchanged(path: str, identity: Identity) -> None:
    """Raise `JobFailed` if the file has changed since the job began."""
    if not is_local(path):
        return  # it is saved, or its reader checks its version
    try:
        now = file_identity(path)
    except OSError as error:
        raise JobFailed(f"{path}: cannot be read any more ({error.strerror}).") from error
    if now != identity:
        raise JobFailed(
            f"{path}: changed while the job ran (size {identity[0]} -> {now[0]}, "
            "or its time or inode); run the job again on files that do not change."
        )


def is_url(text: str) -> bool:
    """Return whether an INPUT or a path begins with a scheme, such as `s3://`."""
    if "://" not in text:
        return False
    import re

    return re.match(r"(\w+::)*[A-Za-z][\w+.-]*://", text) is not None


def is_local(path: str) -> bool:
    """Return whether the path of an input names a file on this computer, as opposed to a URL or
    standard input."""
    return path != STDIN and not is_url(path)


def without_file_scheme(text: str) -> str:
    """Return the local path that a `file://` URL names, and any other text as it is."""
    if not text.startswith("file://"):
        return text
    from urllib.parse import unquote

    return unquote(text.removeprefix("file://").removeprefix("localhost"))


def public_name(text: str) -> str:
    """Return an INPUT without the parts of a URL that may be secret: user, password and query."""
    if not is_url(text) or is_store_url(text):
        return text
    import re

    scheme, _, rest = text.partition("://")
    # The second form is a password with a slash, which is no valid URL but still a secret.
    rest = re.sub(r"^[^/]*@|^[^/:@[]*:(?![0-9]+/)[^@]*@", "", rest)
    if scheme.lower() in ("http", "https"):
        rest = re.split("[?#]", rest)[0]
    return f"{scheme}://{rest}"


def has_wildcard(text: str) -> bool:
    """Return whether a local path may be a glob pattern."""
    return any(mark in text for mark in "*?[")


def is_hidden(name: str) -> bool:
    """Return whether a file or directory is skipped when the directory that contains it is an
    input.

    These names are skipped:

    * those that begin with ".";
    * backup copies of editors ("notes.txt~"), and lock files of Office ("~$notes.docx");
    * the markers of jobs, and what Windows and tools such as Python add to folders.
    """
    if name[:1] == "_" and (name in _OF_TOOLS or is_marker(name)):
        return True
    return (
        name.startswith((".", "~$"))
        or name.endswith(("~", FOLDER_MARKER))
        or name.lower() in SYSTEM_FILES
    )


def is_marker(name: str) -> bool:
    """Return whether a hidden name only records the state of a job or folder. The summary does not
    count these, since they come and go while jobs run."""
    if name.startswith(_COMMIT_PREFIXES):
        return any(name.removeprefix(prefix).isdecimal() for prefix in _COMMIT_PREFIXES)
    if name[:1] == "." and (".engine-" in name or name.endswith(".manifest.json")):
        return True
    return name in _MARKERS or name.endswith(FOLDER_MARKER)


def split_hidden(names: list[str]) -> tuple[list[str], list[str]]:
    """Divide a directory's `names` into the visible and the hidden ones (see `is_hidden`)."""
    text = "/".join(["", *names]).lower()
    if not any(mark in text for mark in ("/.", "/_", "~", FOLDER_MARKER, *SYSTEM_FILES)):
        return names, []
    hidden = dict.fromkeys(filter(is_hidden, names))
    return [name for name in names if name not in hidden], list(hidden)


def is_partition(folder: str) -> bool:
    """Return whether a folder is named like `day=1`. If a job has written it, it is still a part of
    the table above it, and is read with the table's other files."""
    return "=" in folder.rstrip("/").rpartition("/")[2]


def order_outputs(paths: Iterable[str], manifests: Mapping[str, dict[str, Any]]) -> list[str]:
    """Prepare a list of input paths that may include the output of other jobs: remove the manifests
    (the files that describe such an output), and put each output's files in numeric order.

    `manifests` maps the path of each manifest to its content. An output that is unsorted and in the
    default format is not reordered (mr-out-10 stays before mr-out-2), since its partitions have no
    order among each other.
    """
    ordered = [path for path in paths if path not in manifests]
    numbered = {
        os.path.dirname(path)
        for path, manifest in manifests.items()
        if manifest.get("sorted") is True or "output" in manifest
    }
    if not numbered:
        return ordered
    import re

    places: dict[str, list[tuple[int, int, str]]] = {}
    for place, path in enumerate(ordered):
        folder, name = os.path.split(path)
        if folder in numbered and (found := re.match(r"mr-out-(\d+)", name)):
            places.setdefault(folder, []).append((int(found[1]), place, path))
    for files in places.values():
        for (_, place, _), (_, _, path) in zip(files, sorted(files), strict=True):
            ordered[place] = path
    return ordered


GOING_ON_OPTIONS = ("input-skip-unreadable", "input-replace-invalid")
"""The job options that only decide what happens where a job would otherwise end. Adding one changes
no finished work."""
SELECTION_OPTIONS = ("input-include", "input-exclude", *GOING_ON_OPTIONS)
"""The job options that carry the flags of the same names, such as `--include`. Every job accepts
them. Several patterns are separated by newlines."""
TWO_PASSES = "input-two-passes"
"""Name of the job option that makes workers read each tar archive twice: first its names, and then
its files."""
INPUT_OPTIONS = (*SELECTION_OPTIONS, TWO_PASSES, "input-roots", "input-count")
"""The names of the job options that encode a `Selection`, in the order of its fields. The planner
adds the last three for workers."""


class Selection(Record):
    """Which input files a job reads: the values of `--include`, `--exclude`, `--skip-unreadable`
    and `--replace-invalid`, and the data that workers need to apply them."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    skips_unreadable: bool = False
    replaces_invalid: bool = False
    has_two_passes: bool = False
    """True if each tar archive is read twice, first for its names and then for its files. See
    `decoding.member_plan` for when that is needed."""
    roots: tuple[str, ...] = ()
    """Absolute paths of the files and folders that the user has given as inputs. `--include` and
    `--exclude` never match the names of the folders above these. See `path_filter.roots_of`."""
    input_count: int = 1

    @property
    def has_patterns(self) -> bool:
        """Return whether the user has given `--include` or `--exclude`."""
        return bool(self.include or self.exclude)

    def describe_empty(self) -> str:
        """Return the error message for when `--include` and `--exclude` select no file at all."""
        flags = [f"--include {text!r}" for text in self.include]
        flags += [f"--exclude {text!r}" for text in self.exclude]
        return f"No file of the inputs is selected by {' '.join(flags)}; check the patterns."

    def options_for_workers(self) -> tuple[tuple[str, str], ...]:
        """Return the job options that workers need, in addition to the user's own, to rebuild this
        selection with `selection_of`."""
        options = [(TWO_PASSES, "yes")] if self.has_two_passes else []
        if self.has_patterns:
            options += [("input-roots", "\0".join(self.roots))]
            options += [("input-count", str(self.input_count))]
        return tuple(options)


def selection_of(options: tuple[tuple[str, str], ...]) -> Selection:
    """Build a `Selection` from a job's options, such as `input-include`."""
    given = dict(options)
    include, exclude, *flags, roots, count = (given.get(name, "") for name in INPUT_OPTIONS)
    patterns = [tuple(text.split("\n")) if text else () for text in (include, exclude)]
    switches = [text.lower() in ("yes", "true", "on", "1") for text in flags]
    context = tuple(roots.split("\0")) if roots else (), int(count) if count.isdecimal() else 1
    return Selection._make([*patterns, *switches, *context])
