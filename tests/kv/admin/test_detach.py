"""Output of `engine kv up --detach` while it waits."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from engine_cmd.kv import detach as kv_detach


@pytest.mark.parametrize(
    ("last", "as_json", "serves"),
    [
        ("engine kv status --cluster s", False, True),
        ('{"dir": "/s", "replicas": []}', True, True),
        ('{"error": "No leader.", "exit_code": 4}', True, False),
    ],
    ids=["words", "json", "error"],
)
def test_messages_go_to_stderr_and_results_to_stdout(
    last: str, as_json: bool, serves: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = tmp_path / "up.log"
    log.write_text("engine: no leader yet, after 5 s: replica 1 loads\n")
    read, write = os.pipe()
    with open(read, "rb") as results, open(log, "rb") as messages:
        with open(write, "w") as keeper:
            keeper.write(f"{last}\n")
        assert kv_detach._forward_until_serving(results, messages, as_json) is serves
    assert capsys.readouterr() == (f"{last}\n", log.read_text())
