"""Rules about the repository's layout, each with a sample file that violates it."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from code_rules import ROOT, kernel_sources
from support import run


def unpaired_kernels(root: Path) -> list[str]:
    """Return kernels without a source, a type stub or a test."""
    written = {path.stem: path.parent.name for path in kernel_sources(root)}
    typed = {path.stem for path in (root / "engine/kernels").glob("*.pyi")}
    return (
        [f"{name}.pyx has no engine/kernels/{name}.pyi" for name in written.keys() - typed]
        + [f"engine/kernels/{name}.pyi has no source in ext/" for name in typed - written.keys()]
        + [
            f"{name}.pyx has no tests/kernels/{subject}/test_{name}.py"
            for name, subject in written.items()
            if not (root / f"tests/kernels/{subject}/test_{name}.py").exists()
        ]
    )


def shadowing_commands(root: Path) -> list[str]:
    """Return files in cmd/ that would shadow the standard library, which has a module `cmd`."""
    found = ["cmd/__init__.py shadows the stdlib"] if (root / "cmd/__init__.py").exists() else []
    return found + [
        f"cmd/{path.name} is named like a module of the stdlib"
        for path in sorted((root / "cmd").glob("*.py"))
        if path.stem in sys.stdlib_module_names
    ]


TREE_RULES = {unpaired_kernels: "ext/io/planted.pyx", shadowing_commands: "cmd/queue.py"}


@pytest.mark.parametrize("rule", TREE_RULES, ids=lambda rule: rule.__name__)
def test_tree_rule_holds(rule: Callable[[Path], list[str]]) -> None:
    assert not rule(ROOT)


@pytest.mark.parametrize("rule", TREE_RULES, ids=lambda rule: rule.__name__)
def test_tree_rule_detects_a_violation(rule: Callable[[Path], list[str]], tmp_path: Path) -> None:
    for name in ("ext", "cmd", "engine", "tests/kernels"):
        shutil.copytree(
            ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("*.so", "__pycache__")
        )
    before = rule(tmp_path)
    (tmp_path / TREE_RULES[rule]).touch()
    assert len(rule(tmp_path)) > len(before)


@pytest.mark.parametrize("shadowed", [False, True], ids=["as-it-is", "with-init"])
def test_the_root_does_not_shadow_the_stdlib(shadowed: bool, tmp_path: Path) -> None:
    """From the root, `import cmd` imports the standard library's module. An `__init__.py` in cmd/
    would break doctest, pdb and `python -m pytest` in the root folder."""
    folder = ROOT
    if shadowed:
        folder = tmp_path
        (folder / "cmd").mkdir()
        (folder / "cmd/__init__.py").touch()
    (tmp_path / "test_one.py").write_text("def test_one(): assert True\n")
    collect = ["-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path / "test_one.py")]
    for command in (["-c", "import cmd, doctest, pdb; cmd.Cmd"], collect):
        ran = run([sys.executable, *command], cwd=folder)
        assert (ran.code != 0) == shadowed, ran.out + ran.err
