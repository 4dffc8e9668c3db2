"""`engine kv watch`: follow the changes of keys."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from engine_cmd.flags import (
    non_negative_int,
    print_json,
)
from engine_cmd.kv_client import (
    connect,
    json_text,
    key_parser,
    parse_flags,
)
from engine_cmd.kv_values import text_bytes

if TYPE_CHECKING:
    pass


def watch(argv: list[str]) -> int:
    """print the changes of a key until interrupted"""
    parser = key_parser("watch", "Print the changes of a key, one per line, until interrupted.")
    parser.flag("--prefix", "all keys with this prefix")
    help_text = "print events after this revision (default: the current one)"
    help_text += "; in a sharded store, use the `after` that --json prints"
    parser.option("--after", "REVISION", help_text, type=non_negative_int)
    parser.option("--limit", "N", "stop after N events", type=non_negative_int, default=0)
    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    flags = parse_flags(parser, argv)
    with connect(flags) as store:
        events = store.watch(text_bytes(flags.key), prefix=flags.prefix, after=flags.after)
        for count, event in enumerate(events, 1):
            kind = "delete" if event.deleted else "put"
            if flags.json:
                key, value = json_text(event.key), json_text(event.value)
                line = {"event": kind, "revision": event.revision, "key": key, "value": value}
                # As text, because many readers of JSON round large numbers.
                print_json({**line, "after": str(events.after)} if store.is_sharded else line)
            else:
                fields = (b"%d" % event.revision, kind.upper().encode(), event.key, event.value)
                sys.stdout.buffer.write(b"\t".join(fields) + b"\n")
                sys.stdout.flush()
            if count == flags.limit:
                break
    return 0


VERBS = (watch,)
