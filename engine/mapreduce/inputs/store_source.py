"""Reads the keys of a store as a job's input: writes them to a file as they were at one revision,
or in a sharded store at one revision of each shard."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import IO, TYPE_CHECKING

from engine.errors import JobFailed
from engine.kv import commands
from engine.kv.client.kinds import key_text
from engine.kv.state.event_history import Compacted
from engine.mapreduce.store_url import StoreUrl

if TYPE_CHECKING:
    from engine.kv.client.operations import KeyValue

TIMEOUT_SECONDS = 30.0


def save_keys(url: StoreUrl, file: IO[bytes], *, as_pairs: bool) -> None:
    """Write the keys and values under a store URL to `file`, in key order, as encoded pairs or as
    lines. Raises JobFailed if they cannot be read as they were at one revision."""
    encode = _pair_encoder() if as_pairs else _encode_line
    bounds = url.prefix, commands.prefix_end(url.prefix)
    try:
        with url.connect(TIMEOUT_SECONDS) as store, closing(store.pages(*bounds)) as pages:
            for page in pages:
                file.writelines([encode(*_pair(row)) + b"\n" for row in page.found])
    except Compacted:
        raise JobFailed(
            f"{url} changes faster than its keys can be read at one revision; run the job when "
            "fewer of them are written, or on a store restored from a backup."
        ) from None


def _pair(found: KeyValue) -> tuple[bytes, bytes]:
    """Return the key and value of a row. Raises JobFailed if the key holds a Redis
    container, such as a list, and not a string."""
    if found.kind != "string":
        raise JobFailed(
            f"The key {key_text(found.key)} holds a {found.kind}, and a job reads only strings: "
            "choose a prefix without it, or read the output of `engine kv export`."
        )
    return found.key, found.value


def _encode_line(key: bytes, value: bytes) -> bytes:
    return (key + b" " + value).replace(b"\n", b" ")


def _pair_encoder() -> Callable[[bytes, bytes], bytes]:
    from engine.mapreduce.outputs.pair_files import pair_encoder

    encode = pair_encoder()
    return lambda key, value: encode(_as_text(key), _as_text(value))


def _as_text(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data
