"""Commands that iterate over many keys: SCAN, KEYS, DBSIZE.

A cursor is a random number that stands for the key at which the scan continues. Only this gateway
knows it, and forgets it after a while; in another gateway or process it is unknown. Keys are read
in order, shard by shard, so a key that exists during the whole scan is returned exactly once, even
if its shard moves.
"""

from __future__ import annotations

import os
import re
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from engine.kv import commands
from engine.redis.commands.key_pages import KeyPage, KeyPosition, count_keys, read_keys
from engine.redis.commands.strings import parse_integer
from engine.redis.replies import SYNTAX_ERROR, CommandError, EncodedReply, check_limit

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

CURSORS_MAX = 1 << 14
"""Maximum number of open scans; beyond it, the oldest cursor is forgotten."""
GREATEST_CURSOR = (1 << 53) - 1
"""Greatest integer that clients in JavaScript can parse exactly."""
COUNT_MAX = 1000
PATTERN_BYTES_MAX = 4096
SCAN_PAGES_MAX = 32
"""Maximum number of shards that one SCAN reads while it has found fewer keys than requested."""
KEYS_PAGE_SIZE = 1000
KEYS_SCANNED_MAX = 100_000
KEYS_FOUND_MAX = 20_000


class ScanCommands:
    """Runs the commands in `commands`. They raise CommandError."""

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
        count_keys(parts, partial(self._gateway.finish_command, client))

    # --- SCAN ------------------------------------------------------------------------------------

    def _scan(self, client: Client, args: Sequence[bytes]) -> None:
        if not args[1].isdigit() or len(args[1]) > 20:
            raise CommandError("ERR invalid cursor")
        pattern, count, strings_wanted = self._parse_options(args)
        left, bounds, position = min(count, COUNT_MAX), key_bounds(pattern), self._find(args[1])
        found: list[bytes] = []
        pages = 0

        def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
            nonlocal left, pages
            if not isinstance(page, KeyPage):
                self._gateway.finish_command(client, page)
                return
            found.extend(matching_keys(pattern, page.keys) if strings_wanted else [])
            left, pages = left - len(page.keys), pages + 1
            if page.following and page.ends_part and left > 0 and pages < SCAN_PAGES_MAX:
                read_keys(page.following, bounds, left, on_page)
                return
            cursor = self._new_cursor(page.following) if page.following else 0
            self._gateway.finish_command(client, [b"%d" % cursor, found])

        client.busy = True
        read_keys(position, bounds, left, on_page)

    def _parse_options(self, args: Sequence[bytes]) -> tuple[bytes, int, bool]:
        """Return the pattern, the count, and whether strings are wanted."""
        pattern, count, strings_wanted = b"*", 10, True
        for index in range(2, len(args), 2):
            option = args[index].upper()
            if option not in (b"MATCH", b"COUNT", b"TYPE") or index + 1 == len(args):
                raise SYNTAX_ERROR
            value = args[index + 1]
            if option == b"MATCH":
                pattern = check_pattern(value)
            elif option == b"TYPE":
                strings_wanted = value.lower() == b"string"
            else:
                count = parse_integer(value)
                if count < 1:
                    raise SYNTAX_ERROR
        return pattern, count, strings_wanted

    def _find(self, cursor: bytes) -> KeyPosition:
        """Return the position of a cursor. Raises CommandError."""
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
        bounds = key_bounds(pattern)
        found: list[bytes] = []
        scanned = 0

        def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
            nonlocal scanned
            if not isinstance(page, KeyPage):
                self._gateway.finish_command(client, page)
                return
            scanned += len(page.keys)
            found.extend(matching_keys(pattern, page.keys))
            if scanned > KEYS_SCANNED_MAX or len(found) > KEYS_FOUND_MAX:
                limits = f"more than {KEYS_SCANNED_MAX} keys, or {KEYS_FOUND_MAX} matches"
                self._gateway.finish_command(client, CommandError(f"ERR {limits}: use SCAN"))
            elif page.following and not client.stream.closed:
                read_keys(page.following, bounds, KEYS_PAGE_SIZE, on_page)
            else:
                self._gateway.finish_command(client, found)

        client.busy = True
        position = KeyPosition(self._gateway.store.scanned_parts())
        read_keys(position, bounds, KEYS_PAGE_SIZE, on_page)


def key_bounds(pattern: bytes) -> tuple[bytes, bytes]:
    """Return the first key and the end of the range that contains all matching keys."""
    prefix = GLOB_CHARACTER.split(pattern, maxsplit=1)[0]
    if prefix == pattern:
        return prefix, commands.next_key(prefix)
    return prefix, commands.prefix_end(prefix) if prefix else b""


def check_pattern(pattern: bytes) -> bytes:
    """Return the pattern. Raises CommandError if it is too long: no key could match, and matching
    would be slow."""
    check_limit("a pattern may have", len(pattern), PATTERN_BYTES_MAX, "bytes")
    return pattern


def matching_keys(pattern: bytes, keys: Sequence[bytes]) -> list[bytes]:
    """Return the keys that match; all of them must be within `key_bounds`."""
    if pattern[-1:] == b"*" and not GLOB_CHARACTER.search(pattern[:-1]):
        return list(keys)
    return [key for key in keys if glob_matches(pattern, key)]


def glob_matches(pattern: bytes, key: bytes) -> bool:
    """Return whether a key matches a Redis glob: * ? [a-z] [^x] and backslashes.

    The time is at most proportional to the product of both lengths, whatever the pattern.
    """
    return _compile_glob(pattern).fullmatch(key) is not None


GLOB_CHARACTER = re.compile(rb"[*?\[\\]")


@lru_cache(16)
def _compile_glob(pattern: bytes) -> re.Pattern[bytes]:
    """Translate a glob into a regular expression.

    What is between two stars is searched for in an atomic group: its first match is the best one,
    and no other is tried.
    """
    parts = [b""]
    index = 0
    while index < len(pattern):
        byte = pattern[index : index + 1]
        index += 1
        if byte == b"*":
            parts.append(b"")
        elif byte == b"?":
            parts[-1] += b"."
        elif byte == b"[":
            character_class, index = _parse_character_class(pattern, index)
            parts[-1] += character_class
        else:
            if byte == b"\\" and index < len(pattern):
                byte = pattern[index : index + 1]
                index += 1
            parts[-1] += re.escape(byte)
    first, *middle = parts
    if middle:
        last = middle.pop()
        first += b"".join([b"(?>.*?%b)" % part for part in middle]) + b".*" + last
    return re.compile(first, re.DOTALL)


def _parse_character_class(pattern: bytes, index: int) -> tuple[bytes, int]:
    """Return the regular expression of a character class, and the position behind it."""
    inverted = pattern[index : index + 1] == b"^"
    index += inverted
    listed = b""
    while index < len(pattern) and pattern[index] != ord("]"):
        low = high = pattern[index]
        if low == ord("\\") and index + 1 < len(pattern):
            index += 1
            low = high = pattern[index]
        elif pattern[index + 1 : index + 2] == b"-" and index + 2 < len(pattern):
            index += 2
            low, high = sorted((low, pattern[index]))
        listed += b"\\x%02x-\\x%02x" % (low, high)
        index += 1
    if not listed:
        return b"." if inverted else b"(?!)", index + 1
    return b"[%b%b]" % (b"^" * inverted, listed), index + 1
