"""Errors and warnings about a job's methods and attributes that do not do what their names suggest,
such as a method `mapper` from mrjob, or a `setup` without `@hook`."""

from __future__ import annotations

from collections.abc import Iterator
from types import FunctionType

from engine.errors import UsageError
from engine.mapreduce.apps.text_job import option_warnings
from engine.mapreduce.job import (
    HOOKS,
    TABLE_SETTINGS,
    Job,
    class_settings,
    hooks_of,
    input_setting,
    is_marked,
    own_members,
)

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
only given if the method takes a parameter `context` or `ctx`."""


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
    if name == "steps" and "MRStep" not in code.co_names:  # not the method of mrjob
        return ""
    return FOREIGN_NAMES.get(name, "")


def _is_unused(cls: type[Job], name: str) -> bool:
    """Return whether a job has a method `name` that none of its other code refers to."""
    if not callable(getattr(cls, name, None)):
        return False
    from engine.mapreduce.loading.own_attributes import has_alias, mentions

    return not mentions(own_members(cls), name) and not has_alias(own_members(cls), name)


def unmarked_hooks(cls: type[Job]) -> Iterator[str]:
    """Yield a warning for each method of a job that will never be called, because it has the name
    of a hook but lacks `@hook`, or has a name from mrjob or Hadoop."""
    members = dict(reversed(own_members(cls)))
    for name in dict.fromkeys([*HOOKS, *members]):
        advice = _foreign_advice(name, members.get(name))
        if not (advice or name in HOOKS) or name in hooks_of(cls) or not _is_unused(cls, name):
            continue
        if advice:
            yield f"{cls.__name__}.{name} is not called, unlike in mrjob or Hadoop; {advice}"
        else:
            yield f"{cls.__name__}.{name} is not called unless it has @hook, from engine.mapreduce"


def name_warnings(job: Job) -> tuple[str, ...]:
    """Return warnings about methods, attributes and options of a job whose names may mislead. They
    are not errors, because jobs written for release 0.3 may use these names."""
    clauses = (*unmarked_hooks(type(job)), *_doubtful_settings(job))
    return (*(f"{text}." for text in clauses), *option_warnings(job))


def _doubtful_settings(job: Job) -> Iterator[str]:
    """Yield a warning for each attribute that the engine treats as a CSV or Parquet setting,
    although the job's code also mentions it, and so may mean it as data of its own."""
    if job.records not in ("csv", "parquet", "auto"):
        return
    cls = type(job)
    for name in TABLE_SETTINGS:
        is_attribute = name != "csv_columns" and name not in class_settings(cls)
        if is_attribute and input_setting(job, name) is not getattr(Job, name):
            from engine.mapreduce.loading.own_attributes import mentions

            if mentions(own_members(cls), name):
                yield (
                    f"{cls.__name__}.{name} was taken for a setting, although the job uses it too; "
                    "rename it, or give the setting as a keyword of the class statement"
                )
