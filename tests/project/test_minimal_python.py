"""engine works on a Python that was built without optional functions and modules."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from raw_redis_client import RawRedisClient, gateway_addresses
from support import engine, import_or_skip

pytestmark = pytest.mark.processes

SITE_CUSTOMIZE = """\
import os, signal, sys

for name in "memfd_create", "pidfd_open", "copy_file_range":
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
sys.modules.update(dict.fromkeys(["_bz2", "_ctypes", "_lzma", "_sqlite3", "_ssl", "_uuid"]))
"""


@pytest.fixture
def options(tmp_path: Path) -> dict[str, object]:
    """Return the options of `engine` that remove the optional parts from all its processes."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(SITE_CUSTOMIZE)
    (tmp_path / "text").write_text("a b a\n")
    return {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(tmp_path / "site")}}


def test_store_runs_a_lua_script(options: dict[str, object]) -> None:
    import_or_skip("lupa", "test")
    up = ["kv", "up", "--dir", "store", "--replicas", "1", "--detach", "--redis", "0", "--json"]
    ran = engine(*up, **options)
    try:
        assert ran.code == 0, ran.err
        with RawRedisClient(gateway_addresses(json.loads(ran.out))[1]) as client:
            assert client.call("eval", "return redis.call('incr', KEYS[1])", "1", "n") == b":1\r\n"
    finally:
        engine("kv", "down", "--cluster", "store", **options)


def test_workers_count_words(options: dict[str, object], tmp_path: Path) -> None:
    ran = engine("mr", "run", "wordcount", "text", "--out", "out", "--workers", "2", **options)
    assert ran.code == 0, ran.err
    lines = "".join(path.read_text() for path in tmp_path.glob("out/mr-out-*")).splitlines()
    assert sorted(lines) == ["a 2", "b 1"]


def test_command_names_the_missing_module(options: dict[str, object]) -> None:
    ran = engine("chaos", "--evidence", "chaos", "--seconds", "1", **options)
    assert ran.err.startswith("engine: This command needs the module ctypes, without which ")


def test_store_benchmark_needs_ssl_only_for_rediss(options: dict[str, object]) -> None:
    ran = engine("bench", "kv", "--no-html", "--redis", "rediss://localhost", **options)
    assert (ran.code, "has the module ssl" in ran.err) == (2, True)
