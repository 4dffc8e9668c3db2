"""Golden scripts for Raft groups.

`scenario_runner` describes their form, `raft.cluster` the commands, and `raft.text_format` the
output.
"""

from __future__ import annotations

from pathlib import Path

from raft.cluster import Cluster
from scenario_runner import check_golden, scenarios


@scenarios(__file__, at_least=60)
def test_scenario(path: Path) -> None:
    check_golden(path, Cluster())
