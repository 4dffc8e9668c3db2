"""Commands for all keys: FLUSHALL, FLUSHDB, RANDOMKEY, and the number of keys in a slot."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from engine.kernels.request_frames import slot_of
from engine.kv import commands
from engine.kv.commands import OK, SLOTS, TOO_MANY
from engine.kv.messages import WRITE
from engine.redis.commands.connection_commands import run_connection_command
from engine.redis.commands.key_pages import KeyPage, KeyPosition, ranges_within, read_keys
from engine.redis.databases import key_prefix, key_ranges
from engine.redis.datatypes.arguments import parse_integer
from engine.redis.replies import SYNTAX_ERROR, CommandError, EncodedReply, SimpleString, store_error

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway
    from engine.redis.net.networking import Client

Args = Sequence[bytes]

PAGE_SIZE = 1000
ALL_KEYS = [(b"", b"")]


def flush(gateway: CommandGateway, client: Client, args: Args) -> None:
    """Run FLUSHALL or FLUSHDB. Keys are deleted page by page, so that no log entry blocks the
    replicas for long.

    Each deletion covers the whole key range up to the next page, so a shard with at most one page
    of keys is emptied atomically. ASYNC waits like SYNC, since later commands must not see the
    keys.
    """
    if len(args) > 2 or (len(args) == 2 and args[1].upper() not in (b"ASYNC", b"SYNC")):
        raise SYNTAX_ERROR
    ranges = ALL_KEYS if args[0].lower() == b"flushall" else key_ranges(client.database)

    def read(position: KeyPosition | None) -> None:
        if position is None:
            gateway.finish_command(client, SimpleString("OK"))
        else:
            read_keys(position, ranges, PAGE_SIZE, lambda page: delete(position, page))

    def delete(position: KeyPosition, page: KeyPage | CommandError | EncodedReply) -> None:
        if not isinstance(page, KeyPage):
            gateway.finish_command(client, page)
        elif page.keys:
            end = b"" if page.ends_part else commands.next_key(page.keys[-1])
            deletions = [
                (commands.DELETE_RANGE, *one) for one in ranges_within(ranges, position.key, end)
            ]
            part = position.parts[position.part]
            part.call(WRITE, deletions, partial(on_deleted, position, page))
        else:
            read(page.following)

    def on_deleted(
        position: KeyPosition, page: KeyPage, responses: list[Any] | EncodedReply
    ) -> None:
        if isinstance(responses, EncodedReply):
            gateway.finish_command(client, responses)
        elif (worst := max(responses))[0] == TOO_MANY:
            # Other clients have added too many keys to the range since it was read.
            read(position)
        elif worst[0] != OK:
            gateway.finish_command(client, CommandError(store_error(worst)))
        else:
            read(page.following)

    client.busy = True
    read(KeyPosition(gateway.store.scanned_parts()))


def random_key(gateway: CommandGateway, client: Client, _: Args) -> None:
    """Run RANDOMKEY: pick a random shard that has keys, and reply with a random one of its lowest
    keys. Only one page of keys is read, so the choice is not uniform."""
    parts = list(gateway.store.scanned_parts())
    random.shuffle(parts)
    ranges, start = key_ranges(client.database), len(key_prefix(client.database))

    def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
        if not isinstance(page, KeyPage):
            gateway.finish_command(client, page)
        elif page.keys or page.following is None:
            gateway.finish_command(client, random.choice(page.keys)[start:] if page.keys else None)
        else:
            read_keys(page.following, ranges, PAGE_SIZE, on_page)

    client.busy = True
    read_keys(KeyPosition(parts), ranges, PAGE_SIZE, on_page)


def cluster(gateway: CommandGateway, client: Client, args: Args) -> None:
    """Run CLUSTER. In a sharded store, the subcommand COUNTKEYSINSLOT is handled here, since it has
    to read all keys of a shard. The other subcommands are answered at once."""
    if not gateway.store.is_sharded or args[1].upper() != b"COUNTKEYSINSLOT" or len(args) != 3:
        gateway.reply(client, run_connection_command(gateway, client, "cluster", args))
        return
    slot, total = parse_integer(args[2]), 0
    if not 0 <= slot < SLOTS:
        raise CommandError("ERR Invalid slot")

    def on_page(page: KeyPage | CommandError | EncodedReply) -> None:
        nonlocal total
        if not isinstance(page, KeyPage):
            gateway.finish_command(client, page)
            return
        total += [slot_of(key) for key in page.keys].count(slot)
        if page.following is None:
            gateway.finish_command(client, total)
        else:
            read_keys(page.following, ALL_KEYS, PAGE_SIZE, on_page)

    client.busy = True
    part = gateway.store.part(gateway.store.shard_of_slot(slot))
    read_keys(KeyPosition([part]), ALL_KEYS, PAGE_SIZE, on_page)


COMMANDS: dict[str, Callable[[CommandGateway, Client, Args], None]] = {
    "flushall": flush,
    "flushdb": flush,
    "randomkey": random_key,
    "cluster": cluster,
}
