"""Programs that restart themselves to get a certain hash seed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
BEGIN = f"""
import json, os, sys
sys.path.insert(0, {str(ROOT)!r})
from engine.runtime.interpreter import with_hash_seed
os.write(2, b"begun ")
"""
REPORT = """
print(json.dumps([hash("word"), dict(os.environ), sys.argv, sys.stdin.read()]))
"""
SEED_0 = "with_hash_seed(0)\n"


@pytest.fixture
def environ() -> dict[str, str]:
    """The environment of a user without a hash seed, but with another variable of Python's."""
    found = {**os.environ, "PYTHONWARNINGS": "ignore"}
    found.pop("PYTHONHASHSEED", None)
    return found


def run(
    arguments: list[str], environ: dict[str, str], text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a Python program with `text` as its input."""
    return subprocess.run(
        [sys.executable, *arguments],
        env=environ,
        input=text,
        capture_output=True,
        text=True,
        check=False,
    )


def hash_of_word(seed: int) -> int:
    """Return `hash("word")` of an interpreter that was started with this seed."""
    environ = {**os.environ, "PYTHONHASHSEED": str(seed)}
    return int(run(["-c", "print(hash('word'))"], environ).stdout)


def started(environ: dict[str, str], *arguments: str) -> tuple[list[Any], int]:
    """Return the report of a program, and the number of its starts."""
    ran = run([*arguments], environ, "input")
    assert ran.returncode == 0, ran.stderr
    assert ran.stderr.replace("begun ", "") == ""
    return json.loads(ran.stdout), ran.stderr.count("begun")


@pytest.mark.parametrize(
    "options", [[], ["-I"], ["-sE"], ["-R"], ["-Xutf8=1", "-W", "ignore", "-Bc"], ["-bPX", "utf8"]]
)
@pytest.mark.parametrize("own", [None, "7"])
def test_restart_sets_the_seed_and_keeps_all_else(
    environ: dict[str, str], tmp_path: Path, options: list[str], own: str | None
) -> None:
    if own is not None:
        environ["PYTHONHASHSEED"] = own
    program = BEGIN + SEED_0 + SEED_0 + REPORT
    if options and options[-1].endswith("c"):
        command = [*options, program]
    else:
        (tmp_path / "program.py").write_text(program)
        command = [*options, str(tmp_path / "program.py")]
    (word, after, argv, read), begun = started(environ, *command, "-c", "--name", "a b")
    assert (word, begun) == (hash_of_word(0), 2)
    assert after == environ
    assert argv[1:] == ["-c", "--name", "a b"]
    assert read == "input"


def test_module_restarts(environ: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(BEGIN + SEED_0 + REPORT)
    environ["PYTHONPATH"] = str(tmp_path)
    (word, after, argv, _), begun = started(environ, "-mown", "x")
    assert (word, begun, after) == (hash_of_word(0), 2, environ)
    assert argv == [str(tmp_path / "own.py"), "x"]


def test_no_restart_with_the_right_seed(environ: dict[str, str]) -> None:
    environ["PYTHONHASHSEED"] = "0"
    (word, after, _, _), begun = started(environ, "-c", BEGIN + SEED_0 + REPORT)
    assert (word, begun, after) == (hash_of_word(0), 1, environ)


def test_other_seeds_restart_once(environ: dict[str, str]) -> None:
    program = BEGIN + "with_hash_seed(42)\nwith_hash_seed(42)\n" + REPORT
    (word, after, _, _), begun = started(environ, "-c", program)
    assert (word, begun, after) == (hash_of_word(42), 2, environ)


@pytest.mark.parametrize(
    ("program", "text", "begun", "message"),
    [
        (BEGIN + "with_hash_seed(0)\nwith_hash_seed(5)\n", "", 3, "even after a restart"),
        ("-", BEGIN + SEED_0, 1, "from stdin"),
    ],
    ids=["two-seeds", "stdin"],
)
def test_second_restart_is_refused(
    environ: dict[str, str], program: str, text: str, begun: int, message: str
) -> None:
    """Otherwise the program would restart forever."""
    arguments = [program] if program == "-" else ["-c", program]
    ran = run(arguments, environ, text)
    assert ran.returncode == 1
    assert message in ran.stderr
    assert ran.stderr.count("begun") == begun
