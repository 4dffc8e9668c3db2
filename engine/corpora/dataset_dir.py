"""A folder of texts with a manifest, replaced atomically file by file.

Texts are written to a staging directory next to the folder, and moved in by renames. The manifest
`_source.json` comes last and describes the content: source, edition, and a digest of each file. If
the program is killed, the folder is either unchanged or does not match its manifest, which the next
run repairs. Files that are in no manifest are never changed.

Jobs skip `_source.json` and `_counts.tsv`, so these can be next to the texts.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable, Iterator
from typing import Any

from engine.bounded_input import parse_json, read_limited
from engine.errors import EngineError, UsageError

MANIFEST_BYTES_MAX = 64 << 20
MANIFEST = "_source.json"
COUNTS = "_counts.tsv"
BLOCK = 1 << 20


def sha256(path: str) -> str:
    """Return the hexadecimal SHA-256 of a file. Raises OSError."""
    import hashlib

    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_manifest(folder: str) -> dict[str, Any] | None:
    """Return the folder's manifest, or None if it has no readable one."""
    try:
        with open(os.path.join(folder, MANIFEST), "rb") as file:
            manifest = parse_json(read_limited(file, MANIFEST_BYTES_MAX, file.name))
    except OSError, ValueError, UsageError:
        return None
    return manifest if isinstance(manifest, dict) else None


def manifest_files(manifest: dict[str, Any] | None) -> set[str]:
    """Return the names of the files that a manifest lists. Entries that are not plain file names,
    such as paths, are ignored."""
    files = (manifest or {}).get("files")
    entries = files if isinstance(files, list) else []
    names = {entry.get("name") for entry in entries if isinstance(entry, dict)}
    return {
        name
        for name in names
        if isinstance(name, str) and name == os.path.basename(name) and name not in ("", ".", "..")
    }


def unknown_files(folder: str, known: set[str]) -> list[str]:
    """Return the files in the folder that are not in `known`, but that a job over the folder would
    read."""
    try:
        present = os.listdir(folder)
    except FileNotFoundError:
        return []
    return sorted(name for name in {*present} - known - {MANIFEST, COUNTS} if name[0] != ".")


def check_names(folder: str, names: Iterable[str], force: bool, inputs: Iterable[str] = ()) -> None:
    """Apply the rule of `ResultFile` to the files of these names in `folder`, except those that its
    manifest lists as written by engine."""
    from engine.storage.result_file import ResultFile

    manifest = read_manifest(folder)
    own = set() if manifest is None else manifest_files(manifest) | {COUNTS}
    for name in names:
        if name not in own and os.path.isfile(path := os.path.join(folder, name)):
            ResultFile("--out", path, inputs=inputs, force=force)


@contextlib.contextmanager
def staging_dir(folder: str) -> Iterator[str]:
    """Create a temporary directory on the file system of `folder`, and remove it afterwards."""
    import shutil
    import tempfile

    folder = os.path.abspath(folder)
    if os.path.lexists(folder) and not os.path.isdir(folder):
        raise UsageError(f"{folder}: is not a folder; name another with --out.")
    parent = os.path.dirname(folder)
    try:
        os.makedirs(parent, exist_ok=True)
        staging = tempfile.mkdtemp(prefix=".engine-data-", dir=parent)
    except OSError as error:
        raise EngineError(f"{parent}: no folder can be made here ({error.strerror}).") from error
    try:
        yield staging
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def install(staging: str, folder: str, manifest: dict[str, Any]) -> None:
    """Move everything from the staging directory into `folder`, the manifest last. Raises
    EngineError."""
    with open(os.path.join(staging, MANIFEST), "w", encoding="utf-8") as file:
        json.dump(manifest, file, ensure_ascii=False, indent=1)
        file.write("\n")
    try:
        if not os.path.isdir(folder) and _rename_whole(staging, folder):
            return
        _rename_each(staging, folder)
    except OSError as error:
        raise EngineError(f"{folder}: cannot be written ({error.strerror}).") from error


def _rename_whole(staging: str, folder: str) -> bool:
    """Rename the staging directory to `folder`. Return False if another program has created that
    folder meanwhile."""
    mask = os.umask(0)
    os.umask(mask)
    os.chmod(staging, 0o777 & ~mask)
    try:
        os.rename(staging, folder)
    except OSError:
        if os.path.isdir(folder):
            return False
        raise
    return True


def _rename_each(staging: str, folder: str) -> None:
    new = set(os.listdir(staging))
    old = read_manifest(folder)
    for name in () if old is None else (manifest_files(old) | {COUNTS}) - new:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(os.path.join(folder, name))
    for name in sorted(new - {MANIFEST}):
        os.replace(os.path.join(staging, name), os.path.join(folder, name))
    os.replace(os.path.join(staging, MANIFEST), os.path.join(folder, MANIFEST))


def write_file(path: str, data: bytes) -> None:
    """Write a new file in a staging directory. Raises EngineError, as when the disk is full."""
    try:
        with open(path, "xb") as file:
            file.write(data)
    except OSError as error:
        raise EngineError(f"{path}: cannot be written ({error.strerror}).") from error


def invalid_files(folder: str, manifest: dict[str, Any]) -> list[str]:
    """Return the names of the manifest's files that are missing from `folder` or damaged. If the
    manifest has no valid list of files, return [""], so that the folder does not count as intact.
    """
    files = manifest.get("files")
    if not isinstance(files, list) or len(manifest_files(manifest)) != len(files) or not files:
        return [""]
    return [entry["name"] for entry in files if not _is_valid(folder, entry)]


def _is_valid(folder: str, entry: dict[str, Any]) -> bool:
    path = os.path.join(folder, entry["name"])
    try:
        if os.stat(path).st_size != entry.get("bytes"):
            return False
        if "sha256" in entry:
            return bool(sha256(path) == entry["sha256"])
        return bool(crc32c_of(path) == entry.get("crc32c"))
    except OSError:
        return False


def crc32c_of(path: str) -> str:
    """Return the CRC32C of a file as eight hexadecimal digits. Raises OSError."""
    from engine.kernels.checksum import crc32c

    crc = 0
    with open(path, "rb") as file:
        while block := file.read(BLOCK):
            crc = crc32c(block, crc)
    return f"{crc:08x}"
