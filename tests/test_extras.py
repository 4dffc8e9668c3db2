"""Advice about optional packages names what pyproject.toml requires, and this interpreter."""

import shlex
import sys
import tomllib
from pathlib import Path

import pytest
from support import import_or_skip, run

from engine.extras import PACKAGES, install_advice

PROJECT = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize("extra", PACKAGES)
def test_advice_is_a_command_for_the_packages_of_the_extra(extra):
    required = [line.partition(";")[0] for line in PROJECT["optional-dependencies"][extra]]
    command = shlex.split(install_advice(extra).partition(": ")[2])
    assert sys.executable in command
    assert command[-len(required) :] == required


def test_advice_leaves_setuptools_usable():
    import_or_skip("build", "build")
    code = "from engine.extras import install_advice; install_advice('lua'); import setuptools"
    ran = run([sys.executable, "-c", code])
    assert ran.code == 0, ran.err
