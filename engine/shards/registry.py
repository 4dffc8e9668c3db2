"""Registry of a sharded store: its own identity, and that of each group.

A number alone does not identify a group: an empty or a foreign one may be started under it. So each
group draws an identity and keeps it in its log. The controller records the first identity that
claims a number, and admits no other (`engine.shards.admission`). Every group keeps a copy of the
registry.
"""

# No `from __future__ import annotations` here: the codec needs the types.
from collections.abc import Callable

from engine.record import Record
from engine.wire.codec import decode_as, encode, register_message

REGISTRY_KEY = b"registry"
"""Key of the registry in the controller's store."""
OLDEST_CONFIGURATION = b"shards/oldest"
"""Key under which a rebuilt shard controller stores its first configuration. It has no earlier
ones."""
RESERVED = ""
"""Registry entry for a group number that has been handed out, but that no group has claimed with
its identity yet."""
UNKNOWN = "unknown"
"""Registry entry for a group number that was used by a group without an identity, as in the data of
release 0.2. Only a group that already has a configuration or shards may claim this number."""
_KIND = 226


@register_message(_KIND)
class Registry(Record):
    """Random identities of a sharded store (`store`) and of each of its groups (`groups`, by
    number), including groups that have left.

    `conflict` is "", or the reason why groups must stop following this controller. `retired` has
    the identities of lost groups that were replaced.
    """

    store: str
    groups: dict[int, str]
    conflict: str = ""
    retired: tuple[str, ...] = ()

    def identity_of(self, group: int) -> str:
        """Return the identity of a group, or "" if none is recorded."""
        entry = self.groups.get(group, RESERVED)
        return "" if entry == UNKNOWN else entry

    def with_group(self, group: int, entry: str) -> Registry:
        """Return a copy of the registry in which group number `group` has this entry: an identity,
        `RESERVED` or `UNKNOWN`."""
        return self._replace(groups=dict(sorted({**self.groups, group: entry}.items())))


def new_identity(random_bytes: Callable[[int], bytes]) -> str:
    """Return a new random identity for a store or a group. `random_bytes` is a function such as
    `os.urandom`."""
    return random_bytes(8).hex()


def merge_registries(first: Registry, second: Registry) -> Registry:
    """Merge two records of the group identities of one store. Where they differ for a group number,
    a real identity wins over a placeholder, and a current identity over that of a replaced group.
    The field `conflict` of the result is empty."""
    retired = tuple(sorted({*first.retired, *second.retired}))

    def age(entry: str) -> tuple[bool, bool, bool]:
        return entry == RESERVED, entry == UNKNOWN, entry in retired

    groups = {
        group: min(first.groups.get(group, RESERVED), second.groups.get(group, RESERVED), key=age)
        for group in sorted(first.groups.keys() | second.groups.keys())
    }
    return Registry(first.store, groups, "", retired)


def encode_registry(registry: Registry) -> bytes:
    """Encode a registry of group identities as the value under which the shard controller stores
    it."""
    return encode(registry)[1]


def decode_registry(body: bytes) -> Registry:
    """Decode a stored registry. Raises DecodeError."""
    return decode_as(Registry, body)
