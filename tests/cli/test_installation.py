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


@pytest.mark.parametrize(
    ("module", "text", "reason"),
    [
        ("sitecustomize", WITHOUT_BACKEND, "'zmq.backend.cython._zmq'"),
        ("zmq", "import lost", "'lost'"),
    ],
    ids=["renamed", "broken"],
)
def test_doctor_and_job_name_an_unusable_pyzmq(
    tmp_path: Path, module: str, text: str, reason: str
) -> None:
    (site := tmp_path / "site").mkdir()
    (site / f"{module}.py").write_text(text)
    (tmp_path / "in.txt").write_text("a b\n")
    options = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(site)}}
    ran = engine("doctor", "--json", **options)
    check = json.loads(ran.out)["checks"]["packages"]
    assert (ran.code, check["state"]) == (1, "FAIL")
    assert check["found"] == f"pyzmq cannot be imported (No module named {reason})"
    assert sys.executable in shlex.split(check["hint"])
    ran = engine(*JOB, **options)
    assert ran == (6, "", f"engine: {check['found']}; run: {check['hint']}\n")


def test_doctor_names_the_packages_of_a_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PACKAGES, "lua", ("absent>=1",))
    state, found, _ = doctor.extras()
    assert state == "OK"
    assert re.search(rf"for lua: [^;]*{re.escape(sys.executable)}[^;]* 'absent>=1'", found)


def test_required_packages_are_those_of_the_project() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    names = [one.partition(">")[0] for one in project["dependencies"] if ";" not in one]
    assert names == [*installation.REQUIRED]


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
