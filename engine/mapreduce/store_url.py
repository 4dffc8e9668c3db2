"""URLs of the keys in a store, as input or output of a job: `kv://STORE?prefix=P&keys=DIR`.

STORE is the folder of a store (`kv://store`, `kv:///srv/store`) or its client endpoints
(`kv://tcp://a:7000,tcp://b:7000`, or `kv://a:7000,b:7000`); without it, `$ENGINE_CLUSTER` is used.
`keys` is a key folder or a token file for TCP, by default `$ENGINE_KEYS`. `%XX` stands for a byte.
"""

from __future__ import annotations

import os

from engine.errors import UsageError
from engine.record import Record
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.kv.client.store import Store

SCHEME = "kv://"


class StoreUrl(Record):
    """A parsed `kv://` URL, which means all keys with one prefix in a plain or sharded store."""

    cluster: str
    """Absolute path of the store's folder, or its client endpoints with commas between them."""
    prefix: bytes = b""
    keys: str | None = None

    def connect(self, timeout: float | None = 10.0) -> Store:
        """Return a client, which the caller closes. Raises NotFoundError if there is no store."""
        from engine.kv.client.store import Store

        return Store(self.cluster, timeout=timeout, token=self.keys)

    def __str__(self) -> str:
        """Return the URL in a form that does not depend on the working directory or on `keys`."""
        from urllib.parse import quote

        cluster = quote(os.fsencode(self.cluster), safe="/:,[]")
        query = f"?prefix={quote(self.prefix, safe='/:')}" if self.prefix else ""
        return SCHEME + cluster + query


def is_store_url(text: str) -> bool:
    """Return whether an INPUT or `--out` names a store."""
    return text.startswith(SCHEME)


def parse_store_url(text: str) -> StoreUrl:
    """Return the parts of a URL that begins with `kv://`. Raises UsageError."""
    from urllib.parse import unquote_to_bytes

    location, _, query = text.removeprefix(SCHEME).partition("?")
    parameters: dict[str, bytes] = {}
    for part in filter(None, query.split("&")):
        name, equals, value = part.partition("=")
        if name not in ("prefix", "keys") or not equals or name in parameters:
            raise UsageError(
                f"{text}: {part!r} is not valid here; write kv://STORE?prefix=PREFIX, "
                "optionally followed by &keys=DIR."
            )
        parameters[name] = unquote_to_bytes(os.fsencode(value))
    cluster = os.fsdecode(unquote_to_bytes(os.fsencode(location)))
    cluster = cluster or os.environ.get("ENGINE_CLUSTER", "")
    if not cluster:
        raise UsageError(f"{text} names no store; write kv://FOLDER, or set ENGINE_CLUSTER.")
    keys = os.fsdecode(parameters.get("keys", b"")) or os.environ.get("ENGINE_KEYS")
    prefix = parameters.get("prefix", b"")
    return StoreUrl(_absolute_cluster(cluster), prefix, os.path.abspath(keys) if keys else None)


def _absolute_cluster(cluster: str) -> str:
    if "://" in cluster:
        return cluster
    addresses = [address.rpartition(":") for address in cluster.split(",")]
    are_hosts = all(host and "/" not in host and port.isdecimal() for host, _, port in addresses)
    if are_hosts and not os.path.isdir(cluster):
        return ",".join(f"tcp://{host}:{port}" for host, _, port in addresses)
    return os.path.abspath(cluster)
