"""Codec for the arguments, results and state of a replicated class.

A value is msgpack. Long integers, dates, times, `Decimal` and `UUID` are the extension types of
`engine.kernels.shuffle_values`. Any other type is an array that begins with an empty extension
type, its tag::

    1 LIBRARY   name item…               a type of `_LIBRARY`, such as "builtins.set"
    2 OBJECT    module name attribute value …   dataclass, named tuple, or the user's own class
    3 MEMBER    module name value member…   of an enum; `value` is nil, or what has no name
    4 NAMED     module name              the factory of a `defaultdict`
    5 TUPLE     item…
    6 NUMBERED  value                    in a saved state: gets the next number, from 0
    7 SAME      number value…            in a saved state: that object, which the values may define
    8 KEPT      id                       only in memory: an unsupported object (`capture`)

`module` is "" for the module of the replicated class, whose name differs between processes. Sets
are sorted, so equal values have equal bytes in every process. No type is converted to another one,
since a replica that has loaded a snapshot must behave like one that has not. Decoding calls no
constructor of the user, except for the default of a field that the data lacks, and only a
saved state imports modules.

The *plain* encoding has an object once for each path to it. A *saved* one has it once: it is SAME
with a NUMBERED value for each container, so it is flat however deep the value is. A value that is
too large or too deep in the plain encoding is sent as `EXTENDED` and its saved encoding.

A time in a zone of `engine.replicated.time_zones` is LIBRARY with two items: the time in a
`timezone` that is named `ZONE_MARK` and the zone's name, and its offset.

Worked example: `(1, "a")` is 93 c7 00 05 01 a1 61.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum, Flag, IntEnum
from functools import cache, cached_property, cmp_to_key, partial, reduce
from gc import get_referents
from importlib import import_module
from itertools import chain
from math import inf
from operator import methodcaller, or_
from types import FunctionType, MemberDescriptorType
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import UsageError
from engine.kernels import shuffle_values
from engine.replicated import time_zones
from engine.replicated.ropes import LEAF_BYTES, Piece, compare, concatenate, depth_limit, size_of

EXTENDED = b"\xc1engine 2\xc1"
"""Prefix of a value that is not in the plain encoding, or of arguments with a `ZONE_MARK`. It is
invalid msgpack, so no plain value begins with it."""
ZONE_MARK = "\0zone "
PLAIN_BYTES_MAX = 3 << 19


class UnsupportedValue(UsageError):
    """A value cannot be encoded or decoded. The message is a noun phrase, such as "a value that
    contains itself", which callers put after "… has"."""


class _TooDeep(UnsupportedValue):
    """Raised when a value is nested too deeply to be encoded as nested msgpack. The encoding for
    snapshots is flat, and has no such limit."""


class _ArrayTag(IntEnum):
    LIBRARY = 1
    OBJECT = 2
    MEMBER = 3
    NAMED = 4
    TUPLE = 5
    NUMBERED = 6
    SAME = 7
    KEPT = 8


_LIBRARY_TAG, _OBJECT, _MEMBER, _NAMED, _TUPLE, _NUMBERED, _SAME, _KEPT = [
    msgpack.ExtType(tag, b"") for tag in _ArrayTag
]
_TAGS = {tag.value: tag for tag in _ArrayTag}
_TAG_START = 0xC7
_KEPT_BUFFER_BYTES = 1 << 16
_SCALARS = frozenset({type(None), bool, int, float, msgpack.ExtType})
_TEXTS = frozenset({str, bytes})
ATOMS = _SCALARS | _TEXTS
_TREE_LEVELS_MAX = 16
"""Maximal nesting depth of a value that is passed straight to msgpack. Deeper values are encoded
bottom-up instead, because the direct way encodes a set's items twice, to sort them and to write
them, which doubles the work at each level."""
_REPEATS_MAX = 8
_SIZED = ("builtins", "collections")
_LEAF, _BRANCH, _OTHER = range(3)
_CONTAINERS = {
    *[f"builtins.{name}" for name in ("list", "tuple", "dict", "set", "frozenset")],
    *[f"collections.{name}" for name in ("deque", "defaultdict", "OrderedDict", "Counter")],
}
_EXTENSION_TYPES = {
    *("builtins.int", "decimal.Decimal", "uuid.UUID"),
    *("datetime.date", "datetime.datetime", "datetime.time", "datetime.timedelta"),
}
_EXTENSIONS = {shuffle_values.INTEGER, *range(shuffle_values.DATE, shuffle_values.UUID + 1)}
_PLAIN_BASES = ("builtins.object", "typing.Generic", "typing.Protocol", "abc.ABC")


def _flat(mapping: Any) -> Iterable[Any]:
    return chain.from_iterable(mapping.items())


def _paired(items: list[Any]) -> dict[Any, Any]:
    return dict(zip(items[::2], items[1::2], strict=True))


def _random(kind: Any, items: list[Any]) -> Any:
    generator = kind(0)
    generator.setstate(tuple(items))
    return generator


def _named_zone(moment: Any) -> list[Any]:
    """If a `datetime` or `time` is in a named `datetime.timezone`, return [the naive time, the
    offset, the name]. Otherwise return an empty list."""
    zone = moment.tzinfo
    arguments = zone.__getinitargs__() if _full_name(type(zone)) == "datetime.timezone" else ()
    return [moment.replace(tzinfo=None), *arguments] if len(arguments) == 2 else []


def _foreign_zone(moment: Any) -> list[Any]:
    """Encode a `datetime` or `time` in a zone of pytz or dateutil as two items: a copy in a
    fixed-offset `timezone` that is named after the real zone, and the offset from UTC. Raises
    UnsupportedValue if the real zone cannot be found again by name."""
    if not (name := time_zones.name_of_zone(moment.tzinfo)):
        raise UnsupportedValue(
            f"a {type(moment).__name__} in a zone of type {type(moment.tzinfo).__name__}, which "
            "has no name (use a zoneinfo.ZoneInfo, or datetime.UTC)"
        )
    # A `time` has no offset if that depends on the date.
    offset = moment.utcoffset() or import_module("datetime").timedelta()
    carrier = import_module("datetime").timezone(offset, ZONE_MARK + name)
    return [moment.replace(tzinfo=carrier), offset]


def _in_named_zone(_: Any, items: list[Any]) -> Any:
    if len(items) == 2:
        zone = time_zones.zone_named(items[0].tzname().removeprefix(ZONE_MARK))
        return items[0].replace(tzinfo=zone)
    return items[0].replace(tzinfo=import_module("datetime").timezone(*items[1:]))


def _member_items(member: Any) -> list[Any]:
    """Return the list that represents an enum member in its encoding: [None, name], or [value] if
    it has no name. For a `Flag`, the list has an integer with the bits that have no name, followed
    by the names of the other bits that are set."""
    if isinstance(member, Flag):
        parts = [one for one in type(member) if one in member]
        return [member.value & ~sum(one.value for one in parts), *[one.name for one in parts]]
    return [None, member.name] if member.name in type(member).__members__ else [member.value]


def _member(kind: Any, unnamed: Any, *names: str) -> Any:
    for name in names:
        if name not in kind.__members__:
            raise UnsupportedValue(f"{kind.__qualname__}.{name}, a member that the enum lacks")
    if issubclass(kind, Flag):
        return kind(reduce(or_, [kind[name].value for name in names], unnamed))
    return kind[names[0]] if names else kind(unnamed)


def _with_defaults(kind: Any, values: dict[str, Any]) -> dict[str, Any]:
    """Complete the decoded field `values` of a dataclass with the defaults of fields that the class
    has gained since the object was encoded. Raises UnsupportedValue if a new required field has no
    default."""
    if not getattr(kind, "__dataclass_fields__", {}).keys() <= values.keys():
        from dataclasses import MISSING, fields

        for field in [one for one in fields(kind) if one.name not in values]:
            if field.default_factory is not MISSING:
                values[field.name] = field.default_factory()
            elif field.default is not MISSING:
                values[field.name] = field.default
            elif field.init:
                raise _missing_field(kind, field.name)
    return values


def _named_tuple(kind: Any, values: dict[str, Any]) -> Any:
    if tuple(values) != kind._fields:
        values = getattr(kind, "_field_defaults", {}) | values
        for name in sorted(values.keys() ^ kind._fields):
            raise _unknown_field(kind, name) if name in values else _missing_field(kind, name)
    return tuple.__new__(kind, [values[name] for name in kind._fields])


def _missing_field(kind: type, name: str) -> UnsupportedValue:
    return UnsupportedValue(f"a {kind.__qualname__} without the field {name}, which has no default")


def _unknown_field(kind: type, name: str) -> UnsupportedValue:
    return UnsupportedValue(f"a {kind.__qualname__} with the field {name}, which that class lacks")


_LIBRARY: dict[str, tuple[Callable[[Any], Iterable[Any]], Callable[[Any, list[Any]], Any]]] = {
    "builtins.set": (iter, lambda kind, items: kind(items)),
    "builtins.frozenset": (iter, lambda kind, items: kind(items)),
    "builtins.dict": (_flat, lambda _, items: _paired(items)),
    "builtins.bytearray": (lambda data: [bytes(data)], lambda kind, items: kind(b"".join(items))),
    "builtins.complex": (lambda z: (z.real, z.imag), lambda kind, items: kind(*items)),
    "fractions.Fraction": (lambda q: q.as_integer_ratio(), lambda kind, items: kind(*items)),
    "collections.OrderedDict": (_flat, lambda kind, items: kind(_paired(items))),
    "collections.Counter": (_flat, lambda kind, items: kind(_paired(items))),
    "collections.deque": (
        lambda queue: (queue.maxlen, *queue),
        lambda kind, items: kind(items[1:], items[0]),
    ),
    "collections.defaultdict": (
        lambda mapping: (mapping.default_factory, *_flat(mapping)),
        lambda kind, items: kind(items[0], _paired(items[1:])),
    ),
    "datetime.datetime": (_named_zone, _in_named_zone),
    "datetime.time": (_named_zone, _in_named_zone),
    "random.Random": (lambda generator: generator.getstate(), _random),
}
"""For each supported type of the standard library, two functions: one takes a value apart into
items, and the other rebuilds the value from them."""
_FACTORIES = {
    *_LIBRARY,
    "decimal.Decimal",
    *[f"builtins.{n}" for n in ("int", "float", "str", "list", "bool")],
}


def _full_name(kind: Any) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_numpy_scalar(kind: type) -> bool:
    """Return whether a type is a NumPy scalar type whose values convert to a Python bool, int,
    float or str without loss."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not issubclass(kind, numpy.generic) or kind is numpy.longdouble:
        return False
    return numpy.dtype(kind).kind in "biufU"


@cache
def _slots(kind: type) -> tuple[str, ...]:
    members = [item for base in kind.__mro__ for item in vars(base).items()]
    return tuple(name for name, member in members if type(member) is MemberDescriptorType)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of an object, from both its `__dict__` and its `__slots__`."""
    found: dict[str, Any] = getattr(value, "__dict__", {})
    if slots := _slots(type(value)):  # type: ignore[arg-type]
        return found | {name: getattr(value, name) for name in slots if hasattr(value, name)}
    return found


def uncached_attributes(value: Any) -> list[tuple[str, Any]]:
    """Return the attributes of an object, without the values of `cached_property`."""
    kind, members = type(value), attributes_of(value).items()
    return [one for one in members if type(getattr(kind, one[0], None)) is not cached_property]


def set_attributes(target: Any, attributes: dict[str, Any]) -> Any:
    """Set attributes without calling the object's own code, and return the object."""
    slots = _slots(type(target))  # type: ignore[arg-type]
    for name, value in attributes.items():
        if name in slots:
            object.__setattr__(target, name, value)
        elif hasattr(target, "__dict__"):
            vars(target)[name] = value
        else:
            raise _unknown_field(type(target), name)
    return target


def is_own_module(name: str, home: str) -> bool:
    """Return whether a module is the user's own code rather than a library. It is if it belongs to
    the same top-level package as the module `home`, or is a Python file outside of the standard
    library and the installed packages."""
    return is_own_file(name, getattr(sys.modules.get(name), "__file__", None) or "", home)


def is_own_file(name: str, path: str, home: str) -> bool:
    """Return whether the module with this name and path is the user's own code rather than a
    library. Unlike `is_own_module`, this works for a module that is not imported."""
    package = name.partition(".")[0]
    if package == home.partition(".")[0]:
        return True
    is_library = package in sys.stdlib_module_names or package in ("engine", "engine_cmd")
    return path.endswith(".py") and not is_library and "-packages/" not in path


def _shareable(items: Iterable[Any]) -> list[Any]:
    """Return those of `items` whose identity the codec must track, because they may be referenced
    twice: all except numbers, None and short strings."""
    return [
        one
        for one in items
        if (kind := type(one)) not in _SCALARS and (kind not in _TEXTS or len(one) > LEAF_BYTES)
    ]


def _post_order(
    root: Any, form_of: Callable[[Any], Any], done: dict[int, Any], depth_max: float = inf
) -> Iterator[tuple[Any, Any, bool]]:
    """Walk the objects in the value `root`, children before parents, and skip those whose id is in
    `done`. `form_of(object)` returns a list of the object's children if it is a container. Yield
    (object, `form_of(object)`, whether it has children that were walked).

    The caller must add each yielded object to `done`, and keep a reference to it there so that its
    id is not reused.
    """
    pending, path = [root], {}
    while pending:
        value = pending[-1]
        if (key := id(value)) in done:
            pending.pop()
        elif key not in path:
            form = form_of(value)
            if inner := _shareable(form) if type(form) is list else ():
                path[key] = form, len(pending)
                pending += reversed(inner)
                if len(path) > depth_max:
                    raise _TooDeep("a value that is nested too deeply")
            else:
                yield pending.pop(), form, False
        elif path[key][1] == len(pending):
            yield pending.pop(), path.pop(key)[0], True
        else:
            raise UnsupportedValue("a value that contains itself")


def _memory_of(values: Iterable[Any]) -> int:
    """Estimate the total shallow size of objects in bytes, without calling the user's code."""
    return sum([one.__sizeof__() if type(one).__module__ in _SIZED else 64 for one in values])


def _flat_depth(form: Any) -> int:
    return 2 if type(form) is list and form else 1


def _is_ordered(items: Any) -> bool:
    """Return whether the items of a set can be sorted by value, because they are all strings, all
    integers or all bytes. Other sets are sorted by the encodings of their items."""
    return len(items) < 2 or set(map(type, items)) in ({str}, {int}, {bytes})


def _set_order(items: list[Any], pieces: list[Piece]) -> list[int]:
    """Return the indexes of a set's `items` in the order in which they are encoded. `pieces` has
    the encoding of each item."""
    if _is_ordered(items):
        keys: list[Any] = items
    else:
        keys = pieces if set(map(type, pieces)) == {bytes} else [*map(cmp_to_key(compare), pieces)]
    return sorted(range(len(items)), key=keys.__getitem__)


Expansions = dict[int, tuple[Piece, int, Any]]
"""Cache of the objects that have been encoded so far, by id: (encoding with all shared objects
written out, nesting depth, the object itself)."""


class ValueCodec:
    """Encoder and decoder for the values of a replicated class, which is defined in the module
    named `home`. Its methods raise UnsupportedValue.

    If `is_lossless` is False, foreign time zones are encoded as plain offsets, and a named tuple as
    its fields alone; checksums use this form, on which stored digests depend. With
    `converts_numpy`, NumPy scalars are encoded as the corresponding Python values.
    """

    def __init__(
        self, home: str, *, is_lossless: bool = True, converts_numpy: bool = False
    ) -> None:
        self._home, self._is_lossless, self._converts_numpy = home, is_lossless, converts_numpy
        self._roles: dict[type, int] = {}
        self._names: dict[Any, tuple[str, str]] = {}
        self._converters: dict[type, Callable[[Any], Any]] = {}
        self.object_types: set[type] = set()
        """Classes for which `is_object_type` has returned True so far."""
        self._idle_packers: list[Any] = []
        """Pool of msgpack packers that are not in use. A packer can serve only one call at a time,
        and creating one takes longer than encoding a small value."""

    # --- encoding ---------------------------------------------------------------------------------

    def pack(self, value: Any, plain_bytes_max: int = PLAIN_BYTES_MAX) -> bytes:
        """Encode an argument or a result. An object that is referenced twice is written twice, and
        so is decoded as two objects. If the encoding would then exceed `plain_bytes_max` bytes, or
        is nested too deeply, sharing is preserved instead."""
        if type(value) in ATOMS or self._is_tree(value):
            return self.pack_tree(value)
        with suppress(_TooDeep):
            if size_of(piece := self._expand(value, {}, depth_limit())) <= plain_bytes_max:
                return bytes(piece)
        return EXTENDED + self.save(value)

    def plain(self, value: Any, *, any_depth: bool = False) -> Piece:
        """Encode a value so that an object which is referenced several times is written out each
        time. The result is bytes or a `Rope`, a byte string made of shared parts, which avoids
        really copying such objects.

        Without `any_depth`, a value that is nested too deeply for msgpack is unsupported. Stored
        digests depend on that.
        """
        if self._is_tree(value, may_repeat=True):
            return self.pack_tree(value)
        return self._expand(value, {}, inf if any_depth else depth_limit())

    def pack_tree(self, value: Any) -> bytes:
        """Encode a value directly with msgpack. The caller must know that it is not deeply nested,
        and that no object in it needs to stay shared."""
        try:
            packer = self._idle_packers.pop()
        except IndexError:
            options = {"strict_types": True, "unicode_errors": "surrogatepass", "buf_size": 256}
            packer = msgpack.Packer(default=self._convert, **options)
        try:
            data: bytes = packer.pack(value)
        except Exception as error:
            raise _unsupported(error) from None
        if len(data) < _KEPT_BUFFER_BYTES:
            self._idle_packers.append(packer)
        return data

    def save(self, value: Any) -> bytes:
        """Encode a value for a snapshot. An object that is referenced twice is stored once, and is
        still shared after `load`."""
        return self.pack_tree(value) if self._is_tree(value) else self._save_rows(value, None)

    def capture(self, attributes: dict[str, Any], kept: dict[int, Any]) -> bytes:
        """Encode an object's attributes as `save` does, but tolerate values that cannot be encoded.
        Each of them is put into `kept` by its id, and the encoding refers to it. An attribute that
        contains itself is kept as a whole."""
        try:
            return self._save_rows(attributes, kept) if kept else self.save(attributes)
        except UnsupportedValue:
            for value in attributes.values():
                try:
                    self._save_rows([value], kept)
                except UnsupportedValue:
                    kept[id(value)] = value
        return self._save_rows(attributes, kept)

    def _is_tree(self, value: Any, *, may_repeat: bool = False) -> bool:
        """Return whether a value can be passed straight to msgpack: it is not deeply nested, and no
        container or long string occurs twice in it. With `may_repeat`, repeats are allowed if they
        multiply its size by at most `_REPEATS_MAX`."""
        if type(value) is dict and _SCALARS.issuperset(map(type, value.values())):
            return ATOMS.issuperset(map(type, value)) or self._is_tree([*value])
        roles, level, visited, distinct = self._roles, [value], [], dict[int, Any]()
        for _ in range(_TREE_LEVELS_MAX):
            branches = []
            for one in _shareable(level):
                if (role := roles.get(type(one))) is None:
                    role = roles[type(one)] = self._role_of(type(one))
                if role == _BRANCH:
                    branches.append(one)
                elif role == _OTHER:
                    return False
            if not branches:
                return True
            visited += branches
            distinct.update(zip(map(id, branches), branches, strict=True))
            if len(distinct) < len(visited) and not (
                may_repeat and _memory_of(visited) <= _REPEATS_MAX * _memory_of(distinct.values())
            ):
                return False
            level = get_referents(*branches)
        return False

    def _role_of(self, kind: type) -> int:
        name = _full_name(kind)
        if name in _CONTAINERS or kind in _TEXTS or self.is_object_type(kind):
            return _BRANCH
        is_constant = name in _EXTENSION_TYPES or name in ("builtins.complex", "fractions.Fraction")
        return _LEAF if is_constant or issubclass(kind, Enum | type | FunctionType) else _OTHER

    def _expand(self, root: Any, done: Expansions, depth_max: float = inf) -> Piece:
        """Encode `root` so that an object which is referenced several times is written out each
        time. Return bytes or a `Rope`, a byte string made of shared parts. The encodings of `root`
        and of all objects in it are cached in `done`, so that each is computed only once."""

        def form_of(value: Any) -> Any:
            if (kind := type(value)) is dict:
                return [*_flat(value)]
            if kind is set or kind is frozenset:
                return [_LIBRARY_TAG, _full_name(kind), *value]
            is_native = kind is list or kind in ATOMS or kind in (bytearray, memoryview)
            return value if is_native else self._convert(value)

        packer = msgpack.Packer(buf_size=8)
        try:
            for value, form, has_inner in _post_order(root, form_of, done, depth_max):
                kind = type(value)
                if not has_inner:
                    data = self.pack_tree(value if kind in (dict, set, frozenset) else form)
                    done[id(value)] = concatenate([data]), _flat_depth(form), value
                    continue
                rows = [done.get(id(one)) or (self.pack_tree(one), 1) for one in form]
                pieces = [row[0] for row in rows]
                if kind is set or kind is frozenset:
                    order = _set_order(form[2:], pieces[2:])
                    pieces[2:] = [pieces[2 + position] for position in order]
                if kind is dict:
                    head = packer.pack_map_header(len(value))
                else:
                    head = packer.pack_array_header(len(form))
                if (depth := 1 + max([row[1] for row in rows])) > depth_max:
                    raise _TooDeep("a value that is nested too deeply")
                done[id(value)] = concatenate([head, *pieces]), depth, value
        except Exception as error:
            raise _unsupported(error) from None
        return done[id(root)][0]

    def _save_rows(self, root: Any, kept: dict[int, Any] | None) -> bytes:
        rows: list[Any] = []
        done: dict[int, tuple[Any, Any]] = {}
        expansions: Expansions = {}

        def form_of(value: Any) -> Any:
            kind = type(value)
            if kept and id(value) in kept:
                return [_KEPT, id(value)]
            if kind is list or kind in ATOMS:
                return value
            try:
                if kind is dict and not _shareable(value) and not _shareable(value.values()):
                    return value
                if (kind is set or kind is frozenset) and _shareable(value):
                    items = [*value]
                    order = _set_order(items, [self._expand(one, expansions) for one in items])
                    return [_LIBRARY_TAG, _full_name(kind), *[items[n] for n in order]]
                return self._convert(value)
            except Exception as error:
                if kept is None or isinstance(error, MemoryError):
                    raise
                kept[id(value)] = value
                return [_KEPT, id(value)]

        try:
            for value, form, has_inner in _post_order(root, form_of, done):
                if has_inner:
                    form = [done[id(one)][0] if id(one) in done else one for one in form]
                if type(form) is not msgpack.ExtType or value is root:
                    rows.append([_NUMBERED, form])
                    form = [_SAME, len(rows) - 1]
                done[id(value)] = form, value
        except Exception as error:
            raise _unsupported(error) from None
        return self.pack_tree([_SAME, len(rows) - 1, *rows])

    def _convert(self, value: Any) -> Any:
        """Convert a value of a type that msgpack does not support into one that it does: an
        extension type, or a list that begins with a tag."""
        convert = self._converters.get(type(value))
        if convert is None:
            convert = self._converters[type(value)] = self._converter_for(type(value))
        return convert(value)

    def _converter_for(self, kind: type) -> Callable[[Any], Any]:
        name = _full_name(kind)
        if kind is tuple:
            return lambda value: [_TUPLE, *value]
        if name in _LIBRARY and name in _EXTENSION_TYPES:
            return partial(self._convert_time, name)
        if name in _LIBRARY:
            items = self._sorted if kind in (set, frozenset) else _LIBRARY[name][0]
            return lambda value: [_LIBRARY_TAG, name, *items(value)]
        if self.is_object_type(kind):
            head = _OBJECT, *self.name_of(kind)
            fields = self._fields_of if issubclass(kind, tuple) else attributes_of
            return lambda value: [*head, *_flat(fields(value))]
        if issubclass(kind, Enum):
            return lambda value: [_MEMBER, *self.name_of(kind), *_member_items(value)]
        if issubclass(kind, type | FunctionType):
            return self._convert_factory
        if name in _EXTENSION_TYPES:
            return shuffle_values.to_extension
        if self._converts_numpy and _is_numpy_scalar(kind):
            return methodcaller("item")
        advice = " (use an int for a counter, or a list)" if kind.__module__ == "itertools" else ""
        name = name.removeprefix("builtins.").removeprefix(f"{self._home}.")
        raise UnsupportedValue(f"a value of type {name}, which is not supported{advice}")

    def _fields_of(self, value: Any) -> Any:
        """Return the fields of a named tuple, which must be all its state."""
        if self._is_lossless and hasattr(value, "__dict__"):
            for name, _ in uncached_attributes(value):
                kind = type(value).__qualname__
                raise UnsupportedValue(f"a {kind} with the attribute {name}, which is not a field")
        return value._asdict()

    def _convert_time(self, name: str, value: Any) -> Any:
        """Convert a `datetime` or a `time` for msgpack. Their extension types can name only a
        `ZoneInfo`, so a time in another named zone becomes a tagged list."""
        is_foreign = self._is_lossless and time_zones.is_foreign(value.tzinfo)
        parts = _foreign_zone(value) if is_foreign else _named_zone(value)
        return [_LIBRARY_TAG, name, *parts] if parts else shuffle_values.to_extension(value)

    def _convert_factory(self, value: Any) -> Any:
        if not self._is_factory(value):
            raise UnsupportedValue(f"{_full_name(value)} itself, which is not supported")
        return [_NAMED, *self.name_of(value)]

    def _sorted(self, items: Any) -> list[Any]:
        return sorted(items) if _is_ordered(items) else sorted(items, key=self.pack_tree)

    def is_object_type(self, kind: Any) -> bool:
        """Return whether objects of a class can be encoded by their attributes or fields alone,
        like dataclasses, named tuples and the user's own plain classes."""
        if not isinstance(kind, type) or issubclass(kind, Enum):
            return False
        if issubclass(kind, tuple):
            is_plain = hasattr(kind, "_fields")
        else:
            is_plain = kind is not object and all(
                _full_name(base) in _PLAIN_BASES
                or is_own_module(base.__module__, self._home)
                or "__dataclass_fields__" in vars(base)
                for base in kind.__mro__
            )
        if is_plain:
            self.object_types.add(kind)
        return is_plain

    def _is_factory(self, value: Any) -> bool:
        return _full_name(value) in _FACTORIES or is_own_module(value.__module__, self._home)

    def name_of(self, named: Any) -> tuple[str, str]:
        """Return the module and the qualified name under which a class or a function is encoded;
        the module is "" for that of the replicated class. Raises UnsupportedValue if it cannot be
        found under that name."""
        if named not in self._names:
            module, name = named.__module__, named.__qualname__
            if self.find(module, name) is not named:
                raise UnsupportedValue(f"{name}, which is not defined at the top of a module")
            self._names[named] = "" if module == self._home else module, name
        return self._names[named]

    # --- decoding ---------------------------------------------------------------------------------

    def find(self, module: str, name: str) -> Any:
        """Return the class or function `name` in an already imported module; None if there is none.
        A `module` of "" means that of the replicated class."""
        found: Any = sys.modules.get(module or self._home)
        for part in name.split("."):
            found = getattr(found, part, None)
        return found

    def unpack(self, data: bytes, is_from_client: bool = False) -> Any:
        """Decode the result of `pack`. With `is_from_client`, refuse a value that names one of the
        user's functions or classes as the factory of a `defaultdict`, since the replica would later
        call it."""
        if _TAG_START not in data:
            try:  # most values have no tag, and then need no call for each array
                return msgpack.unpackb(data, ext_hook=_from_untagged)
            except Exception:  # such as for a number as a key
                return self._decode(data, self._array_decoder(is_from_client))
        return self._decode(data, self._array_decoder(is_from_client))

    def _array_decoder(self, is_from_client: bool) -> Callable[[list[Any]], Any]:
        return self._from_client_array if is_from_client else self._from_array

    def load(self, data: bytes, kept: dict[int, Any] | None = None, *, is_old: bool = False) -> Any:
        """Decode the result of `save` or `capture`. Set `is_old` if the data may have been written
        by an earlier version of the user's code; dataclasses then get defaults for the fields that
        they lack."""
        from_array = partial(self._from_saved_array, kept or {}, is_old)
        return self._decode(data, partial(_from_numbered, [], from_array))

    def _decode(self, data: bytes, from_array: Callable[[list[Any]], Any]) -> Any:
        if data.startswith(EXTENDED):
            data, from_array = data[len(EXTENDED) :], partial(_from_numbered, [], from_array)
        try:
            return msgpack.unpackb(
                data,
                list_hook=from_array,
                ext_hook=_from_extension,
                strict_map_key=False,
                unicode_errors="surrogatepass",
            )
        except UnsupportedValue, MemoryError:
            raise
        except Exception as error:  # the `__hash__` of a key may raise anything
            raise UnsupportedValue(f"a value that cannot be decoded ({error!r})") from None

    def _from_client_array(self, items: list[Any]) -> Any:
        if not items or type(items[0]) is not _ArrayTag:
            return items
        if items[0] is _ArrayTag.NAMED and ".".join(items[1:]) not in _FACTORIES:
            raise UnsupportedValue(f"the function or class {items[-1]}, which is not supported")
        return self._from_array(items)

    def _from_saved_array(self, kept: dict[int, Any], is_old: bool, items: list[Any]) -> Any:
        tag = items[0] if items else None
        if tag is _ArrayTag.KEPT:
            return kept[items[1]]
        if (tag is _ArrayTag.OBJECT or tag is _ArrayTag.MEMBER) and items[1]:
            import_module(items[1])  # a command may have imported it
        return self._from_array(items, is_old)

    def _from_array(self, items: list[Any], is_old: bool = True) -> Any:
        if not items or type(tag := items[0]) is not _ArrayTag:
            return items
        if tag is _ArrayTag.TUPLE:
            return tuple(items[1:])
        if tag is _ArrayTag.LIBRARY:
            build = _LIBRARY[items[1]][1]
            module, _, name = items[1].partition(".")
            return build(getattr(import_module(module), name), items[2:])
        _, module, name, *rest = items
        found = self.find(module, name)
        if tag is _ArrayTag.OBJECT and (found in self.object_types or self.is_object_type(found)):
            if issubclass(found, tuple):
                return _named_tuple(found, _paired(rest))
            values = _with_defaults(found, _paired(rest)) if is_old else _paired(rest)
            return set_attributes(object.__new__(found), values)
        if tag is _ArrayTag.MEMBER and isinstance(found, type) and issubclass(found, Enum):
            return _member(found, *rest)
        is_named = tag is _ArrayTag.NAMED and isinstance(found, type | FunctionType)
        if is_named and self._is_factory(found):
            return found
        raise UnsupportedValue(
            f"a {name}, which the module of the class neither defines nor imports"
        )


def _from_numbered(
    numbered: list[Any], from_array: Callable[[list[Any]], Any], items: list[Any]
) -> Any:
    tag = items[0] if items else None
    if tag is _ArrayTag.NUMBERED:
        numbered.append(items[1])
        return items[1]
    return numbered[items[1]] if tag is _ArrayTag.SAME else from_array(items)


def _from_untagged(code: int, data: bytes) -> Any:
    if code not in _EXTENSIONS:
        raise KeyError(code)
    return shuffle_values.from_extension(code, data)


def _from_extension(code: int, data: bytes) -> Any:
    return shuffle_values.from_extension(code, data) if code in _EXTENSIONS else _TAGS[code]


def _unsupported(error: Exception) -> Exception:
    """Convert an exception that was raised during encoding, possibly by the user's own code, into
    UnsupportedValue. A MemoryError is returned unchanged."""
    if isinstance(error, UnsupportedValue | MemoryError):
        return error
    return UnsupportedValue(f"a value that cannot be encoded ({type(error).__name__})")
