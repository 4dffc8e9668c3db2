"""Import hook through which the interpreters of .venv find engine in this clone.

The Makefile links it in place of the hook that setuptools writes for an editable installation. That
one imports `pathlib` and `re` at every start of Python. This takes about 10 ms in each of the
thousands of processes that tests start, and hides these imports from the tests that look for them.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

ROOT = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
NAMESPACE_FOLDERS = {"engine_cmd": "cmd", "engine_datasets": "datasets"}
"""The packages without an `__init__.py`, as `package-dir` in pyproject.toml lists them."""


class CloneFinder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name == "engine":
            return PathFinder.find_spec(name, [ROOT])
        if name in NAMESPACE_FOLDERS:
            spec = ModuleSpec(name, None)
            spec.submodule_search_locations = [os.path.join(ROOT, NAMESPACE_FOLDERS[name])]
            return spec
        return None


def install() -> None:
    """Add the hook. The .pth file of the installation calls this function."""
    if CloneFinder not in sys.meta_path:
        sys.meta_path.append(CloneFinder)
