"""Recipes: descriptions of the calls with which another process re-creates an object.

A recipe has one call that creates the object, and *steps*, further calls that complete it. For
example, an instance is first created empty, and a step then sets its attributes. This lets the
attributes refer back to the instance.

Most objects describe themselves through `__reduce_ex__`, as they do for `copy.deepcopy`. This
module adds recipes for the built-in types that do not, and for functions and classes.

Do not rename the functions that recipes call: the digests that pipelines have stored depend on
their names.
"""

from __future__ import annotations

import _thread
import builtins
import copyreg
import functools
import gc
import linecache
import os
import struct
import types
import typing
import weakref
from abc import ABCMeta
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from types import CellType, CodeType, FunctionType
from typing import Any

from engine.mapreduce.loading.introspection import (
    CACHED_FUNCTION,
    instance_attributes,
    is_user_module,
)
from engine.record import Record

_CODE_FIELDS = (
    *("argcount", "posonlyargcount", "kwonlyargcount", "nlocals", "stacksize", "flags", "code"),
    *("consts", "names", "varnames", "filename", "name", "qualname", "firstlineno", "linetable"),
    *("exceptiontable", "freevars", "cellvars"),
)
"""The arguments of `CodeType`, in order. Code can be sent as bytecode because workers run the same
minor version of Python as the program."""
_FUNCTION_FIELDS = ("name", "qualname", "module", "doc", "defaults", "kwdefaults", "dict")
_LEFT_OUT = (
    *("__dict__", "__weakref__", "__slots__", "__slotnames__", "__firstlineno__", "_abc_impl"),
    *("__annotate_func__", "__annotations_cache__", "__annotations__", "_engine_earlier"),
)
"""Class attributes that are not copied to a worker, because the worker creates them itself or
receives them in another form."""
_DERIVED = tuple(f"__pydantic_{name}__" for name in ("core_schema", "serializer", "validator"))
"""Attributes that pydantic computes from the other attributes of a class. Digests leave them out,
because they contain memory addresses."""


class Step(Record):
    """A call that completes a newly created object: `function(the_object, *arguments)`. The
    arguments may refer back to that object."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    label: str = ""
    """Name of the user's variable that this step sets, for error messages."""


class Recipe(Record):
    """Instructions for re-creating an object in another process: call `make(*arguments)`, and then
    apply each of the `steps` to the result."""

    make: Callable[..., Any]
    arguments: tuple[Any, ...]
    steps: Iterable[Step] = ()


# --- objects -------------------------------------------------------------------------------------

_OF_SESSIONS = ("SparkSession", "DataFrame", "Broadcast", "Accumulator")
"""Names of the PySpark classes that are never sent, because their instances depend on the Spark
session and work only in Spark's own workers."""
_DICT_VIEWS: dict[type, Callable[[Any], Any]] = {
    types.MappingProxyType: types.MappingProxyType,
    type({}.keys()): dict.keys,
    type({}.values()): dict.values,
    type({}.items()): dict.items,
}


def object_recipe(value: Any) -> Recipe | str:
    """Return the recipe that re-creates an object, usually from its `__reduce_ex__`. For an object
    that is pickled as a global, return its name instead.

    If the object cannot be copied, this may raise any exception.
    """
    kind: Any = type(value)
    if kind in _RECIPES:
        return _RECIPES[kind](value)
    if kind.__module__ == "unittest.mock" or _has_resource(kind):
        raise TypeError("a copy would not do")
    if kind.__module__.startswith("pyspark") and kind.__name__ in _OF_SESSIONS:
        raise TypeError("it needs its session")
    reduce = copyreg.dispatch_table.get(kind)
    reduced: Any = reduce(value) if reduce else kind.__reduce_ex__(value, 4)
    if isinstance(reduced, str):
        return reduced
    make, arguments, state, items, pairs, setter = reduced + (None,) * (6 - len(reduced))
    steps = [] if state is None else [Step(setter or set_state, (state,))]
    if items is not None or pairs is not None:
        keys_and_values = [part for pair in pairs or () for part in pair]
        steps.append(Step(add_items, (list(items or ()), keys_and_values)))
    return Recipe(make, tuple(arguments), steps)


def sharing_recipe(value: Any) -> Recipe | str:
    """Return the calls that re-create an object, like `object_recipe`, but without copying a dict
    that another variable may refer to as well.

    That dict is the object's `__dict__`, or the dict behind a view such as `d.keys()`. If `x =
    obj.__dict__` in the program, then `x is obj.__dict__` also holds in a worker.
    """
    kind = type(value)
    if kind in _DICT_VIEWS:
        (viewed,) = gc.get_referents(value)
        if type(viewed) is dict and "__module__" not in viewed:  # not the `__dict__` of a class
            return Recipe(_DICT_VIEWS[kind], (viewed,))
    recipe = object_recipe(value)
    if isinstance(recipe, str) or hasattr(kind, "__setstate__"):
        return recipe
    steps = [
        Step(set_dict, step.arguments) if _sets_own_dict(step, value) else step
        for step in recipe.steps
    ]
    return Recipe(recipe.make, recipe.arguments, steps)


def _sets_own_dict(step: Step, value: Any) -> bool:
    state = step.arguments[0]
    return step.function is set_state and type(state) is dict and state is vars(value)


def set_dict(made: Any, attributes: dict[str, Any]) -> None:
    """Make the dict `attributes` itself the `__dict__` of the new object `made`. If the object
    already has attributes, or its class does not allow replacing `__dict__`, copy the dict's items
    instead."""
    if not vars(made):
        with suppress(AttributeError, TypeError):  # some compiled classes do not allow it
            object.__setattr__(made, "__dict__", attributes)
    vars(made).update(attributes)


def _has_resource(kind: type) -> bool:
    """Return whether instances of a class seem to own a resource that must not be copied: the class
    has `__del__`, but does not define how it is pickled."""
    names = ("__reduce_ex__", "__reduce__", "__getstate__")
    return hasattr(kind, "__del__") and all(getattr(kind, n) is getattr(object, n) for n in names)


def set_state(made: Any, state: Any) -> None:
    """Apply the state that `__reduce_ex__` has returned, as `copy.deepcopy` does."""
    if hasattr(type(made), "__setstate__"):
        made.__setstate__(state)
        return
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    if attributes is made:  # a dict whose items are its attributes
        made.__dict__ = made
    elif attributes:
        vars(made).update(attributes)
    for name, value in slots.items():
        object.__setattr__(made, name, value)


def add_items(made: Any, items: list[Any], pairs: list[Any]) -> None:
    for item in items:
        made.append(item)
    for key, value in zip(pairs[::2], pairs[1::2], strict=True):
        made[key] = value


def _with_attributes(value: Any, make: Callable[..., Any], *arguments: Any) -> Recipe:
    """Return the recipe `make(*arguments)`, with a step that copies the attributes of `value`."""
    attributes = instance_attributes(value)
    for name in ("lock", "cache_parameters", "__annotations__", "__annotate__"):
        attributes.pop(name, None)
    return Recipe(make, arguments, [Step(set_state, (attributes,))])


def _method_recipe(method: Any) -> Recipe:
    owner, name = method.__self__, getattr(method, "__name__", "")
    if getattr(owner, name, None) == method and not is_user_module(method.__module__):
        return Recipe(getattr, (owner, name))
    return Recipe(types.MethodType, (method.__func__, owner))  # its class may not be complete yet


_RECIPES: dict[type, Callable[[Any], Recipe]] = {
    int: lambda number: Recipe(int, (hex(number), 16)),
    types.MappingProxyType: lambda view: Recipe(type(view), (dict(view),)),
    types.MethodType: _method_recipe,
    type({}.keys()): lambda view: Recipe(dict.keys, (dict.fromkeys(view),)),
    type({}.values()): lambda view: Recipe(dict.values, (dict(enumerate(view)),)),
    type({}.items()): lambda view: Recipe(dict.items, (dict(view),)),
    staticmethod: lambda method: _with_attributes(method, staticmethod, method.__func__),
    classmethod: lambda method: _with_attributes(method, classmethod, method.__func__),
    property: lambda prop: Recipe(property, (prop.fget, prop.fset, prop.fdel, prop.__doc__)),
    functools.cached_property: lambda prop: _with_attributes(prop, type(prop), prop.func),
    typing.ForwardRef: lambda name: Recipe(type(name), (name.__forward_arg__,)),
    **dict.fromkeys(
        (typing.ParamSpecArgs, typing.ParamSpecKwargs),
        lambda part: Recipe(type(part), (part.__origin__,)),
    ),
    weakref.WeakKeyDictionary: lambda table: Recipe(type(table), (dict(table),)),
    weakref.WeakValueDictionary: lambda table: Recipe(type(table), (dict(table),)),
    struct.Struct: lambda layout: Recipe(type(layout), (layout.format,)),
}


# --- definitions ---------------------------------------------------------------------------------


def part_recipe(value: Any) -> Recipe | None:
    """Return the recipe of a closure cell, a cached function, a typing construct such as `TypeVar`,
    or an enum member. Returns None for other objects.

    A worker needs these recipes only if it does not import the module that defines the object.
    """
    kind = type(value)
    if kind is CellType:
        return Recipe(CellType, ())  # its function fills it
    if kind is CACHED_FUNCTION:
        return _with_attributes(value, make_cache, value.__wrapped__, value.cache_parameters())
    if kind in (typing.TypeVar, typing.TypeVarTuple, typing.ParamSpec):
        return Recipe(kind, (value.__name__,))
    if kind is typing.TypeAliasType:  # its value may refer to itself
        return Recipe(make_alias, (kind, value.__name__, value.__type_params__))
    if kind is typing.NewType:
        return Recipe(kind, (value.__name__, value.__supertype__))
    if isinstance(value, Enum):
        base = kind._member_type_
        arguments = (kind, base, None if base is object else value._value_)
        return _with_attributes(value, vars(copyreg)["_reconstructor"], *arguments)
    return None


def lock_recipe(value: Any) -> Recipe | None:
    """Return a recipe that gives a worker a new, unlocked lock in place of a lock, or a new
    `threading.local` in place of an empty one. Returns None for other objects."""
    if type(value) is _thread.LockType:
        return Recipe(_thread.allocate_lock, ())
    if type(value) is _thread.RLock or (type(value) is _thread._local and not vars(value)):
        return Recipe(type(value), ())
    return None


def make_alias(kind: Any, name: str, parameters: tuple[Any, ...]) -> Any:
    return kind(name, Any, type_params=parameters)


def make_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def code_recipe(code: CodeType, *, has_positions: bool) -> Recipe:
    """Return the recipe that re-creates a code object.

    With `has_positions`, it includes the source lines, for tracebacks. Without, the file name and
    the line numbers are removed.
    """
    steps = []
    if has_positions:
        last = max(line or 0 for _, line, _, _ in code.co_positions())
        lines = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 : last]
        steps = [Step(add_lines, (lines,))] if lines else []
    else:
        code = code.replace(co_filename="", co_firstlineno=1, co_linetable=b"")
    return Recipe(CodeType, tuple(getattr(code, f"co_{name}") for name in _CODE_FIELDS), steps)


def add_lines(code: CodeType, source: list[str]) -> None:
    """Put the source lines of a code object into `linecache` if its file does not exist here, as
    for a notebook's cell. Tracebacks can then show them."""
    name = code.co_filename
    if not os.path.isfile(name):
        lines = linecache.cache.setdefault(name, (0, None, [], name))[2]  # type: ignore[misc]
        first = code.co_firstlineno - 1
        lines += ["\n"] * (first + len(source) - len(lines))
        lines[first : first + len(source)] = source


def function_recipe(function: FunctionType, space: Any, variables: Iterable[str]) -> Recipe:
    """Return the recipe that re-creates a function with its closure, defaults and attributes.

    `space` is the module or dict that holds its globals in the worker. The recipe also sets the
    globals that `variables` names.
    """
    steps = [Step(set_global, (name, function.__globals__[name]), name) for name in variables]
    code, closure = function.__code__, function.__closure__
    for name, cell in zip(code.co_freevars, closure or (), strict=True):
        if cell != CellType():  # the cell is not empty
            steps.append(Step(set_cell, (cell, cell.cell_contents), name))
    fields = {name: getattr(function, f"__{name}__") for name in _FUNCTION_FIELDS}
    fields["annotations"] = _annotations(function)
    steps.append(Step(set_fields, (fields,), f"a default of {function.__qualname__}"))
    return Recipe(make_function, (code, space, closure), steps)


def _annotations(definition: Any) -> dict[str, Any]:
    try:
        return dict(definition.__annotations__)
    except NameError:  # they are evaluated here
        return {}


def make_function(code: CodeType, space: Any, closure: Any) -> FunctionType:
    variables = space if isinstance(space, dict) else vars(space)
    variables.setdefault("__builtins__", vars(builtins))
    return FunctionType(code, variables, closure=closure)


def set_global(function: FunctionType, name: str, value: Any) -> None:
    function.__globals__[name] = value


def set_cell(function: FunctionType, cell: CellType, value: Any) -> None:
    cell.cell_contents = value


def set_fields(function: FunctionType, fields: dict[str, Any]) -> None:
    for name, value in fields.items():
        setattr(function, f"__{name}__", value)


def class_attributes(cls: type, *, for_digest: bool) -> dict[str, Any]:
    """Return the attributes that a worker must set on an empty class to re-create `cls`."""
    left_out = set(_LEFT_OUT)
    if for_digest:
        left_out.update(_DERIVED)
        if hasattr(cls, "__dataclass_fields__"):
            left_out.add("__doc__")  # it has the `repr` of each default
    attributes = {
        name: value
        for name, value in vars(cls).items()
        if name not in left_out and not isinstance(value, types.MemberDescriptorType)
    }
    return attributes | {"__annotations__": _annotations(cls)}


def class_recipe(cls: type, module: Any, *, for_digest: bool) -> Recipe:
    """Return the recipe that re-creates a class. If `module` is not None, the recipe also stores
    the class in that module, under the class's name."""
    needed_first = ("__module__", "__slots__", "__orig_bases__")
    head = {name: vars(cls)[name] for name in needed_first if name in vars(cls)}
    head["__qualname__"] = cls.__qualname__
    attributes = class_attributes(cls, for_digest=for_digest)
    # Methods such as `__hash__` come first, since the other attributes may be objects of the class.
    names = sorted(attributes, key=lambda name: not name.startswith("__"))
    steps = [
        Step(type.__setattr__, (name, attributes[name]), f"{cls.__name__}.{name}") for name in names
    ]
    return Recipe(make_class, (type(cls), cls.__name__, cls.__bases__, head, module), steps)


def make_class(meta: Any, name: str, bases: tuple[type, ...], head: Any, module: Any) -> type:
    """Create a class that has only the attributes in `head`; the later steps of its recipe set the
    others.

    The Python code of the metaclass and of `__init_subclass__` is not run. It has already run in
    the program, and the attributes that are sent contain its results.
    """
    ancestors = (ancestor for base in bases for ancestor in base.__mro__)
    methods = {base: vars(base).get("__init_subclass__") for base in ancestors}
    hooks = {base: hook for base, hook in methods.items() if isinstance(hook, classmethod)}
    for base in hooks:
        type.__setattr__(base, "__init_subclass__", classmethod(lambda cls: None))
    try:
        makers = (vars(base).get("__new__") for base in meta.__mro__)
        compiled: Any = next(new for new in makers if isinstance(new, types.BuiltinFunctionType))
        make = ABCMeta.__new__ if issubclass(meta, ABCMeta) else compiled
        cls: type = make(meta, name, bases, head)
    finally:
        for base, hook in hooks.items():
            type.__setattr__(base, "__init_subclass__", hook)
    if module is not None:
        setattr(module, name, cls)
    return cls
