"""Fixtures of the MIT labs' tests, which can test any servers: `pytest -m viewservice --impl
module:factory`.

Each lab's module describes, as a Protocol, what its tests need: a context manager, created by
`factory(folder, seed)`, that starts and attacks servers. The default is this project's adapter,
`adapter_LAB.py`.

For `2A` to `2D` and `rsm`, the call is `factory(folder, seed, servers, **options)`, and the result
is a subclass of `Tester` in `raft/raft_common.py`; `rsm` also uses `submit`, as in `ProcessLab`.
The options are `unreliable`, `snapshots` (one every ten commands), `delay` and `disk` (hints, in
nanoseconds), and a `threading.Event` that is set when the test no longer waits. These tests run in
parallel threads. The labs' time limits apply, and a leader must stay until the test deposes it,
unless your `Tester` has `punctual = False`.

For the labs of the store, the result has the interface of `Lab` in `kv/kv_lab.py`. Tests that need
engine's own programs or the simulator are skipped.

To inject network faults, pass your connections through `engine.testing.chaos.proxy`. Its method
`Proxy.link(source, destination, address)` returns the address to which the source must connect. It
relays any ZeroMQ stream, but tells handshakes from other messages only in the format of
`engine.wire.envelope`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest
from lab_runner import load_factory

Factory = Callable[[Path, int], AbstractContextManager[Any]]


@pytest.fixture
def lab(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """Return the servers of the test's lab, with a folder and a seed of the test's own."""
    with factory_of(request)(tmp_path, seed_of(request.node.name)) as made:
        yield made


@pytest.fixture
def needs(lab: Any) -> Callable[..., None]:
    """Skip a test that needs more than the lab's own tests, if the servers lack it:
    `needs("method", ...)`."""

    def check(*names: str) -> None:
        missing = [name for name in names if not hasattr(lab, name)]
        if missing:
            pytest.skip(f"these servers offer no {', '.join(missing)}")

    return check


@pytest.fixture(scope="module")
def lasting_lab(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Any]:
    """Return servers that all tests of a module share, each continuing from the state of the
    previous one."""
    folder = tmp_path_factory.mktemp("lab")
    with factory_of(request)(folder, seed_of(request.node.name)) as made:
        yield made


def factory_of(request: pytest.FixtureRequest) -> Factory:
    """Return the factory given by `--impl`, or the default one."""
    name = Path(request.path).stem.removeprefix("test_")
    return load_factory(request.config, f"labs.{request.path.parent.name}.adapter_{name}:make")


def seed_of(name: str) -> int:
    """Return a seed that is the same in every run."""
    return zlib.crc32(name.encode())
