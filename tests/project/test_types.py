"""Planted mistakes that mypy must find with the project's settings."""

import shutil
import sys

import pytest
from code_rules import ROOT
from support import run

WRONG_USES = """from engine.rpc import RetryingCall
from engine.sansio import JobFinished, Received
def handle(received: Received, finished: JobFinished, call: RetryingCall[bool]) -> None:
    print(received.message.term)
    print(finished.result.size)
    call.finish("yes")
"""


def test_wrong_calls_in_cmd_and_wrong_uses_of_events_fail(tmp_path):
    pytest.importorskip("mypy")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copytree(ROOT / ".ci/types", tmp_path / ".ci/types", symlinks=True)
    real = [f"engine/{name}.py" for name in ("errors", "record", "rpc", "sansio", "static_typing")]
    for name, text in {
        **{name: (ROOT / name).read_text() for name in real},
        "engine/__init__.py": "",
        "engine/core.py": WRONG_USES,
        "cmd/callee.py": "def count(words: list[str]) -> None: ...",
        "cmd/caller.py": "from engine_cmd.callee import count\ncount(1)",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    ran = run([sys.executable, "-m", "mypy"], cwd=tmp_path)
    assert ran.code == 1
    assert 'caller.py:2: error: Argument 1 to "count" has incompatible type' in ran.out
    assert 'core.py:4: error: "object" has no attribute "term"' in ran.out
    assert 'core.py:5: error: "object" has no attribute "size"' in ran.out
    assert 'core.py:6: error: Argument 1 to "finish"' in ran.out
