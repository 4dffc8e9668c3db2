"""Message schemas: compiles the annotations of a message class into type checks and converters.

Each class of fields (a `Record`, registered as a message or not) has a `MessageSchema`, compiled on
first use: a worker never needs most of them. A schema has a `FieldType` for each field. Field types
check values when encoding, because a value of another type would arrive changed or not at all, and
when decoding, because bytes from a peer or a file may be anything.

Most field types are *flat*: a valid value looks the same in a program and as msgpack reads it.
Records, maps, `Any` and `AnyMessage` are not, and are converted. If all fields are flat, only the
types of the values are compared, which keeps small messages cheap.

`engine.wire.codec` documents the grammar and does the encoding.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Collection
from operator import itemgetter

from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any

LENGTH_MAX = 1 << 20
"""Maximum number of elements in one array, and of entries in one map. It is enough for a job's plan
with 8 TB of input splits."""
INT_KEYS_MAX = 1 << 16
"""Maximum number of entries in a map with int keys. It is low because an attacker can choose ints
whose hashes collide in a dict, which is not possible with strings."""
DEPTH_MAX = 64
"""Maximum nesting of records in records, and of tuples and maps in `Any`."""

class_by_kind: dict[int, type] = {}
"""Message classes by kind."""
kind_by_class: dict[type, int] = {}

if TYPE_CHECKING:
    type AnyMessage = object
else:

    class AnyMessage:
        """Annotation for any registered message, which is encoded with its kind."""


class SchemaError(Exception):
    """A value does not match the annotation of its field. Never leaves `engine.wire.codec`."""


class RawMap(list[tuple[Any, Any]]):
    """A decoded map as a list of entries, in order. Its keys are not yet hashed or compared."""


Check = Callable[[Any], bool]
Convert = Callable[[Any, int], Any]
"""Function that checks and converts one value for encoding or decoding, given the value and its
nesting depth. It raises `SchemaError` for an invalid value."""

PlainShape = tuple[type, tuple[Any, ...]]
"""Description of a type that the compiled encoder can handle: its Python type and the shapes of its
parts, as in `engine.kernels.plain_messages.Layout`."""


class FieldType(Record):
    """A field's annotation, compiled into functions that check and convert its values: `load` for
    decoding, and `dump` for encoding."""

    load: Convert
    dump: Convert
    exact_type: type | None = None
    """The one Python type that all valid values have. None if there are several, or if the values
    need conversion."""
    check: Check | None = None
    """Function that returns whether a value is valid. Only *flat* types have one: those whose
    values need no conversion to or from msgpack."""
    plain_shape: PlainShape | None = None
    columns: tuple[FieldType, ...] = ()
    """If the annotation is a fixed-length tuple such as `tuple[X, Y]`, and its values need no
    conversion to or from msgpack: the field types of X and Y. Otherwise it is empty."""


# --- classes -------------------------------------------------------------------------------------


class MessageSchema:
    """The compiled field types of one record class, with which its instances are checked, encoded
    and decoded."""

    def __init__(self, cls: type) -> None:
        self.cls = cls
        self.field_types: tuple[FieldType, ...] = ()
        self.exact_types: tuple[type | None, ...] | None = None
        """The Python type of each field, for a fast check. None unless every field has exactly one
        type and needs no conversion."""
        self.extra_checks: tuple[tuple[int, Check], ...] = ()
        """(index of the field, checking function) for each field for which the right Python type is
        not enough, such as a tuple, whose items must be checked too."""
        self.scalars: tuple[type | None, ...] = ()
        """The types of the scalar fields, for a fast check when `exact_types` is None.
        `pick_scalars` selects these fields from a message."""
        self.pick_scalars: Callable[[Any], tuple[Any, ...]] = tuple
        self.non_scalars: tuple[int, ...] = ()
        """Indexes of the fields that are not scalars, and so are checked and converted one by
        one."""
        self.plain_shape: PlainShape | None = None

    def compile(self, unfinished: dict[type, MessageSchema]) -> None:
        field_types = [_compile_field(self.cls, name, unfinished) for name in _fields(self.cls)]
        exact_types = tuple(field_type.exact_type for field_type in field_types)
        if all(exact_types):
            self.exact_types = exact_types
            self.extra_checks = tuple(
                (index, field_type.check)
                for index, field_type in enumerate(field_types)
                if field_type.check and field_type.exact_type not in _SCALARS
            )
        else:
            indexes = range(len(field_types))
            scalars = [index for index in indexes if exact_types[index] in _SCALARS]
            if len(scalars) > 1:
                self.scalars = tuple(exact_types[index] for index in scalars)
                self.pick_scalars = itemgetter(*scalars)
                self.non_scalars = tuple(index for index in indexes if index not in scalars)
        self.field_types = tuple(field_types)
        shapes = tuple([field_type.plain_shape for field_type in field_types])
        self.plain_shape = (self.cls, shapes) if all(shapes) else None

    def load(self, values: Any, depth: int) -> Any:
        """Check a decoded array of field values, and return an instance of the record class with
        them. Raises SchemaError."""
        if type(values) is not tuple or len(values) != len(self.field_types):
            why = f"not an array of {len(self.field_types)} fields"
            raise SchemaError(f"{self.cls.__name__}: {why}")
        if tuple(map(type, values)) != self.exact_types or (
            self.extra_checks and not self._passes_extra_checks(values)
        ):
            values = self._convert("load", values, depth)
        return tuple.__new__(self.cls, values)  # plain data: no code of the class runs

    def dump(self, value: Any, depth: int) -> Any:
        """Return the fields of an instance as they are encoded. (msgpack encodes a record as a
        tuple.)"""
        cls: type = type(value)
        if cls is not self.cls:
            raise type_error(value)
        if tuple(map(type, value)) != self.exact_types or (
            self.extra_checks and not self._passes_extra_checks(value)
        ):
            return self._convert("dump", value, depth)
        return value

    def _passes_extra_checks(self, values: tuple[Any, ...]) -> bool:
        for index, check in self.extra_checks:  # noqa: SIM110 (a generator costs more than most checks)
            if not check(values[index]):
                return False
        return True

    def _convert(self, direction: str, values: tuple[Any, ...], depth: int) -> tuple[Any, ...]:
        check_depth(depth)
        converted = list(values)
        assert len(converted) == len(self.field_types), self.cls
        indexes: Collection[int] = range(len(converted))
        if tuple(map(type, self.pick_scalars(values))) == self.scalars:
            indexes = self.non_scalars  # valid scalars need no conversion
        for index in indexes:
            field_type = self.field_types[index]
            try:
                converted[index] = (field_type.load if direction == "load" else field_type.dump)(
                    values[index], depth + 1
                )
            except SchemaError as error:
                name = _fields(self.cls)[index]
                raise SchemaError(f"{self.cls.__name__}.{name}: {error}") from None
        return tuple(converted)


schemas: dict[type, MessageSchema] = {}
"""Schemas compiled by `schema_of`."""


def schema_of(cls: type) -> MessageSchema:
    """Return the schema of a class; TypeError, naming class and field, if it is not a valid
    message."""
    schema = schemas.get(cls)
    if schema is None:
        unfinished: dict[type, MessageSchema] = {}
        schema = _compile(cls, unfinished)
        # Only now, because other threads must not see incomplete schemas.
        schemas.update(unfinished)
    return schema


def _compile(cls: type, unfinished: dict[type, MessageSchema]) -> MessageSchema:
    """Compile the schema of a record class. `unfinished` holds the schemas that are being compiled,
    so that a record can contain its own class."""
    schema = schemas.get(cls) or unfinished.get(cls)
    if schema is None:
        check_fields(cls)
        schema = unfinished[cls] = MessageSchema(cls)
        schema.compile(unfinished)
    return schema


def check_fields(cls: type) -> None:
    """Raise TypeError for a class with data that would not be encoded, or with private fields."""
    if not issubclass(cls, tuple) or not hasattr(cls, "_fields"):
        raise TypeError(f"{cls.__name__} is not a Record")
    fields = _fields(cls)
    for name in fields:
        if name.startswith("_"):
            raise TypeError(f"{cls.__name__}.{name}: a private field cannot be encoded")
        if name not in cls.__annotations__:
            raise TypeError(f"{cls.__name__}.{name} is not annotated in the class itself")
    for name, value in vars(cls).items():
        known = name in fields or name.startswith("__") or name in ("_fields", "_field_defaults")
        if not (known or callable(value) or hasattr(value, "__get__")):
            raise TypeError(f"{cls.__name__}.{name} is not annotated, so it is not a field")


def _fields(cls: type) -> tuple[str, ...]:
    return cls._fields  # type: ignore[attr-defined,no-any-return]


def _compile_field(cls: type, name: str, unfinished: dict[type, MessageSchema]) -> FieldType:
    hint = cls.__annotations__[name]
    if _has_forward_reference(hint):
        hint = _resolve(cls, name, hint)
    try:
        return _compile_annotation(hint, unfinished)
    except TypeError as error:
        raise TypeError(f"{cls.__name__}.{name}: {error}") from None


def _has_forward_reference(hint: Any) -> bool:
    is_text = isinstance(hint, str) or hasattr(hint, "__forward_arg__")
    return is_text or any(map(_has_forward_reference, _origin_and_arguments(hint)[1]))


def _origin_and_arguments(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return `typing.get_origin(hint)` and `typing.get_args(hint)`. For the usual annotations this
    avoids the slow import of `typing`."""
    if isinstance(hint, types.GenericAlias):
        return hint.__origin__, hint.__args__
    if isinstance(hint, types.UnionType):
        return types.UnionType, hint.__args__
    if isinstance(hint, type) or hint is Ellipsis:
        return None, ()
    import typing

    origin: Any = typing.get_origin(hint)
    return types.UnionType if origin is typing.Union else origin, typing.get_args(hint)


def _resolve(cls: type, name: str, hint: Any) -> Any:
    """Return the type that the annotation `hint` stands for, evaluating any strings in it in the
    module of `cls`. Raises TypeError."""
    import typing

    namespace = {"__annotations__": {name: hint}, "__module__": cls.__module__}
    try:
        return typing.get_type_hints(type(cls.__name__, (), namespace))[name]
    except Exception as error:  # evaluating the text can raise anything
        raise TypeError(f"{cls.__name__}.{name}: {hint!r} cannot be evaluated: {error}") from None


# --- annotations ---------------------------------------------------------------------------------

_SCALARS = frozenset((int, float, str, bytes, bool))
_KEYS = frozenset((str, int, bytes))


def _compile_annotation(hint: Any, unfinished: dict[type, MessageSchema]) -> FieldType:
    """Compile the annotation `hint` into a `FieldType`. Raises TypeError if a message cannot have a
    field of that type."""
    if hint in _SCALARS:
        scalar = _flat_type(hint, lambda value: type(value) is hint)
        return scalar if hint in (float, str) else scalar._replace(plain_shape=(hint, ()))
    if hint is Any or repr(hint) == "typing.Any":
        return FieldType(_load_any, _dump_any)
    if hint is AnyMessage:
        return FieldType(_load_tagged, _dump_tagged)
    origin, inner = _origin_and_arguments(hint)
    if origin is tuple:
        if inner[1:] == (Ellipsis,):
            item = _compile_annotation(inner[0], unfinished)
            shape = (tuple, (item.plain_shape,)) if item.plain_shape else None
            return _array_type(item)._replace(plain_shape=shape)
        return _fixed_array_type(tuple(_compile_annotation(each, unfinished) for each in inner))
    if origin is dict and inner[0] in _KEYS:
        return _map_type(inner[0], _compile_annotation(inner[1], unfinished))
    if origin is types.UnionType and len(inner) == 2 and types.NoneType in inner:
        present = inner[1] if inner[0] is types.NoneType else inner[0]
        return _optional_type(_compile_annotation(present, unfinished))
    if isinstance(hint, type) and hint is not Record and hasattr(hint, "_fields"):
        record = _compile(hint, unfinished)
        return FieldType(record.load, record.dump, plain_shape=record.plain_shape)
    raise TypeError(f"{hint} cannot be a field of a message")


def type_error(value: Any) -> SchemaError:
    if type(value) is tuple and len(value) > LENGTH_MAX:
        return SchemaError(f"{len(value)} elements; the limit is {LENGTH_MAX}")
    return SchemaError(f"{_type_name(type(value))} is wrong here")


def _type_name(cls: type) -> str:
    return "dict" if cls is RawMap else cls.__name__


def check_depth(depth: int) -> None:
    if depth >= DEPTH_MAX:
        raise SchemaError(f"more than {DEPTH_MAX} levels")


def _flat_type(exact_type: type | None, check: Check) -> FieldType:
    def same(value: Any, depth: int) -> Any:
        if not check(value):
            raise type_error(value)
        return value

    return FieldType(same, same, exact_type, check)


def _optional_type(field_type: FieldType) -> FieldType:
    load, dump, _, check = field_type[:4]
    if check:
        return _flat_type(None, lambda value: value is None or check(value))
    return FieldType(
        lambda value, depth: None if value is None else load(value, depth),
        lambda value, depth: None if value is None else dump(value, depth),
    )


# --- arrays --------------------------------------------------------------------------------------


def _array_type(field_type: FieldType) -> FieldType:
    """Return the `FieldType` for `tuple[X, ...]`, given that of X."""
    if field_type.check is None:
        return FieldType(_convert_items(field_type.load), _convert_items(field_type.dump))
    check_all = _check_of_all(field_type)
    return _flat_type(tuple, lambda value: _is_array(value) and check_all(value))


def _check_of_all(field_type: FieldType) -> Check:
    """Return a function that checks whether all values in a sequence have the type `field_type`,
    which must need no conversion to or from msgpack. If the values are tuples, all their first
    items are checked at once, then all second ones, and so on, so that the loops run in C."""
    if field_type.exact_type in _SCALARS:
        all_have_type = frozenset((field_type.exact_type,)).issuperset
        return lambda values: all_have_type(map(type, values))
    check, columns = field_type.check, tuple(map(_check_of_all, field_type.columns))
    assert check is not None
    if not columns:
        return lambda values: all(map(check, values))
    return lambda rows: (
        {tuple}.issuperset(map(type, rows))
        and {len(columns)}.issuperset(map(len, rows))
        and all(one(column) for one, column in zip(columns, zip(*rows, strict=True), strict=False))
    )


def _is_array(value: Any) -> bool:
    return type(value) is tuple and len(value) <= LENGTH_MAX


def _convert_items(convert: Convert) -> Convert:
    def converted(value: Any, depth: int) -> Any:
        if not _is_array(value):
            raise type_error(value)
        return tuple([convert(item, depth) for item in value])

    return converted


def _fixed_array_type(field_types: tuple[FieldType, ...]) -> FieldType:
    """Return the `FieldType` for a fixed-length tuple such as `tuple[X, Y]`, given those of its
    items."""
    exact_types = tuple(field_type.exact_type for field_type in field_types)
    checks = tuple(field_type.check for field_type in field_types if field_type.check)
    if len(checks) < len(field_types):
        loads = tuple(field_type.load for field_type in field_types)
        dumps = tuple(field_type.dump for field_type in field_types)
        return FieldType(_convert_positions(loads), _convert_positions(dumps))
    if _SCALARS.issuperset(exact_types):
        return _flat_type(
            tuple, lambda value: type(value) is tuple and tuple(map(type, value)) == exact_types
        )._replace(columns=field_types)
    return _flat_type(
        tuple,
        lambda value: (
            type(value) is tuple
            and len(value) == len(checks)
            and all(check(item) for check, item in zip(checks, value, strict=True))
        ),
    )._replace(columns=field_types)


def _convert_positions(converts: tuple[Convert, ...]) -> Convert:
    def converted(value: Any, depth: int) -> Any:
        if type(value) is not tuple or len(value) != len(converts):
            raise type_error(value)
        pairs = zip(converts, value, strict=True)
        return tuple([convert(item, depth) for convert, item in pairs])

    return converted


# --- maps ----------------------------------------------------------------------------------------


def _map_type(key: type, field_type: FieldType) -> FieldType:
    keys = frozenset((key,))
    load, dump, *_ = field_type
    return FieldType(
        lambda value, depth: _load_map(value, keys, load, depth),
        lambda value, depth: _dump_map(value, keys, dump, depth),
    )


def _load_map(value: Any, keys: frozenset[type], load: Convert, depth: int) -> dict[Any, Any]:
    if type(value) is not RawMap:
        raise type_error(value)
    _check_keys([key for key, _ in value], keys)
    found = {key: load(item, depth) for key, item in value}
    if len(found) < len(value):
        raise SchemaError("duplicate key")
    return found


def _dump_map(value: Any, keys: frozenset[type], dump: Convert, depth: int) -> dict[Any, Any]:
    if type(value) is not dict:
        raise type_error(value)
    _check_keys(value, keys)
    return {key: dump(item, depth) for key, item in value.items()}


def _check_keys(found: Collection[Any], keys: frozenset[type]) -> None:
    """Raise SchemaError if a map has too many keys, or a key whose type is not in `keys`. This must
    precede hashing the keys, since other types may not be hashable."""
    key_types = set(map(type, found))
    for other in key_types.difference(keys):
        raise SchemaError(f"{_type_name(other)} is wrong as a key here")
    if len(found) > (limit := INT_KEYS_MAX if int in key_types else LENGTH_MAX):
        raise SchemaError(f"{len(found)} entries; the limit is {limit}")


# --- values with their own type ------------------------------------------------------------------


def _convert_any(convert_map: Callable[..., dict[Any, Any]]) -> Convert:
    """Return the function that checks and converts values of a field of type `Any`. `convert_map`
    handles the maps in them: `_load_map` for decoding, `_dump_map` for encoding."""

    def converted(value: Any, depth: int) -> Any:
        # Lists, records and subclasses are refused: they would be decoded as another type.
        if value is None or type(value) in _SCALARS:
            return value
        check_depth(depth)
        if _is_array(value):
            return tuple([converted(item, depth + 1) for item in value])
        return convert_map(value, _KEYS, converted, depth + 1)

    return converted


_load_any, _dump_any = _convert_any(_load_map), _convert_any(_dump_map)


def _load_tagged(value: Any, depth: int) -> Any:
    if type(value) is not tuple or len(value) != 2 or type(value[0]) is not int:
        raise SchemaError("not a pair of kind and message")
    cls = class_by_kind.get(value[0])
    if cls is None:
        raise SchemaError(f"there is no message of kind {value[0]}")
    return schema_of(cls).load(value[1], depth)


def _dump_tagged(value: Any, depth: int) -> Any:
    kind = kind_by_class.get(type(value))
    if kind is None:
        raise SchemaError(f"{type(value).__name__} is not a registered message")
    return kind, schema_of(type(value)).dump(value, depth)
