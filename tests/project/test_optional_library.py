"""engine installs without the optional fault-injection library and reports that it is missing."""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
import support
from code_rules import ROOT
from support import import_or_skip, power_or_skip, run

from engine.testing.chaos.power_loss.controller import LibraryMissing, PowerLoss

KERNEL = "def one():\n    return 1\n"


def test_wheel_is_built_when_the_library_does_not_compile(tmp_path: Path) -> None:
    """A small kernel replaces all compiled code, which takes minutes to build."""
    import_or_skip("build", "build")
    import_or_skip("Cython", "build")
    ignored = shutil.ignore_patterns("*.so", "*.pyx", "__pycache__")
    for folder in ("engine", "cmd", "datasets", "ext"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=ignored)
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "ext/io/small.pyx").write_text(KERNEL)
    (tmp_path / "ext/typed/modules.txt").write_text("")
    (tmp_path / "ext/power_loss/power_loss.c").write_text('#error "another C library"\n')
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", str(tmp_path)]
    ran = run(command, env=os.environ | {"ENGINE_CFLAGS": "-O0"})
    assert ran.code == 0, ran.out[-4000:] + ran.err[-4000:]
    (wheel,) = (tmp_path / "dist").glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        compiled = {name.partition(".")[0] for name in archive.namelist() if name.endswith(".so")}
    assert compiled == {"engine/kernels/small", "engine/kernels/cython_support"}


def test_missing_library_is_reported_and_skips_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    monkeypatch.setattr(platform, "libc_ver", lambda: ("glibc", "2.36"))
    monkeypatch.setattr(support, "IN_CI", False)
    with (
        pytest.raises(pytest.skip.Exception, match="not installed: it needs glibc"),
        power_or_skip(),
    ):
        PowerLoss(tmp_path)
    monkeypatch.setattr(support, "IN_CI", True)
    with pytest.raises(LibraryMissing), power_or_skip():
        PowerLoss(tmp_path)
    monkeypatch.setattr(platform, "libc_ver", lambda: ("", ""))
    with pytest.raises(pytest.skip.Exception), power_or_skip():
        PowerLoss(tmp_path)
