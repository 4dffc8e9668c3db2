"""The commands of the README print what it shows, in a fresh copy of the tree.

`make wordcount` creates a real virtual environment from the package registry, and builds the
kernels. The texts are generated beforehand, so no other host is reached.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import blocks_of, commands_in
from support import QUICK_BUILD, ci_or_full, engine, run, run_on_terminal

README = ROOT / "README.md"
MAKE_VARIABLES = "MAKE|MFLAGS|PYTHON|VIRTUAL_ENV|ENGINE_|TEXTS|OUT|WORKERS|MIRROR|RESUME"


def copy_tree(target: Path) -> None:
    """Copy what a build needs. The C files of Cython keep their times, so current ones are used."""
    ignored = shutil.ignore_patterns("*.so", "__pycache__")
    for folder in ("engine", "ext", "cmd", "datasets", ".ci", "build/cython"):
        if (ROOT / folder).is_dir():
            shutil.copytree(ROOT / folder, target / folder, ignore=ignored)
    for path in ROOT.iterdir():
        if path.is_file() and not path.name.startswith("."):
            shutil.copy2(path, target)


def user_environment() -> dict[str, str]:
    """Return this environment without the virtual one, and without variables of `make test`."""
    kept = {name: text for name, text in os.environ.items() if not re.match(MAKE_VARIABLES, name)}
    path = [one for one in os.get_exec_path() if not Path(one, "engine").exists()]
    return {
        **kept,
        "PATH": os.pathsep.join(path),
        "PYTHON": os.path.realpath(sys.executable),
        "PIP_COMPILE": "false",
        **QUICK_BUILD,
        "ENGINE_SEGMENT_BYTES": os.environ["ENGINE_SEGMENT_BYTES"],
    }


def pattern_of(shown: str) -> str:
    """Return a pattern for output, without what depends on the texts and on the machine."""
    shown = re.sub(r"(?m)^( +[\d,.]+){3}  \w+$", "0 0 0 …", shown)
    pattern = r"\s+".join(map(re.escape, re.sub(r"\d[\d,.]*", "0", shown).split()))
    pattern = re.sub("workers?", "workers?", pattern).replace("0", r"[\d,.]+")
    return pattern.replace(r"\s+…", "…").replace("…", ".*")


def test_readme_is_short() -> None:
    words = [word for word in README.read_text().split() if re.search(r"\w", word)]
    assert len(words) <= 600


def test_figures_are_those_of_the_manual() -> None:
    section = README.read_text().partition("## Figures")[2].partition("\n## ")[0]
    figures = re.findall(r"\d[\d,.]*", " ".join(re.findall(r"(?m)^\|[^|]*\|(.*)", section)))
    assert len(figures) >= 10
    assert set(figures) <= set(
        re.findall(r"\d[\d,.]*\b", (ROOT / "docs/benchmarks.md").read_text())
    )


def test_each_name_of_the_labs_is_in_the_source_of_its_part() -> None:
    """The table of parts leads to a file, or to a package, whose docstring names the lab."""
    rows = re.findall(r"(?m)^\|[^|]*\| ([\w, ]+) \| (\[.*?\)) \| \[", README.read_text())
    assert len(rows) >= 10
    for names, links in rows:
        paths = [ROOT / path for path in re.findall(r"\]\((.*?)\)", links)]
        files = [path / "__init__.py" if path.is_dir() else path for path in paths]
        docstrings = " ".join(file.read_text().split('"""')[1] for file in files)
        assert set(names.split(", ")) <= set(re.findall(r"\w+", docstrings)), links


def check_own_folder(clone: Path) -> None:
    """Check that the set-up can count documents that need the extra `text`."""
    (folder := clone / "own").mkdir()
    (folder / "a.html").write_text("<html><body><p>page</p></body></html>")
    (folder / "b.md").write_text("[note](https://example.org/address)")
    (folder / "c.txt").write_text("我们喜欢")
    command = [clone / ".venv/bin/engine", "count", folder, "--out", clone / "own.csv"]
    ran = run(command, env=user_environment())
    assert ran.code == 0, ran.err
    rows = (clone / "own.csv").read_text().splitlines()[1:]
    assert {row.partition(",")[0] for row in rows} == {"page", "note", "我们", "喜欢"}


@pytest.mark.processes
def test_commands_print_what_is_shown(tmp_path: Path) -> None:
    copy_tree(tmp_path)
    assert engine("data", "fetch", "--source", "generate", "--out", tmp_path / "texts").code == 0
    setup, *uses = [text for _, text in blocks_of(README)]
    assert len(uses) == 3
    options = {"cwd": tmp_path, "env": user_environment()}
    try:
        ran = run(["bash", "-e", "-c", f"{setup}\nengine doctor"], **options, timeout=None)
        assert ran.code == 0, ran.out[-3000:] + ran.err[-3000:]
        assert "\n  compiling: " in ran.out
        assert "warning" not in (ran.out + ran.err).lower()
        assert f"load from {tmp_path}/engine/kernels" in ran.out
        check_own_folder(tmp_path)
        for use in uses:
            for command, shown in commands_in(use.replace("\\\n", "")):
                command = command.replace("--size 1G", ci_or_full("--size 2M", "--size 1G"))
                script = f"{setup.splitlines()[-1]}\n{command} 2> errors"
                code, drawn = run_on_terminal(["bash", "-c", script], **options)
                finds_a_bug = command.startswith("engine crash")
                assert code == (1 if finds_a_bug else 0), drawn + (tmp_path / "errors").read_text()
                assert re.fullmatch(pattern_of(shown), drawn.strip(), re.DOTALL), drawn
    finally:
        shutil.rmtree(tmp_path / ".venv", ignore_errors=True)
