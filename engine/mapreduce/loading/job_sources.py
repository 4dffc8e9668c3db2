"""Finds and hashes the source files of a job: its own module, and the user's modules that it
imports.

A job can only be resumed if its code is unchanged, so the checksums of these files are compared
with those of the interrupted run. Installed packages and the standard library are left out, because
they change with the environment and not with the job.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from types import ModuleType
from zipimport import zipimporter

import engine
from engine.errors import NotFoundError, UsageError

_STANDARD_LIBRARY = os.path.dirname(os.path.abspath(os.__file__)) + os.sep
ENGINE_FOLDER = os.path.dirname(os.path.abspath(engine.__file__)) + os.sep
APPS_FOLDER = os.path.join(ENGINE_FOLDER, "mapreduce", "apps") + os.sep


EXCLUDED_PACKAGES = ("__main__", "engine", "engine_cmd", "engine_datasets")
"""Packages that never count as a job's source, even if they run from a checkout and not from
`site-packages`."""


def is_user_file(path: str | None) -> bool:
    """Return whether a source file belongs to the user, not to an installed package or the engine.

    Built-in jobs count as the user's files, so errors in them are reported like those in a job.
    """
    if not path or path.startswith(("<frozen", "ext/", "engine/kernels")):
        return False
    if f"{os.sep}site-packages{os.sep}" in path or f"{os.sep}dist-packages{os.sep}" in path:
        return False
    return path.startswith(APPS_FOLDER) or not path.startswith((_STANDARD_LIBRARY, ENGINE_FOLDER))


def is_standard_library(path: str) -> bool:
    """Return whether a source file belongs to Python itself."""
    return path.startswith(_STANDARD_LIBRARY) and f"-packages{os.sep}" not in path


def is_built_in(module: ModuleType) -> bool:
    """Return whether a module is one of the engine's built-in jobs, in `engine/mapreduce/apps`."""
    return (getattr(module, "__file__", None) or "").startswith(APPS_FOLDER)


def user_modules(module: ModuleType) -> dict[str, ModuleType]:
    """Return a job's module and all user modules that it imports, directly or not, by name."""
    found = {module.__name__: module}

    def is_further_module(name: str) -> bool:
        if name in found or name.partition(".")[0] in EXCLUDED_PACKAGES:
            return False
        return is_user_file(getattr(sys.modules.get(name), "__file__", None))

    # A small program with one file is spared the import of `ast`, and a large one this search.
    if "ast" not in sys.modules and not any(map(is_further_module, list(sys.modules))):
        return found
    pending = [module]
    while pending:
        importer = pending.pop()
        for imported in imported_names(read_source(importer), importer.__package__ or ""):
            if is_further_module(imported):
                found[imported] = sys.modules[imported]
                pending.append(sys.modules[imported])
    return found


def imported_names(source: bytes, own_package: str) -> Iterator[str]:
    """Yield the names of all modules that the source of a module may import."""
    import ast

    from engine.python_source import python_source

    try:
        tree = ast.parse(python_source(source, ""))
    except SyntaxError, ValueError, UsageError:  # edited after the import, or compiled
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parent = node.module or ""
            if node.level:
                package = own_package.split(".")
                parents = package[: len(package) - node.level + 1] or [""]
                parent = ".".join([*parents, *filter(None, [parent])])
            yield parent
            yield from (f"{parent}.{alias.name}" for alias in node.names)


def read_source(module: ModuleType) -> bytes:
    """Return the source of a module, or b"" if there is none or it was deleted."""
    path = getattr(module, "__file__", None) or ""
    if not path.endswith(".py"):
        return b""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        loader = getattr(module, "__loader__", None)
        try:
            return bytes(loader.get_data(path)) if isinstance(loader, zipimporter) else b""
        except OSError:
            return b""


def source_checksums(module: ModuleType) -> tuple[tuple[str, str], ...]:
    """Return two named checksums for the job's journal: "source" covers the job's own file, and
    "modules" covers the user's other modules that it imports."""
    from engine.kernels.checksum import crc32c

    own = crc32c(read_source(module))
    others = 0
    for name, other in sorted(user_modules(module).items()):
        if other is not module:
            others = crc32c(name.encode() + b"\0" + read_source(other), others)
    return ("source", f"{own:08x}"), ("modules", f"{others:08x}")


def shipped_checksum(paths: Iterable[str]) -> str:
    """Return one checksum over the contents of these files and folders, such as a job's
    `shipped_files`. Raises NotFoundError if one cannot be read."""
    from engine.kernels.checksum import crc32c

    digest = 0
    for top in paths:
        below = [os.path.join(folder, name) for folder, _, names in os.walk(top) for name in names]
        for path in sorted(below) if os.path.isdir(top) else [top]:
            if "__pycache__" in path:
                continue
            digest = crc32c(os.fsencode(path.removeprefix(top)) + b"\0", digest)
            try:
                with open(path, "rb") as file:
                    while chunk := file.read(1 << 20):
                        digest = crc32c(chunk, digest)
            except OSError as error:
                raise NotFoundError(
                    f"{path}: this shipped file cannot be read ({error.strerror}); "
                    "names in shipped_files are relative to the job's file."
                ) from error
    return f"{digest:08x}"
