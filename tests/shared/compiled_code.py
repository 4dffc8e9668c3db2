"""Chooses whether the process of the tests runs the compiled modules, or their source.

Tests patch classes and plant bugs, which needs the source. The suites that patch nothing
set ENGINE_TEST_COMPILED=1, so that their clients are compiled as a user's are. Processes
that tests start always run compiled code. `conftest.py` imports this module before all of engine.
"""

import os
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import engine
from engine.interpreted import use_source

ROOT = Path(__file__).resolve().parents[2]
SOURCES = (ROOT / "ext/typed/modules.txt").read_text().split()

if os.environ.get("ENGINE_TEST_COMPILED") != "1":
    use_source()


def stale_sources():
    """Return the modules of a clone that were edited after they were compiled."""
    if Path(engine.__file__).resolve().parents[1] != ROOT:
        return []
    return [
        path
        for path in SOURCES
        if (compiled := (ROOT / path).with_suffix(EXTENSION_SUFFIXES[0])).exists()
        and compiled.stat().st_mtime + 1 < (ROOT / path).stat().st_mtime
    ]
