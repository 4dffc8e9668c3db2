"""`engine kv get` of a hash, list, set, sorted set or stream."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterable

from engine.errors import RefusedError
from engine.kv.client import members
from engine.kv.client.kinds import key_text
from engine.kv.client.member_json import members_to_json
from engine.kv.client.members import Content
from engine.kv.client.operations import KeyValue
from engine.kv.client.reads import row_of
from engine.kv.client.store import Store
from engine.terminal import data_writer
from engine_cmd.flags import print_json
from engine_cmd.kv.client_flags import key_value_json


def read_container(
    flags: Namespace, store: Store, key: bytes, kind: str
) -> Content | KeyValue | None:
    """Read the members of a key that holds a container, such as a hash or a list. If another client
    has replaced or deleted the key meanwhile, return its new string value or None.

    Raises RefusedError with `--raw` or `--output`, or if the container has changed since
    `--revision`.
    """
    if flags.raw or flags.output is not None:
        raise RefusedError(
            f"The key {key_text(key)} holds a {kind}, which has no value to copy: leave out --raw "
            "and --output."
        )
    found = store.run_steps(members.read_key(key, local=flags.local))
    if flags.revision is not None:
        then = store.run(row_of(key, flags.revision, local=flags.local))
        if not isinstance(found, Content) or found.row != then:
            raise RefusedError(
                f"The {kind} {key_text(key)} has changed since that revision, and the store keeps "
                "no earlier members: leave out --revision."
            )
    return found


def print_container(flags: Namespace, found: Content) -> int:
    """Print the members of a container, and return the exit code."""
    kind = found.row.kind
    if flags.json:
        print_json(key_value_json(found.row) | members_to_json(kind, found.rows) | {"error": None})
    else:
        write = data_writer()
        for line in _lines(kind, found.rows):
            write(b"\t".join(line) + b"\n")
    return 0


def _lines(kind: str, rows: members.Rows) -> Iterable[Iterable[bytes]]:
    if kind == "hash":
        return rows.items()
    if kind == "zset":
        scores = members.scores(rows).items()
        return ((member, (b"%r" % score).removesuffix(b".0")) for member, score in scores)
    if kind == "stream":
        return ((name.encode(), *fields) for name, fields in members.stream_entries(rows))
    return zip(rows.values() if kind == "list" else rows)
