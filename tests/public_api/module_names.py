"""Print the names that the documented modules have lost since a release: `module_names.py COMMIT`.

A module offered the names of its `__all__`. Without one, it offered all that it defined, also to
`import *`, and those of its imports that programs need: public classes, and `ALSO_NEEDED`.
"""

from __future__ import annotations

import ast
import re
import sys
import warnings
from collections.abc import Iterator
from importlib import import_module

from generate import FOLDER, Release, defined_names, read_release, read_working_tree

EARLIER_PATHS = ("engine.kv.calls", "engine.locks.fenced")
SINGLE_FUNCTIONS = ("engine.mapreduce.outputs.output_reader", "engine.mapreduce.spark.session")
"""Internal modules, of which every manual has offered only one function."""
ALSO_NEEDED = {"NoValue", "Text", "TextJob", "calls", "commands", "operations"}


def lost_names(release: Release, module: str, needed: set[str]) -> Iterator[str]:
    body = release.tree(module).body
    if declared := release.definition(module, "__all__"):
        exported, imported = set(ast.literal_eval(declared[1].value)), set()
    else:
        exported = {name for node in body for name in defined_names(node) if name[0] != "_"}
        imports = [node for node in body if isinstance(node, ast.ImportFrom)]
        aliases = [
            one for node in imports if node.module.startswith("engine") for one in node.names
        ]
        imported = {alias.asname or alias.name for alias in aliases} & needed
    by_star: dict[str, object] = {}
    exec(f"from {module} import *", by_star)
    for name in sorted(exported | imported):
        if not hasattr(import_module(module), name):
            yield f"{module}:{name} is missing"
        elif name in exported and name not in by_star:
            yield f"{module}:{name} is missing from `import *`"


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    released = read_release(sys.argv[1])
    modules = {*read_working_tree().declared(), *EARLIER_PATHS} - {*SINGLE_FUNCTIONS}
    lists = "".join(path.read_text() for path in FOLDER.glob("[0-9]*.txt"))
    classes = {
        name for home, name in re.findall(r"(\S+):([A-Z][a-z]\w+)", lists) if home in modules
    }
    assert {"Job", "Store"} <= classes
    for path in sorted(modules & released.modules.keys()):
        for line in lost_names(released, path, classes | ALSO_NEEDED):
            print(line)
