"""Finds the files of the user's modules without importing them."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec

from engine.mapreduce.loading.job_sources import EXCLUDED_PACKAGES, imported_names, is_user_file

_MODULE_SUFFIXES = (".py", ".so")


def imported_files(
    modules: Iterable[str], paths: Iterable[str] = ()
) -> tuple[list[str], list[str]]:
    """Return the user's files that these modules and paths import, directly or not, and the folders
    that must be on `sys.path` to import them.

    Imports inside functions count, even if they have not run yet. If one module of a package is
    needed, all files of the package are returned.
    """
    names, tops = {name.partition(".")[0] for name in modules}, dict.fromkeys(paths)
    seen = {"", *EXCLUDED_PACKAGES, *sys.stdlib_module_names}
    files: dict[str, None] = {}
    while True:
        new = [path for top in tops for path in modules_below(top) if path not in files]
        files |= dict.fromkeys(new)
        imported = (name for path in new for name in imported_names(_read_file(path), ""))
        names = (names | {name.partition(".")[0] for name in imported}) - seen
        if not names:
            return list(files), list(dict.fromkeys(map(os.path.dirname, tops)))
        seen |= names
        tops |= {top: None for one in sorted(names) for top in locations(one) if is_user_file(top)}


def module_sources(modules: Iterable[str]) -> set[str]:
    """Return the source files of those `modules` that are the user's, and of the user's modules
    that they may import, directly or not."""
    files: set[str] = set()
    names, seen = set(modules), set[str]()
    while names := names - seen:
        seen |= names
        for name in sorted(names):
            if spec := _find(name):
                path, package = spec.origin or "", spec.parent or ""
                files.add(path)
                names |= {package or name, *imported_names(_read_file(path), package)}
    return files


def _find(name: str) -> ModuleSpec | None:
    """Return the import spec of a user's module, or None, without importing its packages."""
    top, *inner = name.split(".")
    if top in EXCLUDED_PACKAGES:
        return None
    for path in (os.path.join(one, *inner) for one in locations(top) if is_user_file(one)):
        for file in (path, f"{path}.py", os.path.join(path, "__init__.py")):
            if file.endswith(_MODULE_SUFFIXES) and os.path.isfile(file):
                return importlib.util.spec_from_file_location(name, file)
    return None


def locations(name: str) -> list[str]:
    """Return the file of a top-level module or the folders of a package, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
    except ImportError, ValueError:
        return []
    if spec is None:
        return []
    found = spec.submodule_search_locations or [spec.origin or ""]
    return [os.path.abspath(path) for path in found if os.path.exists(path)]


def modules_below(top: str) -> Iterator[str]:
    """Yield `top` if it is a file. If it is the folder of a package, yield all `.py` and `.so`
    files below it."""
    if os.path.isfile(top):
        yield top
    for folder, folders, names in os.walk(top):
        folders[:] = sorted(name for name in folders if name.isidentifier())
        yield from (os.path.join(folder, name) for name in names if name.endswith(_MODULE_SUFFIXES))


def _read_file(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
