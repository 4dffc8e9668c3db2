"""Print why programs that use a public name would fail: `check.py [ENTRY…]`.

Without arguments, the lists of all releases in this folder are checked.
"""

from __future__ import annotations

import ast
import inspect
import sys
import warnings
from functools import cache
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from typing import Any

from generate import instance_attributes

import engine.testing
from engine.deprecation import OldMember

OVERLOADED = {
    # These take the arguments of 0.2 or of 0.3, which no one signature shows.
    # tests/kv/client_suite/test_watches.py calls them.
    "engine.kv.aio:AsyncWatchStream",
    "engine.kv.client:Watching",
    "engine.kv.client:WatchStream",
}
"""Classes whose constructors are not checked by their signatures."""


@cache
def assigned_attributes(cls: type) -> set[str]:
    """Return the attributes that the class itself declares or assigns to `self`."""
    if not cls.__module__.startswith("engine.") or cls.__module__.startswith("engine.kernels"):
        return set()
    classes = [one for one in parsed(cls.__module__) if one.name == cls.__name__]
    assigned = {node.attr for one in classes for node in instance_attributes(one)}
    return assigned | set(inspect.get_annotations(cls))


@cache
def parsed(module: str) -> list[ast.ClassDef]:
    file = Path(sys.modules[module].__file__)  # a compiled module has its source beside it
    tree = ast.parse(file.with_name(f"{file.name.partition('.')[0]}.py").read_text())
    return [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def find(module: str, path: str) -> Any:
    """Return the value of a name, or None for an instance attribute. Raises AttributeError."""
    name, _, member = path.partition(".")
    value = getattr(import_module(module), name)
    if not member:
        return value
    alias = inspect.getattr_static(value, member, None)
    if isinstance(alias, OldMember) and ":" not in alias.new:
        member = alias.new
    if not hasattr(value, member) and any(member in assigned_attributes(c) for c in value.__mro__):
        return None
    return getattr(value, member)


def signature_of(value: Any) -> tuple[inspect.Signature, dict[str, str]]:
    """Return the signature without `self`, and the new name of each old keyword."""
    if isinstance(value, type) and issubclass(value, tuple):
        kind, empty = inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.empty
        defaults = {name: value._field_defaults.get(name, empty) for name in value._fields}
        fields = [inspect.Parameter(name, kind, default=one) for name, one in defaults.items()]
        return inspect.Signature(fields), getattr(value._replace, "old_keywords", {})
    function = value.__init__ if isinstance(value, type) else value
    renamed, parameters = getattr(function, "old_keywords", {}), inspect.signature(function)
    kept = [one for name, one in parameters.parameters.items() if name not in {"self", *renamed}]
    return inspect.Signature(kept), renamed


def check_calls(value: Any, parameters: list[str]) -> None:
    """Raise TypeError unless all calls with these parameters bind each argument to its own."""
    signature, renamed = signature_of(value)
    names = {word: renamed.get(word.rstrip("="), word.rstrip("=")) for word in parameters}
    names.pop("*", None)
    signature.bind(**{name: 0 for word, name in names.items() if not word.endswith("=")})
    signature.bind(**dict.fromkeys(names.values()))
    positional = [names[word] for word in parameters[: [*parameters, "*"].index("*")]]
    for name, argument in signature.bind_partial(*positional).arguments.items():
        if name != argument:
            raise TypeError(f"{name} is in the place of {argument}")


def problem(entry: str) -> str:
    """Return why a program that uses this entry would fail, or ""."""
    path, is_callable, parameters = entry.rstrip(")").partition("(")
    try:
        value = find(*path.split(":"))
        if is_callable and path not in OVERLOADED:
            check_calls(value, parameters.replace(",", "").split())
    except (ImportError, AttributeError, TypeError) as error:
        return f"{entry}: {error}"
    return ""


def hidden_attributes() -> list[str]:
    """Return the attributes of today's classes that an old name would redirect."""
    for module in walk_packages(engine.testing.__path__, "engine.testing."):
        if not module.name.endswith("__main__"):
            import_module(module.name)
    modules = [module for name, module in sys.modules.items() if name.startswith("engine.")]
    classes = {one for module in modules for one in vars(module).values() if isinstance(one, type)}
    return [
        f"{cls.__module__}:{cls.__name__}.{name} is also an old name"
        for cls in classes
        for name in assigned_attributes(cls)
        if isinstance(inspect.getattr_static(cls, name, None), OldMember)
    ]


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    lists = [path.read_text().splitlines()[1:] for path in Path(__file__).parent.glob("[0-9]*.txt")]
    entries = sys.argv[1:] or sorted(set().union(*lists))
    problems = [
        *filter(None, map(problem, entries)),
        *([] if sys.argv[1:] else hidden_attributes()),
    ]
    print(*problems, sep="\n", end="")
    sys.exit(bool(problems))
