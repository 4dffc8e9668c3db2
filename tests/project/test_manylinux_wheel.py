"""`make wheel`, which needs the package registry."""

import os
import platform
import re
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
from code_rules import ROOT, kernel_sources
from support import in_soak, run

BUILD_FILES = "setup.py pyproject.toml MANIFEST.in Makefile constraints.txt LICENSE"
CLEAN = {name: os.environ[name] for name in os.environ if not name.startswith("PYTHON")}


@in_soak
@pytest.mark.skipif(sys.platform != "linux", reason="manylinux wheels are built on Linux")
def test_manylinux_wheel_needs_no_later_glibc_than_2_28(tmp_path: Path) -> None:
    """The command of users, but without optimization. It fails if auditwheel refuses the tag."""
    tree, ignored = tmp_path / "tree", shutil.ignore_patterns("*.so", "__pycache__", "types")
    for folder in ("engine", "ext", "cmd", "datasets", ".ci"):
        shutil.copytree(ROOT / folder, tree / folder, ignore=ignored)
    for name in BUILD_FILES.split():
        shutil.copy(ROOT / name, tree)
    (tree / "README.md").touch()
    settings = (f"DIST={tmp_path}", f"PYTHON={os.path.realpath(sys.executable)}")
    ran = run(["make", "wheel", *settings, "ENGINE_CFLAGS=-O0"], cwd=tree, env=CLEAN, timeout=None)
    assert ran.code == 0, ran.err[-4000:]
    (wheel,) = tmp_path.glob(f"*manylinux_2_28_{platform.machine()}.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    kernels = list(tmp_path.glob("engine/kernels/*.so"))
    assert len(kernels) == len(list(kernel_sources())) + 2  # with Cython's support and power_loss
    needed = re.findall(rb"GLIBC_2\.(\d+)", b"".join(map(Path.read_bytes, kernels)))
    assert max(map(int, needed)) <= 28
    (tmp_path / "a.txt").write_text("to be or not to be\n")
    command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", "wordcount", "a.txt"]
    ran = run([*command, "--out", "o", "--top", "1"], cwd=tmp_path, env=CLEAN)
    assert ran.out.splitlines()[1:] == ["2  be"], ran.err
    where = "import engine.kernels.fsync_thread as kernel; print(kernel.__file__)"
    assert run([sys.executable, "-c", where], cwd=tmp_path).out.startswith(str(tmp_path))
