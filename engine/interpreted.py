"""Import hook that loads the Python source of modules that are also installed in compiled form.

`setup.py` compiles the hot paths of the Redis port from their Python source (`ext/typed`), and
Python normally imports the compiled files. Compiled classes cannot be patched or stepped through.
So the simulations, which plant bugs by patching, use the source instead, and so does any process
with ENGINE_INTERPRETED=1.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location


class _SourceFinder:
    """Import hook that finds the `.py` file of an engine module. It comes first in `sys.meta_path`,
    so it wins over a compiled file of the same name."""

    @staticmethod
    def find_spec(name: str, path: list[str] | None, _: object = None) -> ModuleSpec | None:
        if not name.startswith("engine.") or not path:
            return None
        file = os.path.join(path[0], f"{name.rpartition('.')[2]}.py")
        return spec_from_file_location(name, file) if os.path.isfile(file) else None


def compiled_modules() -> list[str]:
    """Return the modules that were imported in compiled form although they have a Python source."""
    return [
        name
        for name, module in list(sys.modules.items())
        if name.startswith("engine.")
        and not name.startswith("engine.kernels.")
        and str(vars(module).get("__file__")).endswith(".so")
    ]


def use_source() -> None:
    """Make later imports of engine's modules load their Python source, not their compiled form.

    It does nothing if a compiled module was imported already, because the compiled modules depend
    on each other and cannot be mixed with source.
    """
    if _SourceFinder not in sys.meta_path and not compiled_modules():  # type: ignore[comparison-overlap]
        sys.meta_path.insert(0, _SourceFinder)  # type: ignore[arg-type]
