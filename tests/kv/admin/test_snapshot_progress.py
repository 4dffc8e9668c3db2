"""Progress of a snapshot's transfer in `status` and in the metrics."""

from __future__ import annotations

import pytest
from web.sample_statuses import SEATS, status

from engine.kv.admin.metrics import ClusterSample, format_group_metrics
from engine.kv.admin.snapshot_progress import RECEIVED, TOTAL, progress_json
from engine_cmd.kv.admin import _status_line


@pytest.mark.parametrize(
    ("total", "text"), [(4 << 20, "1.0 MiB of 4.0 MiB (25 %)"), (0, "1.0 MiB so far")]
)
def test_transfer_is_shown(total: int, text: str) -> None:
    receiver = status(1, figures=((RECEIVED, 1 << 20), (TOTAL, total)))
    assert _status_line(SEATS[0], receiver).endswith(f", receives a snapshot: {text}")
    assert progress_json(receiver) == {"received_bytes": 1 << 20, "total_bytes": total or None}
    metrics = format_group_metrics({"": ClusterSample(SEATS[:2], {1: receiver, 2: status(2)}, {})})
    series = [line for line in metrics.splitlines() if line.startswith(f"engine_kv_{RECEIVED}")]
    assert series == [f'engine_kv_{RECEIVED}{{replica="1"}} {1 << 20}']
