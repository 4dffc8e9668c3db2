"""Fixtures of the client suite. A test with `store` or `connect` runs for both clients and the
`USUAL` deployments; one with only `deployment` or `blocking_store` runs for these deployments."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial
from typing import Any

import pytest
from kv.client_suite.adapter import LoopThread
from kv.client_suite.deployments import DEPLOYMENTS, Deployment
from support import WATCHDOG, ci_or_full

from engine.kv.aio import AsyncStore
from engine.kv.client import Store

USUAL = ci_or_full(("plain_folder", "sharded_file"), DEPLOYMENTS)


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Deployment]]:
    """Return a function that starts a deployment at its first use."""
    with ExitStack() as stack:
        new_root = partial(tmp_path_factory.mktemp, "c")
        yield cache(lambda name: stack.enter_context(DEPLOYMENTS[name](new_root())))


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.processes) for name in USUAL])
def deployment(request: pytest.FixtureRequest, started: Callable[[str], Deployment]) -> Deployment:
    return started(request.param)


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request: pytest.FixtureRequest, deployment: Deployment) -> Iterator[Callable[..., Any]]:
    """Return a function that takes the options of `Store` and returns a client, which is closed
    after the test."""
    with ExitStack() as stack:
        loop = stack.enter_context(LoopThread()) if request.param == "asyncio" else None

        def new_client(cluster: str = deployment.cluster, **options: Any) -> Any:
            options.setdefault("timeout", WATCHDOG)
            if loop is None:
                return stack.enter_context(Store(cluster, **options))
            return stack.enter_context(loop.call(AsyncStore, cluster, **options))

        yield new_client


@pytest.fixture
def store(connect: Callable[..., Any]) -> Any:
    """Return a `Store`, or an `AsyncStore` that looks like one."""
    return connect()


@pytest.fixture
def blocking_store(deployment: Deployment) -> Iterator[Store]:
    with Store(deployment.cluster, timeout=WATCHDOG) as store:
        yield store


@pytest.fixture
def prefix() -> str:
    """Return a prefix that no other test uses. Its keys are spread over the shards."""
    return f"{uuid.uuid4().hex[:12]}/"


@pytest.fixture
def tag(prefix: str) -> str:
    """Return a prefix that no other test uses, whose keys share a shard."""
    return f"{{{prefix}}}"
