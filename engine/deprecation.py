"""Keeps the names of earlier releases working, with a `DeprecationWarning`.

`engine.old_names` lists the names. A module that has old names, or classes with old names, calls
`keep_old_names(__name__)` at its end. A module that no longer exists is created when it is
imported: `engine/__init__.py` installs an import hook that calls `find_old_module`.
"""

from __future__ import annotations

import sys
from importlib import import_module

from engine.old_names import MODULES, MOVED, RENAMED
from engine.static_typing import TYPE_CHECKING, Any, Callable

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType

_prepared: set[str] = set()
"""Names of the modules for which `keep_old_names` has already run."""


def warn_renamed(old: str, new: str) -> None:
    """Issue a DeprecationWarning that `old` is now called `new`. It points at the code that called
    this function's caller."""
    import warnings

    warnings.warn(f"{old} is called {new.replace(':', '.')}", DeprecationWarning, stacklevel=3)


def renames(path: str) -> dict[str, str]:
    """Return a dict from each old name to its new name, for the module, class or function at
    `path`, such as `module:Class`. It is empty if the table `RENAMED` has no such key."""
    return dict(pair.split("=") for pair in RENAMED.get(path, "").split())


def keep_old_names(module: str) -> None:
    """Make the old names listed in `RENAMED` work in a module: those of its attributes, of its
    classes' members, and of its functions' keyword arguments."""
    _prepared.add(module)
    _add_module_names(sys.modules[module], module)
    for path in RENAMED:
        if path.startswith(f"{module}:"):
            *parents, name = path.partition(":")[2].split(".")
            owner = getattr(sys.modules[module], parents[0]) if parents else sys.modules[module]
            value = getattr(owner, name)
            if isinstance(value, type):
                _add_members(value, renames(path))
            else:
                setattr(owner, name, _with_old_keywords(value, renames(path)))


def _load(path: str) -> Any:
    module, _, name = path.partition(":")
    return getattr(import_module(module), name)


# --- modules --------------------------------------------------------------------------------------


def _add_module_names(module: ModuleType, home: str) -> None:
    """Give `module` a `__getattr__` that resolves its old names. The new names are looked up in the
    module `home`, unless they are written as `module:name`."""
    names, fallback = renames(module.__name__), vars(module).get("__getattr__")

    def find(name: str) -> Any:
        if name in names:
            new = names[name] if ":" in names[name] else f"{home}:{names[name]}"
            is_exported = name in vars(module).get("__all__", ())
            if not is_exported or name in sys._getframe(1).f_code.co_names:  # not for `import *`
                warn_renamed(f"{module.__name__}.{name}", new)
            return _load(new)
        if name == "__all__":  # for `import *`
            return [*[one for one in vars(sys.modules[home]) if one[0] != "_"], *names]
        if fallback is not None:
            return fallback(name)
        if home != module.__name__ and name[0] != "_":
            return getattr(sys.modules[home], name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find


def find_old_module(name: str) -> ModuleSpec | None:
    """Return an import specification for a module name of an earlier release, or None if `MODULES`
    and `MOVED` do not list the name."""
    from importlib.machinery import ModuleSpec

    if name not in MODULES and name not in MOVED:
        return None
    is_package = any(other.startswith(f"{name}.") for other in MODULES | MOVED)
    loader: Any = _OldModuleLoader()
    return ModuleSpec(name, loader, is_package=is_package)


class _OldModuleLoader:
    """Import loader for the module names of earlier releases, which `MODULES` and `MOVED` list."""

    def create_module(self, _: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def get_code(self, name: str) -> CodeType:
        """Return code that runs the module under its new name, so that `python -m OLD_NAME` works.
        A server of an earlier release that is still running starts its child processes that way."""
        home = (MODULES | MOVED)[name]
        warn_renamed(name, home)
        text = f"import runpy; runpy.run_module({home!r}, run_name='__main__', alter_sys=True)"
        return compile(text, name, "exec")

    def exec_module(self, module: ModuleType) -> None:
        home = (MODULES | MOVED)[module.__name__]
        if module.__name__ not in MOVED and hasattr(module, "__path__"):
            return  # its modules warn, since they may have moved to different packages
        warn_renamed(module.__name__, home)
        if module.__name__ in MOVED:
            sys.modules[module.__name__] = import_module(home)
            return
        # Objects of the fault tools lead to those of many other modules. Programs that do not use
        # the old paths do not pay for their old names.
        others = [path.partition(":")[0] for path in RENAMED if ":" in path]
        for name in [home, *others] if home.startswith("engine.testing") else [home]:
            import_module(name)
            if name not in _prepared:
                keep_old_names(name)
        _add_module_names(module, home)


# --- members and keywords -------------------------------------------------------------------------


class OldMember:
    """Descriptor for the old name of a class member. It warns, and forwards to the member `new`, or
    to a function or property elsewhere if `new` is written as `module:name`."""

    def __init__(self, old: str, new: str) -> None:
        self.old, self.new = old, new

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None and not hasattr(owner, self.new) and ":" not in self.new:
            return self  # an attribute of the instances
        warn_renamed(f"{owner.__name__}.{self.old}", self.new)
        if ":" in self.new:
            return _load(self.new).__get__(instance, owner)
        return getattr(owner if instance is None else instance, self.new)

    def __set__(self, instance: Any, value: Any) -> None:
        if ":" in self.new:
            raise AttributeError(f"{self.old} can only be read")
        warn_renamed(f"{type(instance).__name__}.{self.old}", self.new)
        setattr(instance, self.new, value)


def _add_members(cls: Any, names: dict[str, str]) -> None:
    for old, new in names.items():
        setattr(cls, old, OldMember(old, new))
    if issubclass(cls, tuple):  # a Record, which calls `_complete` only if a field is named
        record: Any = cls
        complete = record._complete

        def complete_with_old_names(values: tuple[Any, ...], named: dict[str, Any]) -> Any:
            return complete(values, _translate(cls.__name__, named, names, 4))

        record._complete = staticmethod(complete_with_old_names)
        record._replace = _with_old_keywords(record._replace, names)


def _translate(callee: str, given: dict[str, Any], names: dict[str, str], level: int) -> Any:
    """Replace the old names among the keyword arguments `given` by their new ones from `names`, and
    return the dict. Each replacement issues a warning, with `level` as its `stacklevel`."""
    for old in names.keys() & given.keys():
        import warnings

        if names[old] in given:
            raise TypeError(f"{callee} got both {old} and {names[old]}")
        warnings.warn(f"{old}= of {callee} is called {names[old]}=", DeprecationWarning, level)
        given[names[old]] = given.pop(old)
    return given


def _with_old_keywords(function: Callable[..., Any], names: dict[str, str]) -> Callable[..., Any]:
    """Return a wrapper of `function` that also accepts the old names of its keyword arguments, with
    a warning."""
    from functools import wraps

    @wraps(function)
    def call(*args: Any, **given: Any) -> Any:
        return function(*args, **_translate(function.__qualname__, given, names, 3))

    vars(call)["old_keywords"] = names
    if inspect := sys.modules.get("inspect"):  # too slow to import only for `help`
        signature, kind = inspect.signature(function), inspect.Parameter.KEYWORD_ONLY
        old = [inspect.Parameter(name, kind, default=...) for name in names]
        ordered = sorted([*signature.parameters.values(), *old], key=lambda one: one.kind)
        vars(call)["__signature__"] = signature.replace(parameters=ordered)
    return call
