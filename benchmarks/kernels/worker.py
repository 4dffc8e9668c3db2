"""Process that runs the workloads with one build of engine. It answers each line `check NAME` or
`time NAME` on stdin with JSON."""

from __future__ import annotations

import gc
import json
import marshal
import os
import re
import sys
import tempfile
import time
import zlib
from pathlib import Path
from statistics import median

from engine.kernels import checksum
from kernels import checker, inputs, shuffle, store, words  # noqa: F401 (they register workloads)
from kernels.common import WORKLOADS, descriptor

SECONDS = 0.1
"""Duration of one measurement. It is long enough for two builds that share a core to alternate many
times."""


def check(name: str) -> int | None:
    """Return a checksum of the result and the output file, or None if the result is empty."""
    os.ftruncate(descriptor("out"), 0)
    result = WORKLOADS[name]()()
    try:
        data = marshal.dumps(result, 2)  # this version does not depend on reference counts
    except ValueError:
        data = repr(result).encode()
    return zlib.crc32(data + Path("out").read_bytes()) if result else None


def measure(name: str) -> float:
    """Repeat a workload, and return the median CPU time of a run."""
    end = time.monotonic() + SECONDS
    times = [time_once(name)]
    while time.monotonic() < end:
        times.append(time_once(name))
    return median(times)


def time_once(name: str) -> float:
    run = WORKLOADS[name]()
    begin = time.process_time()
    _result = run()  # it is freed after the measurement
    return time.process_time() - begin


def main(folder: str, pattern: str) -> None:
    names = sorted(name for name in WORKLOADS if re.search(pattern, name))
    if not names:
        raise SystemExit(f"No workload matches {pattern!r}; there are {', '.join(WORKLOADS)}.")
    gc.disable()
    print(json.dumps([str(Path(checksum.__file__).parent), names]), flush=True)
    with tempfile.TemporaryDirectory(dir=folder) as work:
        os.chdir(work)
        for action, name in map(str.split, sys.stdin):
            print(json.dumps({"check": check, "time": measure}[action](name)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
