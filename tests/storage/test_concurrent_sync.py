"""`sync_together` makes all of its files durable, and reports the one that failed."""

import os
import sys

import pytest
from support import power_or_skip, run

from engine.storage.concurrent_sync import THREADS_MAX, sync_together
from engine.testing.chaos.power_loss.controller import PowerLoss

FILES = 2 * THREADS_MAX + 1
PROGRAM = f"""
import os, sys
from engine.storage.concurrent_sync import sync_together

paths = [os.path.join(sys.argv[1], str(number)) for number in range({FILES})]
for path in paths:
    with open(path, "w") as file:
        file.write(path)
sync_together([*paths, sys.argv[1]])
"""


def run_program(folder, power):
    environment = {**os.environ, **power.environment()}
    return run([sys.executable, "-c", PROGRAM, str(folder)], env=environment)


def test_files_and_names_survive_power_loss(tmp_path):
    with power_or_skip(), PowerLoss(tmp_path) as power:
        assert run_program(tmp_path, power).code == 0
        power.apply("all")
    assert [path.read_text() == str(path) for path in tmp_path.iterdir()] == [True] * FILES


def test_failed_sync_is_raised_with_its_path(tmp_path):
    with power_or_skip(), PowerLoss(tmp_path) as power:
        power.fail_sync(skip=3, times=1)
        assert f"Input/output error: '{tmp_path}/" in run_program(tmp_path, power).err


def test_missing_file_leaves_no_descriptor_open(tmp_path):
    before = os.listdir("/dev/fd")
    with pytest.raises(FileNotFoundError):
        sync_together([str(tmp_path), str(tmp_path / "missing")])
    assert len(os.listdir("/dev/fd")) <= len(before)
