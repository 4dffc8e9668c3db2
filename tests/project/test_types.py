"""The settings of mypy, under which the folder `cmd/` is the package `engine_cmd`."""

import shutil
import sys

import pytest
from code_rules import ROOT
from support import run


def test_wrong_call_between_files_of_cmd_fails(tmp_path):
    pytest.importorskip("mypy")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copytree(ROOT / ".ci/types", tmp_path / ".ci/types", symlinks=True)
    for name, text in {
        "engine/__init__.py": "",
        "cmd/callee.py": "def count(words: list[str]) -> None: ...",
        "cmd/caller.py": "from engine_cmd.callee import count\ncount(1)",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    ran = run([sys.executable, "-m", "mypy"], cwd=tmp_path)
    assert ran.code == 1
    assert 'caller.py:2: error: Argument 1 to "count" has incompatible type' in ran.out
