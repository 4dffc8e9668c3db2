"""Logs of release 0.4 with many segments, and today's logs in that release."""

from __future__ import annotations

import sys

import pytest
from releases.installation import CURRENT
from store_checks import stopped_and_checked
from support import ci_or_full, run

pytestmark = pytest.mark.processes

STARTS = ci_or_full(40, 300)
OPEN_LOG = """
import random, sys
from engine.storage.filesystem import LocalDirectory
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog

for _ in range(int(sys.argv[1])):
    folder, settings = LocalDirectory("store/1/log"), WalConfig(8192)
    log = WriteAheadLog.open(folder, settings, lambda: random.getrandbits(64))
    assert not log.findings and log.recovered[1].missing_until is None, log.findings
    entries = log.entries(1, 1, len(log.recovered[1].terms), 1 << 30)
    log.close()
assert any(b"the value" in entry.body for entry in entries)
"""
"""Opens a replica's log again and again, as its starts do."""


@pytest.mark.parametrize("release", ["0.4"])
def test_segments_of_many_starts_are_removed_and_the_log_stays_readable(installation, tmp_path):
    def succeed(version, *command):
        ran = run(list(command), env=installation.environment(version), cwd=tmp_path)
        assert ran.code == 0, ran
        return ran.out

    def segments():
        return len(list(tmp_path.glob("store/1/log/log-*")))

    kv = sys.executable, "-m", "engine_cmd.main", "kv"
    up, down = ("up", "--detach", "--dir", "store", "--replicas", "1"), ("down", "--cluster=store")
    with stopped_and_checked(tmp_path / "store"):
        succeed("0.4", *kv, *up)
        succeed("0.4", *kv, "put", "key", "the value", "--cluster=store")
        succeed("0.4", *kv, *down)
        succeed("0.4", sys.executable, "-c", OPEN_LOG, str(STARTS))
        assert segments() > STARTS
        installation.install(CURRENT)
        succeed(CURRENT, "sh", "-c", 'ulimit -n 256 && exec "$@"', "sh", *kv, *up)
        assert succeed(CURRENT, *kv, "get", "key", "--cluster=store").strip() == "the value"
        assert segments() == 1
        succeed(CURRENT, *kv, *down)
    succeed("0.4", sys.executable, "-c", OPEN_LOG, "1")
