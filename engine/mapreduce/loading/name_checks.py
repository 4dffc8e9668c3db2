"""Errors for a job's methods and attributes that do not do what their names suggest, such as a
method `mapper` from mrjob, or a `setup` without `@hook`."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType, FunctionType

from engine.errors import UsageError
from engine.mapreduce.job import HOOKS, Job, hooks_of, is_marked, own_members
from engine.mapreduce.loading.code_references import nested_code

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_CODE = (FunctionType, staticmethod, classmethod, property)
_SETUP, _TEARDOWN = "name it setup, with @hook", "name it teardown, with @hook"
_STREAM = "run commands with the job `stream`"
FOREIGN_NAMES = {
    "mapper": "name it map",
    "mapper_raw": 'name it map, with records = "files"',
    "combiner": "name it combine",
    "reducer": "name it reduce",
    "partitioner": "name it partition",
    "getPartition": "name it partition",
    "mapper_init": "name it start_split, or setup if once in each worker is enough, with @hook",
    "mapper_final": "name it end_split, with @hook",
    "combiner_init": _SETUP,
    "reducer_init": _SETUP,
    "combiner_final": _TEARDOWN,
    "reducer_final": f"{_TEARDOWN}, or yield its pairs in a further step of a Pipeline",
    "configure_args": "declare the arguments in `options`",
    "steps": "list the steps in a Pipeline",
    **dict.fromkeys(("mapper_cmd", "combiner_cmd", "reducer_cmd"), _STREAM),
    **dict.fromkeys(("mapper_pre_filter", "combiner_pre_filter", "reducer_pre_filter"), _STREAM),
}
"""Method names from mrjob and Hadoop that the engine does not call, each with advice on what to
write instead."""
_WITH_CONTEXT = {
    "setup": "write `def setup(self)`, with @hook",
    "cleanup": "write `def end_split(self)` to yield pairs, or `def teardown(self)`, with @hook",
}
"""Advice for the Hadoop methods `setup` and `cleanup`. These names are common, so the advice is
only given if the method takes a parameter `context` or `ctx`, or is `cleanup(self)`."""


def check_names(cls: type[Job], where: str) -> None:
    """Raise UsageError if a job marks a method with `@hook` whose name is not that of a hook (such
    as `setup`), or if one of its hooks is not a plain method that the engine can call. `where`
    begins the message."""
    hooks = hooks_of(cls)
    for name, member in own_members(cls):
        if name in hooks:
            _check_hook(getattr(cls, name), name, where)
        elif name not in HOOKS and is_marked(member) and member.__name__ not in hooks:
            is_alias = any(getattr(cls, one) is member for one in hooks)
            if not is_alias:
                advice = FOREIGN_NAMES.get(name, f"the hooks are {', '.join(HOOKS)}")
                raise UsageError(f"{where}: {name} cannot have @hook; {advice}.")


def _check_hook(method: object, name: str, where: str) -> None:
    """Raise UsageError if calling a hook would not run its body: it is not callable, is `async`, or
    is a generator. Only `end_split` may be a generator."""
    import inspect

    inner = inspect.unwrap(method) if callable(method) else None
    if inner is None or inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
        raise UsageError(f"{where}: {name} must be a plain method, `def {name}(self)`.")
    if name != "end_split" and inspect.isgeneratorfunction(inner):
        raise UsageError(f"{where}: {name} cannot yield; yield the pairs in the hook end_split.")


def _foreign_advice(name: str, member: object) -> str:
    function = member.__func__ if isinstance(member, staticmethod | classmethod) else member
    if not isinstance(function, FunctionType):
        return ""
    code = function.__code__
    if name in _WITH_CONTEXT and code.co_varnames[1 : code.co_argcount] in (("context",), ("ctx",)):
        return _WITH_CONTEXT[name]
    if name == "cleanup" and function is member and code.co_argcount == 1:
        return _WITH_CONTEXT[name]
    if name == "steps" and "MRStep" not in code.co_names:  # not the method of mrjob
        return ""
    return FOREIGN_NAMES.get(name, "")


def check_setting_name(cls: type[Job], name: str) -> None:
    """Raise UsageError if the methods of a job read its attribute `name`, which is a setting such
    as `csv_columns`. They may expect data of their own there, which must not be applied."""
    if _is_read(cls, name):
        raise UsageError(
            f"class {cls.__name__}: {name} is a built-in setting, but the job's methods read it "
            "too; rename the attribute, and if the setting is meant, add it as a keyword: "
            f"`class {cls.__name__}(…, {name}=…)`."
        )


def _is_read(cls: type[Job], name: str) -> bool:
    """Return whether a method of a job reads an attribute called `name`."""
    functions = (one for _, member in own_members(cls) for one in _functions_of(member))
    codes = (code for one in functions for code in nested_code(one.__code__))
    steps = (step for code in codes if name in code.co_names for step in dis.get_instructions(code))
    return any(step.opname in _ATTRIBUTE_LOADS and step.argval == name for step in steps)


def _functions_of(member: object) -> Iterator[FunctionType]:
    """Yield the plain functions behind a class attribute: the method itself, the getter of a
    property, and any function that a decorator has wrapped."""
    if isinstance(member, FunctionType):
        yield member
    if callable(member) or hasattr(type(member), "__get__"):
        for inner in ("__wrapped__", "fget", "func"):
            if isinstance(function := getattr(member, inner, None), FunctionType):
                yield from _functions_of(function)


def check_uncalled_methods(cls: type[Job]) -> None:
    """Raise UsageError if neither engine nor the job's code calls a method that has the name of a
    hook but lacks `@hook`, or that has a name from mrjob or Hadoop."""
    for name, member in dict(reversed(own_members(cls))).items():
        advice = _foreign_advice(name, member)
        if not (advice or name in HOOKS) or name in hooks_of(cls):
            continue
        if not callable(getattr(cls, name)) or _is_used(cls, name):
            continue
        if advice:
            raise UsageError(
                f"{cls.__name__}.{name} is never called, unlike in mrjob or Hadoop; {advice}."
            )
        raise UsageError(
            f"{cls.__name__}.{name} is never called; mark it with @hook, from engine.mapreduce, or "
            "rename it."
        )


def _is_used(cls: type[Job], name: str) -> bool:
    """Return whether the code of a job refers to its method `name`, or has it under another name.

    The method's own body does not count, since it may call `super().setup()` or `django.setup()`.
    Nor does a call of a module's function, or `model.setup()` in another method of the job.
    """
    from engine.mapreduce.loading.reachable import Reachable

    packages = {base.__module__.partition(".")[0] for base in cls.__mro__} - {"engine", "builtins"}
    reached, members = Reachable([(cls.__name__, cls)], packages), own_members(cls)
    others = set[FunctionType]()
    for key, value in (*members, *(one for one in reached.variables if type(one[1]) in _CODE)):
        if key.rpartition(".")[2] != name:
            others.update(_functions_of(value))
    method = getattr(cls, name)
    if getattr(method, "__func__", method) in list(others):
        return True
    own = {one.__code__ for key, value in members if key == name for one in _functions_of(value)}
    methods = {value.__code__ for _, value in members if type(value) is FunctionType}
    foreign = {key for key, _ in reached.variables} - {
        f"{one.__name__}.{name}" for one in cls.__mro__
    }
    for top in set(reached.codes) - own:
        receiver = top.co_varnames[0] if top in methods and top.co_argcount else ""
        if any(_may_refer(code, name, receiver, foreign) for code in nested_code(top)):
            return True
    texts = (one for top in reached.codes for code in nested_code(top) for one in code.co_consts)
    return name in texts and not {"getattr", "methodcaller"}.isdisjoint(reached.names)


def _may_refer(code: CodeType, name: str, receiver: str, foreign: set[str]) -> bool:
    """Return whether code uses `name` other than in `self.model.NAME`, `local.NAME` or one of the
    `foreign` variables. `receiver` is its name for `self`, or "" if it is no method of the job."""
    if name not in code.co_names:
        return False
    own_locals = code.co_varnames[code.co_argcount :] if receiver else ()
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for index, step in enumerate(steps):
        if step.opcode in dis.hasname and step.argval == name:
            first, owner = (_last_name(one.argval) for one in (steps[index - 2], steps[index - 1]))
            kind = steps[index - 1].opname
            is_attribute = kind == "LOAD_ATTR" and owner != "__class__" and first == receiver
            is_local = "LOAD_FAST" in kind and owner in own_locals
            if not (is_attribute or is_local or f"{owner}.{name}" in foreign):
                return True
    return False


def _last_name(argument: object) -> object:
    """Return what an instruction loads last: some have two variables."""
    return argument[-1] if isinstance(argument, tuple) and argument else argument
