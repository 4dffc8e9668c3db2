"""`engine disk serve` under any schedule, and the final checks of a lab on real processes."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
from labs.shards.diskv_lab import DiskLab, Values, lose_each_disk

from engine.errors import EngineError

pytestmark = pytest.mark.processes


def test_replicas_recover_from_lost_disks(checked: Any, tmp_path: Path) -> None:
    """Each replica loses its disk in turn, so at the end all data has been copied."""
    lab = checked(DiskLab(tmp_path, 1, controllers=1))
    lose_each_disk(lab, Values(lab), lab.members[1])


def test_final_checks_find_a_crash_and_a_lost_write(tmp_path: Path) -> None:
    def run() -> None:
        clerk = lab.clerk()
        clerk.put("k", "v")
        clerk.store.delete("k")  # not recorded
        assert not clerk.get("k")
        process = lab.group.cluster.node(lab.names[1]).process
        process.send_signal(signal.SIGSEGV)
        process.wait()
        with pytest.raises(AssertionError, match="k: 2 operations are"):
            lab.finish()

    lab = DiskLab(tmp_path, 1, replicas=1, controllers=1)
    with pytest.raises(EngineError, match="exited by itself, code -11"), lab:
        run()
