"""None as the end of a range selects one key, with a warning where that is a likely mistake."""

from __future__ import annotations

import asyncio
import warnings
from pathlib import Path
from typing import Any

import pytest
from kv.client_suite.deployments import Deployment
from support import WATCHDOG, engine

from engine.kv import commands
from engine.kv.aio import AsyncStore

ADVICE = 'pass b"" for a range without end'


def test_none_selects_one_key_with_one_warning(store: Any, prefix: str) -> None:
    first, second = f"{prefix}a".encode(), f"{prefix}b".encode()
    store.put_many({first: "", second: ""})
    calls = [
        (lambda: [found.key for found in store.range(first, None)], [first]),
        (lambda: [len(page.found) for page in store.pages(first, None)], [1]),
        (lambda: store.count(first, None), 1),
        (lambda: store.delete_range(first, None), 1),
    ]
    for call, expected in calls:
        with pytest.warns(UserWarning, match=ADVICE) as caught:
            assert call() == expected
        assert len(caught) == 1
    assert [found.key for found in store.prefix(prefix)] == [second]


def test_documented_uses_of_none_have_no_warning(store: Any, tag: str) -> None:
    with warnings.catch_warnings(action="error", category=UserWarning):
        revision = store.put(tag, "value")
        assert store.get(tag, revision=revision).value == b"value"
        assert store.page(tag, None).total == 1
        with store.watch(tag, None):
            assert store.txn([], [commands.delete_range(tag, None)]).succeeded


def test_warning_names_the_line_in_a_coroutine(deployment: Deployment, prefix: str) -> None:
    async def use() -> None:
        async with AsyncStore(deployment.cluster, timeout=WATCHDOG) as store:
            store.range(prefix, None)
            await store.count(prefix, None)
            await store.delete_range(prefix, None)

    with pytest.warns(UserWarning, match=ADVICE) as caught:
        asyncio.run(use())
    places = [(one.filename, one.lineno - use.__code__.co_firstlineno) for one in caught]
    assert places == [(__file__, 2), (__file__, 3), (__file__, 4)]


def test_warning_is_shown_by_default_outside_main(deployment: Deployment, tmp_path: Path) -> None:
    (tmp_path / "report.py").write_text(
        "from engine.kv.client import Store\n"
        f"with Store({str(deployment.cluster)!r}, timeout={WATCHDOG}) as store:\n"
        "    store.range('missing', None)\n"
    )
    ran = engine(code="import report", cwd=tmp_path)
    assert ran.code == 0
    assert "report.py:3: UserWarning" in ran.err
    assert ADVICE in ran.err
