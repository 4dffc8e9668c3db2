"""Random stalls, as on a busy computer: `pytest --stalls` stops the processes of the run.

A test that fails only with stalls has a deadline or a race, or has found a bug that needs one.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

STALL_SECONDS = 1.3
"""More than the longest election timeout of a local store."""
PAUSE_SECONDS_MAX = 3.0
ALL_SHARE = 0.1
"""Share of the stalls that stop all processes; the others stop a quarter of them."""


@contextmanager
def random_stalls() -> Iterator[list[int]]:
    """Stall descendants of this process during the block. The list gets each stall's size."""
    sizes: list[int] = []
    done, known = threading.Event(), set[psutil.Process]()

    def run() -> None:
        while not done.wait(random.uniform(0, PAUSE_SECONDS_MAX)):
            # A process stays known when its parent ends, as that of a detached store does.
            known.update(psutil.Process().children(recursive=True))
            known.difference_update([process for process in known if not process.is_running()])
            share = 1.0 if random.random() < ALL_SHARE else 0.25
            stopped = [one for one in known if random.random() < share and _stop(one)]
            time.sleep(STALL_SECONDS)
            for process in stopped:
                _resume(process)
            sizes.extend([len(stopped)] if stopped else [])

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield sizes
    finally:
        done.set()
        thread.join()


def _stop(process: psutil.Process) -> bool:
    """Stop a process, unless a test has done so, or a shell would take it for a suspended job."""
    with suppress(psutil.Error, OSError):
        # `process.terminal()` knows only the terminals that existed at its first call.
        fields = Path(f"/proc/{process.pid}/stat").read_bytes().rpartition(b")")[2].split()
        in_own_terminal = int(fields[4]) and os.getsid(process.pid) != os.getsid(0)
        if process.status() != psutil.STATUS_STOPPED and not in_own_terminal:
            process.suspend()
            return True
    return False


def _resume(process: psutil.Process) -> None:
    """Resume a process, unless a test has sent SIGSTOP meanwhile, which is then pending."""
    with suppress(psutil.Error, OSError):
        status = Path(f"/proc/{process.pid}/status").read_text()
        pending = int(status.partition("ShdPnd:")[2].split()[0], 16)
        if not (pending >> signal.SIGSTOP - 1 & 1 and "State:\tT" in status):
            process.resume()
