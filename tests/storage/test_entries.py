"""Records of the replicated log: order of log ends, and no imports with I/O."""

from __future__ import annotations

import subprocess
import sys

from engine.storage.entries import Entry, LogEnd


def test_positions_compare_by_term_first() -> None:
    """Section 5.4.1: the later term, and of equal terms the longer log."""
    order = [LogEnd(0, 0), LogEnd(1, 9), LogEnd(2, 3), LogEnd(2, 4), LogEnd(3, 1)]
    assert sorted({*order}) == order
    assert max(order) == LogEnd(3, 1)
    assert LogEnd(2, 3) >= LogEnd(2, 3) > LogEnd(1, 100)


def test_entry_can_be_sent_as_message_field() -> None:
    entry = Entry(3, 1, 0, b"body")
    assert tuple(entry) == (3, 1, 0, b"body")
    assert entry.body == b"body"


def test_importing_entries_loads_no_io_modules() -> None:
    """The module needs nothing from the operating system."""
    program = (
        "import sys; before = set(sys.modules); import engine.storage.entries;"
        "print(sorted(name for name in set(sys.modules) - before if name.startswith('engine')))"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert ran.stdout.strip() == str(
        [
            "engine",
            "engine.kernels",
            "engine.kernels.cython_support",
            "engine.kernels.records",
            "engine.record",
            "engine.static_typing",
            "engine.storage",
            "engine.storage.entries",
        ]
    )
