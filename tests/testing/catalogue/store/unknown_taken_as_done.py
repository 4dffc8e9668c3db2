"""Uploads rows in asyncio tasks, and takes an unknown outcome for a success. The twin repeats."""

import asyncio
import os

from store_program import IS_FAULTY, expect, native_client, retry

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.aio import AsyncStore


async def upload(store, numbers):
    while numbers:
        try:
            await store.put(f"row/{numbers[-1]}", "data")
        except ConnectionFailed:
            continue
        except OutcomeUnknown:
            if not IS_FAULTY:
                continue
        numbers.pop()


async def main():
    async with AsyncStore(os.environ["ENGINE_CLUSTER"]) as store:
        await asyncio.gather(*[upload(store, [*range(first, 18, 3)]) for first in range(3)])


asyncio.run(main())
expect(retry(native_client().count), 18)
