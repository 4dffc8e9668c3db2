"""constraints.txt is complete, within the ranges of pyproject.toml, and used by make."""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys
from pathlib import Path
from types import ModuleType

import pytest
from code_rules import ROOT
from support import import_or_skip, run


@pytest.fixture
def constraints() -> ModuleType:
    """Return `.ci/constraints.py` as a module."""
    import_or_skip("packaging", "test")
    path = ROOT / ".ci/constraints.py"
    if not path.exists():
        pytest.skip("an sdist has no .ci folder")
    spec = importlib.util.spec_from_file_location("ci_constraints", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_every_required_package_has_an_exact_version(constraints: ModuleType) -> None:
    versions = constraints.read_versions(constraints.FILE.read_text())
    for requirement in constraints.all_requirements():
        name = constraints.canonicalize_name(requirement.name)
        assert name in versions, f"{name} is missing in constraints.txt"
        assert requirement.specifier.contains(versions[name]), f"{name}: {requirement.specifier}"
    assert {"pip", "setuptools", "cython", "pytest"} <= set(versions)


def test_file_is_written_from_the_installed_versions(
    constraints: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def version(name: str) -> str:
        if name == "auditwheel":
            raise constraints.PackageNotFoundError(name)
        return f"9.{len(name)}"

    copy = tmp_path / "constraints.txt"
    copy.write_text("auditwheel==1.2.3\npytest==0.1\nobsolete==1.0\n")
    monkeypatch.setattr(constraints, "FILE", copy)
    monkeypatch.setattr(constraints, "version", version)
    constraints.main()
    written = constraints.read_versions(copy.read_text())
    assert (written["pytest"], written["auditwheel"]) == ("9.6", "1.2.3")
    assert "obsolete" not in written
    copy.write_text("")
    with pytest.raises(SystemExit, match="auditwheel is not installed here: add a line"):
        constraints.main()


def test_lowest_versions_are_the_lower_bounds() -> None:
    if not (ROOT / ".ci").exists():
        pytest.skip("an sdist has no .ci folder")
    ran = run([sys.executable, str(ROOT / ".ci/lowest.py"), "spark"])
    lowest = dict(line.partition(";")[0].split("==") for line in ran.out.splitlines())
    project = (ROOT / "pyproject.toml").read_text()
    assert {"msgpack", "isal", "pyspark"} <= lowest.keys()
    assert all(f'"{name}>={version}' in project for name, version in lowest.items())


def test_make_installs_the_exact_versions(tmp_path: Path) -> None:
    if shutil.which("make") is None:
        pytest.skip("make is missing")
    # Variables of a `make` that runs this test must not reach the inner `make`.
    env = {
        name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFL"))
    }
    command = ["make", "--dry-run", f"VENV={tmp_path}/venv", "kernels"]
    ran = run(command, cwd=ROOT, env=env)
    assert ran.code == 0, ran.err
    installs = [part for part in ran.out.split("&&") if "pip install" in part]
    assert len(installs) == 2
    assert all("--constraint constraints.txt" in install for install in installs)
    assert "--build-constraint constraints.txt" in installs[1]  # setuptools and cython
    ran = run([*command, "CONSTRAINTS="], cwd=ROOT, env=env)
    assert ran.code == 0, ran.err
    assert "constraint" not in ran.out
