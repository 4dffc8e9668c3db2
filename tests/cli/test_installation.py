"""A faulty installation is named in a sentence, with the command that repairs it."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
import tomllib
from pathlib import Path

import pytest
from code_rules import ROOT
from support import engine, run

from engine.extras import PACKAGES
from engine_cmd import doctor, installation

JOB = ("mr", "run", "wordcount", "in.txt", "--out", "out", "--workers", "2")
WITHOUT_BACKEND = """
import sys, zmq.backend.cython as package
del sys.modules["zmq.backend.cython._zmq"], package._zmq, package.__path__[:]
"""


def add_metadata(folder: Path, package: str, version: str) -> None:
    """Make a package seem installed in this version, if the folder is first on the path."""
    (folder / f"{package}-{version}.dist-info").mkdir()
    text = f"Metadata-Version: 2.1\nName: {package}\nVersion: {version}\n"
    (folder / f"{package}-{version}.dist-info/METADATA").write_text(text)


@pytest.mark.parametrize(
    ("version", "module", "text", "problem"),
    [
        ("24.0.1", "sitecustomize", WITHOUT_BACKEND, "pyzmq 24.0.1 is too old"),
        ("99.0", "sitecustomize", WITHOUT_BACKEND, "pyzmq 99.0 has no zmq.backend.cython._zmq"),
        ("27.1", "zmq", "import lost", "pyzmq cannot be imported (No module named 'lost')"),
    ],
    ids=["old", "renamed", "broken"],
)
def test_doctor_and_job_name_an_unusable_pyzmq(
    tmp_path: Path, version: str, module: str, text: str, problem: str
) -> None:
    (site := tmp_path / "site").mkdir()
    add_metadata(site, "pyzmq", version)
    (site / f"{module}.py").write_text(text)
    (tmp_path / "in.txt").write_text("a b\n")
    options = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(site)}}
    ran = engine("doctor", "--json", **options)
    check = json.loads(ran.out)["checks"]["packages"]
    assert (ran.code, check["state"]) == (1, "FAIL")
    assert check["found"].startswith(problem)
    assert sys.executable in shlex.split(check["hint"])
    ran = engine(*JOB, **options)
    assert ran == (6, "", f"engine: {check['found']}; run: {check['hint']}\n")


def test_doctor_compares_versions_with_the_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for package, version in (("msgpack", "1.0.3"), ("lupa", "1.14.1"), ("fsspec", "2025.10.0")):
        add_metadata(tmp_path, package, version)
    monkeypatch.syspath_prepend(tmp_path)
    assert doctor.packages()[:2] == ("FAIL", "msgpack 1.0.3 is too old for engine")
    assert doctor.extras()[:2] == ("WARN", "too old: lupa 1.14.1")


def test_doctor_names_the_packages_of_a_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PACKAGES, "lua", ("absent>=1",))
    state, found, _ = doctor.extras()
    assert state == "OK"
    assert re.search(rf"for lua: [^;]*{re.escape(sys.executable)}[^;]* 'absent>=1'", found)


def test_required_versions_are_those_of_the_project() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert [one for one in project["dependencies"] if ";" not in one] == [*installation.REQUIRED]


def test_source_folder_without_kernels_is_no_bug(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns("*.so", "testing")
    shutil.copytree(ROOT / "engine", tmp_path / "engine", ignore=ignored)
    (tmp_path / "in.txt").write_text("a b\n")
    ran = run([sys.executable, "-m", "engine", *JOB], cwd=tmp_path)
    assert (ran.code, ran.err.count("\n")) == (6, 1), ran.err
    assert "this is the source tree" in ran.err


def test_no_advice_names_an_extra_of_engine() -> None:
    """The name is not published, so pip would find nothing, or a package of another project."""
    patterns = ("README.md", "SECURITY.md", "docs/**/*.md", "engine/**/*.py", "cmd/**/*.py")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert len(paths) > 500
    assert not [path for path in paths if re.search(r"\bengine\[", path.read_text())]


def test_doctor_does_not_pass_a_sync_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "_filesystem_of", lambda path: "tmpfs")
    assert doctor.sync()[:2] == ("WARN", "a sync in memory reaches no disk")
