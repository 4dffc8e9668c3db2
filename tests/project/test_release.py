"""The make targets of the release workflow, as far as they run without Docker and GitHub."""

import os
import re
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from support import run

from engine import __version__

PYTHONS = ["cp314", "cp315"]
TAGS = {
    ("linux", "x86_64"): "manylinux_2_24_x86_64.manylinux_2_28_x86_64",
    ("linux", "aarch64"): "manylinux_2_28_aarch64",
    ("macos", "arm64"): "macosx_11_0_arm64",
}


def make(*arguments, **variables):
    kept = {name: text for name, text in os.environ.items() if not name.startswith(("MAKE", "MFL"))}
    command = ["make", "--silent", f"PYTHON={sys.executable}", *arguments]
    return run(command, cwd=ROOT, env=kept | variables)


@pytest.mark.parametrize(("system", "machine"), TAGS)
def test_wheels_are_built_for_each_python(system, machine):
    flags = f"--print-build-identifiers --platform {system} --archs {machine}"
    ran = make("wheels", f"WHEELS_ARGS={flags}")
    platform = "manylinux" if system == "linux" else "macosx"
    assert ran.out.split() == [f"{python}-{platform}_{machine}" for python in PYTHONS], ran.err


def test_workflows_call_existing_targets():
    text = "".join(map(Path.read_text, ROOT.glob(".github/workflows/*.yml")))
    targets = " ".join(re.findall(r"(?:run: make|targets:) ([a-z ]+)", text)).split()
    assert set(targets) == {"sdist", "wheels", "release", "test"}
    assert make("--dry-run", *targets).code == 0


@pytest.fixture
def release(tmp_path):
    """Return a function that runs `make release` with a `gh` that prints what it is given."""
    (tmp_path / f"engine-{__version__}.tar.gz").touch()
    for python in PYTHONS:
        for tag in TAGS.values():
            (tmp_path / f"engine-{__version__}-{python}-{python}-{tag}.whl").touch()
    (tmp_path / "gh").write_text('#!/bin/sh\n[ "$2" = view ] && exit $IS_NEW\necho "$@"; cat\n')
    (tmp_path / "gh").chmod(0o755)
    usual = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "TAG": f"v{__version__}", "IS_NEW": "1"}
    return lambda **variables: make("release", f"DIST={tmp_path}", **usual | variables)


@pytest.mark.parametrize(("is_new", "verb"), [("1", "create"), ("0", "upload")])
def test_release_gets_all_archives(release, is_new, verb):
    ran = release(IS_NEW=is_new)
    assert ran.code == 0, ran.err
    command, _, notes = ran.out.partition("\n")
    assert command.startswith(f"release {verb} v{__version__} ")
    assert (command.count(".whl"), command.count(".tar.gz")) == (6, 1)
    assert notes.count("# Highlights") == int(is_new)


def test_release_with_a_wrong_tag_or_a_missing_wheel_is_refused(release, tmp_path):
    ran = release(TAG="v0.0.1")
    assert (ran.code, ran.out, "does not name the version" in ran.err) == (2, "", True)
    next(tmp_path.glob("*cp314-macosx*")).unlink()
    ran = release()
    assert (ran.code, ran.out, "cp314-macosx" in ran.err) == (2, "", True)
