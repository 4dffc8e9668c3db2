r"""Encoding of the calls to a replicated class and of their outcomes, shared by clients, replicas
and the linearizability model.

They travel in the frames of `engine.kv.commands`, with values of `engine.replicated.values`::

    commands  = [session, sequence, 31, [method, …], [arguments, …]]
    query     = [GET, "\0call\0" method "\0" arguments]     so that read-only keys can send it
    method    = Class.name, in UTF-8
    arguments = value of [keywords, argument, …], `EXTENDED` also if it has a foreign time zone
    answer    = [OK, revision, [[exception, result], …]]

The commands of one request run in order, until their results reach the size limit of a frame. The
client sends the remaining ones again. `revision` is the number of commands so far.

`exception` is "" on success, "?" for a method that the replicas lack, or the name of an exception's
class. After an exception, `result` is the value of [module, text, source location, args,
attributes], with nil for the last two if they cannot be encoded.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from copy import copy
from functools import partial
from io import StringIO
from typing import Any

from engine.errors import EngineError, RefusedError, UsageError, reduce_exception
from engine.replicated.definition import ReplicatedClass
from engine.replicated.values import ATOMS, EXTENDED, ZONE_MARK, UnsupportedValue

CALL = 31
QUERY_PREFIX = b"\0call\0"
NO_METHOD = "?", b"\xc0"
TEXT_CHARS_MAX = 2000
RESULT_BYTES_MAX = 1 << 20
ZONE_BYTES = ZONE_MARK.encode()

Outcome = tuple[str, bytes]
"""Outcome of a call: the name of the exception that it raised ("" if none), and its encoded result
or exception."""


class MethodFailed(EngineError):
    """A command or query has run, but its result or exception cannot be sent to the client, or it
    has left the object in a state that is not allowed. Changes that a command has made are not
    undone."""


def pack_arguments(
    definition: ReplicatedClass, method: str, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> bytes:
    """Encode the arguments of a call. Raises UsageError."""
    try:
        if not keywords and ATOMS.issuperset(map(type, arguments)):
            return definition.codec.pack_tree([keywords, *arguments])
        data = definition.argument_codec.pack([keywords, *arguments])
        return EXTENDED + data if ZONE_BYTES in data and not data.startswith(EXTENDED) else data
    except UnsupportedValue as error:
        raise UsageError(f"An argument of {definition.name}.{method} has {error}.") from None


def run_method(
    definition: ReplicatedClass,
    instance: Any,
    method: str,
    data: bytes,
    results: list[Any] | None = None,
    bytes_max: int = RESULT_BYTES_MAX,
) -> Outcome:
    """Call a method of `instance` with encoded arguments, and return its encoded outcome. An
    exception is returned as the outcome, never raised.

    If `results` is given, a result other than a number, string or None is also appended to it,
    whether or not it can be encoded.
    """
    codec, part = definition.codec, "An argument"
    try:
        keywords, *arguments = codec.unpack(data, True)
        result = getattr(instance, method)(*arguments, **keywords)
        part = "The result"
        if type(result) in ATOMS:
            return "", codec.pack_tree(result)
        if results is not None:
            results.append(result)
        return "", codec.pack(result, bytes_max)
    except UnsupportedValue as error:
        return failure(definition, f"{part} of {definition.name}.{method} has {error}.")
    except BaseException as error:  # also SystemExit: no signal handler of a replica raises
        return _raised(definition, error)


def run_in_program(
    definition: ReplicatedClass, instance: Any, method: str, data: bytes, expected: str = ""
) -> Outcome:
    """Call a method locally rather than in a replica, as the linearizability checker does, and
    return its outcome. What the method prints or logs is discarded.

    KeyboardInterrupt and MemoryError are raised instead of returned, unless `expected` names that
    exception.
    """
    with without_output():
        outcome = run_method(definition, instance, method, data)
    for kind in (KeyboardInterrupt, MemoryError):
        if outcome[0] == kind.__name__ != expected:
            raise kind
    return outcome


@contextmanager
def without_output() -> Iterator[None]:
    """Context manager that discards everything that is printed or logged inside its block."""
    import logging

    level, dropped = logging.root.manager.disable, StringIO()
    logging.disable()
    try:
        with redirect_stdout(dropped), redirect_stderr(dropped):
            yield
    finally:
        logging.disable(level)


def failure(definition: ReplicatedClass, text: str) -> Outcome:
    """Return a call's outcome that makes the client raise `MethodFailed` with this text."""
    return MethodFailed.__name__, definition.codec.pack([__name__, text, "", None, None])


def _raised(definition: ReplicatedClass, error: BaseException) -> Outcome:
    kind = type(error)
    try:
        text = str(error)[:TEXT_CHARS_MAX]
    except BaseException:
        text = ""
    module = "" if kind.__module__ == definition.cls.__module__ else kind.__module__
    head = [module, text, definition.place_of(error)]
    try:
        has_files = isinstance(error, OSError) and module == "builtins"  # `args` lacks their names
        arguments = error.__reduce__()[1] if has_files else error.args
        return kind.__qualname__, definition.codec.pack([*head, list(arguments), vars(error)])
    except BaseException:
        return kind.__qualname__, definition.codec.pack([*head, None, None])


def result_of(definition: ReplicatedClass, method: str, outcome: Outcome) -> Any:
    """Decode the outcome of a call to a replicated class: return the method's result, or raise its
    exception. Raises RefusedError if the replicas lack the method, and MethodFailed if the outcome
    cannot be decoded."""
    exception, data = outcome
    try:
        result = definition.codec.unpack(data)
    except UnsupportedValue as error:
        raise MethodFailed(f"The result of {definition.name}.{method} has {error}.") from None
    if not exception:
        return result
    if outcome == NO_METHOD:
        raise RefusedError(
            f"Nothing was done: the replicas have no {definition.methods[method]} "
            f"{definition.name}.{method}; they run another class, or an earlier version of it."
        )
    raise _rebuild(definition, method, exception, *result)


def _rebuild(
    definition: ReplicatedClass,
    method: str,
    name: str,
    module: str,
    text: str,
    place: str,
    arguments: list[Any] | None,
    attributes: dict[str, Any] | None,
) -> Exception:
    kind, origin = definition.codec.find(module, name), f"{definition.name}.{method}"
    if kind is MethodFailed:
        return MethodFailed(text)
    # The errors of the engine would misstate whether the call was carried out, and the others
    # would end the caller, or its loop.
    misleading = (EngineError, StopIteration, StopAsyncIteration)
    if (
        not isinstance(kind, type)
        or not issubclass(kind, Exception)
        or issubclass(kind, misleading)
    ):
        return MethodFailed(f"{origin} raised {name}({text!r}){place}.")
    arguments = [text] if arguments is None else arguments
    try:
        error = kind(*arguments) if module == "builtins" else kind.__new__(kind, *arguments)
    except TypeError:
        return MethodFailed(f"{origin} raised {name}({text!r}){place}.")
    vars(error).update(attributes or {})
    error.add_note(f"raised by {origin}{place}, on the replicas")
    return _copyable(error)


def _copyable(error: Exception) -> Exception:
    """Return an exception, patched if necessary so that `pickle` and `copy` can recreate it. By
    default they fail if its constructor does not accept its `args`."""
    try:
        is_copyable = error.__class__.__module__ == "builtins" or copy(error).args == error.args
    except Exception:
        is_copyable = False
    if not is_copyable:
        vars(error)["__reduce_ex__"] = partial(_reduce, error)
    return error


def _reduce(error: Exception, protocol: int) -> tuple[object, ...]:
    restore, arguments, *_ = reduce_exception(error)
    attributes = {name: one for name, one in vars(error).items() if name != "__reduce_ex__"}
    return _restore, (restore, arguments, attributes)


def _restore(restore: Any, arguments: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    error: Exception = restore(*arguments)
    vars(error).update(attributes, __reduce_ex__=partial(_reduce, error))
    return error
