"""Names for the time zones of pytz and dateutil, by which another process finds the same zone.

A name is words with spaces between them::

    pytz KEY OFFSET DST ABBREVIATION   with the seconds that are in effect, if the zone has several
    pytz-offset MINUTES
    dateutil KEY
    dateutil-offset SECONDS [NAME]
    dateutil-utc
"""

from __future__ import annotations

import re
from importlib import import_module
from typing import Any

_KEY = re.compile(r"[\w+-]+(/[\w+-]+)*", re.ASCII)
"""Pattern for a key of the time zone database, such as `Europe/Berlin`. Keys are checked against it
because dateutil would also accept any file path."""


def is_foreign(zone: Any) -> bool:
    """Return whether a `tzinfo` needs special encoding: it is neither a class of the `datetime`
    module nor a `ZoneInfo` with a key. Zones of pytz and dateutil are examples."""
    if zone is None or type(zone).__module__ == "datetime":
        return False
    return not (any(base.__module__ == "zoneinfo" for base in type(zone).__mro__) and zone.key)


def name_of_zone(zone: Any) -> str:
    """Return a name from which `zone_named` recreates an equal pytz or dateutil zone; "" if there
    is no such name."""
    try:
        name = _guess_name(zone)
        found = zone_named(name)
    except AttributeError, LookupError, ValueError:
        return ""
    return name if type(found).__module__ == type(zone).__module__ and found == zone else ""


def _guess_name(zone: Any) -> str:
    library, kind = type(zone).__module__.partition(".")[0], type(zone).__name__
    if library == "pytz":
        if zone.zone is None:
            return f"pytz-offset {zone._minutes}"
        if not hasattr(zone, "_tzinfos"):
            return f"pytz {zone.zone}"
        return f"pytz {zone.zone} {_period(zone)}"
    if kind == "tzutc":
        return "dateutil-utc"
    if kind == "tzoffset":
        name = zone.tzname(None)
        offset = f"dateutil-offset {zone.utcoffset(None).total_seconds()}"
        return f"{offset} {name}" if name else offset
    return f"dateutil {zone._filename.rpartition('zoneinfo/')[2]}"


def _period(zone: Any) -> str:
    return f"{zone._utcoffset.total_seconds()} {zone._dst.total_seconds()} {zone._tzname}"


def zone_named(name: str) -> Any:
    """Return the pytz or dateutil time zone for a name that `name_of_zone` has returned. Raises
    ImportError, LookupError or ValueError."""
    kind, _, rest = name.partition(" ")
    first, _, rest = rest.partition(" ")
    if kind == "pytz":
        zone = import_module("pytz").timezone(first)
        return {_period(one): one for one in zone._tzinfos.values()}[rest] if rest else zone
    if kind == "pytz-offset":
        return import_module("pytz").FixedOffset(int(first))
    zones = import_module("dateutil.tz")
    if kind == "dateutil-utc":
        return zones.UTC
    if kind == "dateutil-offset":
        return zones.tzoffset(rest or None, float(first))
    if _KEY.fullmatch(first) and isinstance(zone := zones.gettz(first), zones.tzfile):
        return zone
    raise LookupError(name)
