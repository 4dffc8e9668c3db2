"""Refused connections: both clients report the same reason."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.kv.aio import AsyncStore
from engine.kv.client import operations
from engine.kv.client.store import Store
from engine.kv.messages import WRITE, ClientRequest, GetTime, Time
from engine.sansio import Received
from engine.wire.listener import Listener


@contextmanager
def listener(address: str, *roles: str) -> Iterator[list[Any]]:
    """Run a listener that accepts these roles and answers `GetTime`; yield the other messages it
    receives."""
    received: list[Any] = []
    stop = Event()

    def serve() -> None:
        with Listener(address, roles=roles) as listener:
            while not stop.is_set():
                for event in listener.poll(100, 1 << 20):
                    if type(event) is Received and type(event.message) is GetTime:
                        listener.send(event.link, Time(1, event.message.number, 5))
                    elif type(event) is Received:
                        received.append(event.message)
                stop.wait(0.005)

    thread = Thread(target=serve)
    thread.start()
    try:
        yield received
    finally:
        stop.set()
        thread.join()


def error_of(call: Callable[[], Any]) -> EngineError:
    with pytest.raises(EngineError) as found:
        call()
    return found.value


def store_error(address: str) -> EngineError:
    with Store([address], timeout=WATCHDOG) as store:
        return error_of(lambda: store.put("k", "v"))


def async_store_error(address: str) -> EngineError:
    async def scenario() -> None:
        async with AsyncStore([address], timeout=WATCHDOG) as store:
            await store.put("k", "v")

    return error_of(lambda: asyncio.run(scenario()))


def test_sync_and_async_clients_report_same_refusal(tmp_path: Path) -> None:
    """They report it at once instead of waiting for the timeout."""
    address = f"ipc://{tmp_path}/a"
    with listener(address, "admin"):
        sync, other = store_error(address), async_store_error(address)
    assert type(sync) is type(other) is RefusedError
    assert str(sync) == str(other)
    assert "refused: Role 'client' with node -1 is not accepted here" in str(sync)


def test_failed_write_is_not_sent_later(tmp_path: Path) -> None:
    """After an error that means "not done", the caller may repeat the write or do without it."""
    address = f"ipc://{tmp_path}/a"
    with Store([address], timeout=WATCHDOG) as store:
        with listener(address, "admin"):
            error_of(lambda: store.put("k", "v"))
        with listener(address, "client") as received:

            def is_received() -> bool:
                with pytest.raises((ConnectionFailed, RefusedError)):
                    store.run(operations.get("k"), timeout=0.3)
                return bool(received)

            eventually(is_received, description="the read to arrive")
        assert [
            message
            for message in received
            if type(message) is ClientRequest and message.mode == WRITE
        ] == []


def test_refusal_fails_all_pending_requests(tmp_path: Path) -> None:
    """Every pending request fails with the refusal."""
    address = f"ipc://{tmp_path}/a"

    async def scenario() -> list[Any]:
        async with AsyncStore([address], timeout=WATCHDOG) as store:
            puts = [store.put(f"k{n}", "v") for n in range(50)]
            return await asyncio.gather(*puts, return_exceptions=True)

    with listener(address, "admin"):
        found = asyncio.run(scenario())
    assert {type(message) for message in found} == {RefusedError}
    assert not any(isinstance(message, OutcomeUnknown) for message in found)
