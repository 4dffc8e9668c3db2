"""Commands that iterate over many keys: SCAN, KEYS, DBSIZE.

A cursor is a random number that stands for the key at which the scan continues. It is valid only in
the gateway that issued it, and only for a while. Keys are read in order, shard by shard, so a key
that exists during the whole scan is returned exactly once, even if its shard moves.
"""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from engine.kernels.flat_replies import encode_items
from engine.kv.containers import KIND_NAMES
from engine.redis.commands.key_pages import KeyPage, KeyPosition, count_keys, read_keys
from engine.redis.databases import key_prefix, key_ranges
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.datatypes.patterns import check_pattern, key_bounds, matching_keys
from engine.redis.replies import (
    REPLY_BYTES_MAX,
    REPLY_TOO_LONG,
    SYNTAX_ERROR,
    CommandError,
    EncodedReply,
)

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

CURSORS_MAX = 1 << 14
"""Maximum number of open scans; beyond it, the oldest cursor is forgotten."""
GREATEST_CURSOR = (1 << 53) - 1
"""Greatest integer that clients in JavaScript can parse exactly."""
COUNT_MAX = 1000
SCAN_PAGES_MAX = 32
"""Maximum number of shards that one SCAN reads while it has found fewer keys than requested."""
KEYS_PAGE_SIZE = 2000


class ScanCommands:
    """SCAN, KEYS and DBSIZE in one gateway, with the open scan cursors. `commands` maps each
    command name to its handler, which may raise CommandError."""

    def __init__(self, gateway: CommandGateway) -> None:
        self._gateway = gateway
        self._cursors: OrderedDict[int, KeyPosition] = OrderedDict()
        self.commands: dict[str, Callable[[Client, Sequence[bytes]], None]] = {
            "scan": self._scan,
            "keys": self._keys,
            "dbsize": self._dbsize,
        }

    def _dbsize(self, client: Client, _: Sequence[bytes]) -> None:
        client.busy = True
        parts = self._gateway.store.scanned_parts()
        count_keys(
            parts, key_ranges(client.database), partial(self._gateway.finish_command, client)
        )

    # --- SCAN ------------------------------------------------------------------------------------

    def _scan(self, client: Client, args: Sequence[bytes]) -> None:
        if not args[1].isdigit() or len(args[1]) > 20:
            raise CommandError("ERR invalid cursor")
        pattern, count, kind = self._parse_options(args)
        left, position = min(count, COUNT_MAX), self._find(args[1])
        bounds = key_ranges(client.database, *key_bounds(pattern))
        found: list[bytes] = []
        pages = 0

        def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
            nonlocal left, pages
            if not isinstance(page, KeyPage):
                self._gateway.finish_command(client, page)
                return
            found.extend(_matching(client, pattern, page, kind))
            left, pages = left - len(page.keys), pages + 1
            if page.following and page.ends_part and left > 0 and pages < SCAN_PAGES_MAX:
                read_keys(page.following, bounds, left, on_page)
                return
            cursor = self._new_cursor(page.following) if page.following else 0
            self._gateway.finish_command(client, [b"%d" % cursor, found])

        client.busy = True
        read_keys(position, bounds, left, on_page)

    def _parse_options(self, args: Sequence[bytes]) -> tuple[bytes, int, bytes | None]:
        """Parse the options of SCAN, and return the values of MATCH, COUNT and TYPE. The last is
        None if it is not given. Raises CommandError."""
        pattern, count, kind = b"*", 10, None
        for index in range(2, len(args), 2):
            option = args[index].upper()
            if option not in (b"MATCH", b"COUNT", b"TYPE") or index + 1 == len(args):
                raise SYNTAX_ERROR
            value = args[index + 1]
            if option == b"MATCH":
                pattern = check_pattern(value)
            elif option == b"TYPE":
                kind = value.lower()
            else:
                count = parse_integer(value)
                if count < 1:
                    raise SYNTAX_ERROR
        return pattern, count, kind

    def _find(self, cursor: bytes) -> KeyPosition:
        """Return the position at which the scan with this cursor continues; cursor 0 starts a new
        scan. Raises CommandError if this gateway does not know the cursor."""
        if not int(cursor):
            return KeyPosition(self._gateway.store.scanned_parts())
        position = self._cursors.get(int(cursor))
        if position is None:
            raise CommandError(
                "ERR invalid cursor: this replica does not have it (any more); restart with 0"
            )
        return position

    def _new_cursor(self, position: KeyPosition) -> int:
        cursor = 1 + int.from_bytes(os.urandom(8)) % GREATEST_CURSOR
        self._cursors[cursor] = position
        if len(self._cursors) > CURSORS_MAX:
            self._cursors.popitem(last=False)
        return cursor

    # --- KEYS ------------------------------------------------------------------------------------

    def _keys(self, client: Client, args: Sequence[bytes]) -> None:
        pattern = check_pattern(args[1])
        bounds = key_ranges(client.database, *key_bounds(pattern))
        found: list[bytes] = []
        count = size = 0

        def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
            nonlocal count, size
            if not isinstance(page, KeyPage):
                self._gateway.finish_command(client, page)
                return
            keys = _matching(client, pattern, page, None)
            found.append(encode_items(keys, False) or b"")
            count, size = count + len(keys), size + len(found[-1])
            header = b"*%d\r\n" % count
            if size > REPLY_BYTES_MAX - len(header):
                self._gateway.finish_command(client, CommandError(f"{REPLY_TOO_LONG}: use SCAN"))
            elif page.following and not client.stream.closed:
                read_keys(page.following, bounds, KEYS_PAGE_SIZE, on_page)
            else:
                self._gateway.finish_command(client, EncodedReply(b"".join([header, *found])))

        client.busy = True
        position = KeyPosition(self._gateway.store.scanned_parts())
        read_keys(position, bounds, KEYS_PAGE_SIZE, on_page)


def _matching(client: Client, pattern: bytes, page: KeyPage, kind: bytes | None) -> list[bytes]:
    """Return the keys of a page that match the glob pattern and, if `kind` is given, have that
    type. The prefix of the client's database is removed from them."""
    start, rows = len(key_prefix(client.database)), zip(page.keys, page.kinds, strict=True)
    keys = [key[start:] for key, own in rows if kind in (None, KIND_NAMES[own].encode())]
    return matching_keys(pattern, keys)
