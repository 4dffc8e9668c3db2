"""Peak memory of a process, measured from outside."""

from __future__ import annotations

import subprocess
import sys

import pytest

from engine.runtime.system import peak_memory_of


@pytest.mark.skipif(sys.platform != "linux", reason="/proc is Linux's")
def test_peak_memory_remains_after_memory_is_freed() -> None:
    code = "x = bytearray(80 << 20); del x; print('ready', flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert 80 << 20 < peak_memory_of(process.pid) < 200 << 20
        process.kill()
    assert peak_memory_of(process.pid) == 0
