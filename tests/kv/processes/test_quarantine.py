"""A replica whose state diverges from the others is detected and stops serving.

One of three replicas gets a `sitecustomize` module that makes it count one revision too many after
some entry. Only the comparison of state digests can detect that.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import Cluster, cluster
from support import WATCHDOG, ci_or_full, engine, eventually

from engine.kv.client.store import Store
from engine.kv.server.corruption_check import DIGEST_INTERVAL

pytestmark = pytest.mark.processes

INTERVAL = ci_or_full(256, DIGEST_INTERVAL)
DIVERGES_AT = 10
"""Revision far below the first comparison, because retries and elections add entries too."""
BROKEN = """
import sys

if "serve" in sys.argv:
    from engine.kv.server import corruption_check

    corruption_check.DIGEST_INTERVAL = {interval}

if "--dir" in sys.argv and sys.argv[sys.argv.index("--dir") + 1].endswith("/store/{number}"):
    from engine.kv.state.state_machine import KvStateMachine

    right = KvStateMachine.apply

    def wrong(self, body):
        if self.revision == {revision}:
            self.revision += 1
        return right(self, body)

    KvStateMachine.apply = wrong
"""


def break_replica(monkeypatch: pytest.MonkeyPatch, folder: Path, number: int) -> None:
    (folder / "site").mkdir()
    code = BROKEN.format(number=number, revision=DIVERGES_AT, interval=INTERVAL)
    (folder / "site" / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder / "site"))


def _process_exited(made: Cluster) -> bool:
    return "replica 2 ended with code 6" in made.supervisor.stderr()


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_diverged_replica_is_quarantined(
    leads: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any replica is detected at the next digest comparison, and can be replaced then."""
    break_replica(monkeypatch, tmp_path, 2)
    with cluster(tmp_path, *FIXED_TIMING) as made, Store(made.dir, timeout=WATCHDOG) as store:
        made.planted = "store/2 is in quarantine"
        ran = engine("kv", "member", "lead", "2" if leads else "1", "--cluster", made.dir)
        assert ran.code == 0, ran
        written = 0
        while not _process_exited(made) and written < 3 * INTERVAL:
            written += 1
            store.put("k", str(written))
        eventually(lambda: _process_exited(made), description="it to be found out")
        assert written >= DIVERGES_AT
        log = Path(made.dir, "2.log").read_text()
        assert f"{made.dir}/2 is in quarantine: the state after entry {INTERVAL}" in log
        assert Path(made.dir, "2", "quarantine").exists()
        found = store.get("k")
        assert found is not None
        assert found.value == str(written).encode()
        monkeypatch.delenv("PYTHONPATH")
        ran = engine("kv", "member", "replace", "2", "--cluster", made.dir)
        assert (ran.code, ran.out) == (0, "4\n"), ran
        store.put("k", "mended")
        assert made.supervisor.stderr().count("replica 2 ended") == 1, "it was not started again"
        eventually(lambda: made.pids().keys() == {1, 3, 4}, description="three again")
        ran = engine("kv", "hash", "--cluster", made.dir)
        assert ran.code == 0, ran
