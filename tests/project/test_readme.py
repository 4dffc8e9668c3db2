"""The blocks of the README work in their order, in one shell, from a fresh copy of the tree.

`make wordcount` creates a real virtual environment from the package registry, and builds the
kernels. The texts are generated beforehand, so no other host is reached.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import blocks_of, matches
from support import QUICK_BUILD, engine, run

SUBSTITUTES = {
    "sudo apt install": "! command -v dpkg || dpkg --status",
    "git clone …": "mv tree",
    "engine crash": "! engine crash",
    "make test": "make --dry-run test",
    "engine playground": (
        "coproc { exec engine playground; }; pid=$!; grep -q http <&${COPROC[0]}; "
        "kill -INT $pid; wait $pid"
    ),
}
"""Beginnings of lines that need root, an address, this test itself or a user, or that fail, and
what runs instead."""
SEPARATOR = "--- next block ---"
MAKE_VARIABLES = "MAKE|MFLAGS|PYTHON|VIRTUAL_ENV|ENGINE_|TEXTS|OUT|WORKERS|MIRROR|RESUME"


def steps() -> list[tuple[str, list[str] | None]]:
    """Return the shell commands of each block, with the lines that the README shows for them."""
    found: list[tuple[str, list[str] | None]] = []
    for language, text in blocks_of(ROOT / "README.md"):
        if language == "python":
            action = "printf %s {} > longest.py" if "class " in text else "python -c {}"
            found.append((action.format(shlex.quote(text)), None))
        elif text.startswith("$ "):
            command, *shown = text[2:].replace("\n$ ", "; ").splitlines()
            found.append((command, shown))
        elif text.startswith(("sudo ", "engine ")):
            found.append((text, None))
        else:
            found[-1] = (found[-1][0], text.splitlines())
    return found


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


def any_figures(line: str) -> str:
    """Return a shown line without what depends on the texts and on the machine."""
    if re.fullmatch(r"( +[\d,.]+){3}  \w+", line):
        return "…  …  …  …"
    return line if line.isdigit() else re.sub(r"\d[\d,.]*|(?<=worker)s?", "…", line)


@pytest.mark.processes
def test_blocks_work_in_their_order(tmp_path: Path) -> None:
    copy_tree(tmp_path / "tree")
    texts = str(tmp_path / "tree/texts")
    assert engine("data", "fetch", "--source", "generate", "--out", texts).code == 0
    script = "".join(f"{commands}\necho {SEPARATOR}\n" for commands, _ in steps())
    for start, substitute in SUBSTITUTES.items():
        assert script.count(start) == 1
        script = script.replace(start, substitute)
    try:
        ran = run(["bash", "-e", "-c", script], cwd=tmp_path, env=user_environment(), timeout=None)
    finally:
        stopped = engine("kv", "down", "--dir", str(tmp_path / "engine/store"))
        shutil.rmtree(tmp_path / "engine/.venv", ignore_errors=True)
    assert ran.code == 0, ran.out[-3000:] + ran.err[-3000:]
    assert "No store is up" in stopped.err
    assert f"load from {tmp_path}/engine/engine/kernels" in ran.out
    for (commands, shown), out in zip(steps(), ran.out.split(f"{SEPARATOR}\n"), strict=False):
        if shown is not None:
            lines = out.splitlines()
            assert len(lines) == len(shown), (commands, out)
            assert all(map(matches, lines, map(any_figures, shown))), (commands, out)
