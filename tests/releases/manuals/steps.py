"""The code blocks of released manuals, read from git, and the ways to run one.

A page is named by its release and its path, as in "0.2 docs/store", and a block by its number on
the page, from 0. All commands run in the working directory. Their stderr is not compared.
"""

from __future__ import annotations

import subprocess
from dataclasses import KW_ONLY, dataclass
from functools import cache
from pathlib import Path

from documented_examples import all_match, blocks_in, commands_in, matches
from releases.builds import ROOT, commit_of
from support import run

END_JOBS = "trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT"


@cache
def manual_of(version: str) -> dict[str, list[tuple[str, str]]]:
    """Return the language and the text of each block, by page."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, encoding="utf-8")

    commit = commit_of(version)
    paths = git("ls-tree", "-r", "--name-only", commit, "README.md", "docs").splitlines()
    return {
        f"{version} {path.removesuffix('.md')}": blocks_in(git("show", f"{commit}:{path}"))
        for path in paths
        if path.endswith(".md")
    }


def blocks_of_page(page: str) -> list[tuple[str, str]]:
    return manual_of(page.split()[0])[page]


def output_of(script: str, code: int = 0) -> list[str]:
    """Run lines of the shell up to the first that fails, and end their background jobs."""
    ran = run(["bash", "-e", "-c", f"{END_JOBS}\n{script}"])
    assert ran.code == code, f"{script}\nexited with {ran.code}:\n{ran.out[-2000:]}{ran.err}"
    return ran.out.splitlines()


def check(script: str, shown: str, code: int = 0, *, is_excerpt: bool = False) -> None:
    """Compare the output of a script with the shown lines, of which an excerpt has only some."""
    lines = output_of(script, code)
    # `matches` alone would take "20" for "2".
    printed = [f"{line.strip()}¶" for line in lines]
    expected = [line if line == "…" else f"{line.strip()}¶" for line in shown.splitlines()]
    if is_excerpt:
        rest = iter(printed)
        is_right = all(any(matches(one, line) for one in rest) for line in expected)
    else:
        is_right = all_match(printed, expected)
    assert is_right, "\n".join([script, "printed:", *lines[-40:], "instead of:", shown])


@dataclass
class Edit:
    """Difference between a block and what is run or expected."""

    reason: str
    replacements: dict[str, str]


@dataclass
class Step:
    """Use of one block."""

    block: int
    _: KW_ONLY
    edit: Edit | None = None

    def text(self, page: str) -> str:
        original = text = blocks_of_page(page)[self.block][1]
        if self.edit:
            for old, new in self.edit.replacements.items():
                text = text.replace(old, new)
            assert text != original, f"needless edit: {self.edit.reason}"
        return text

    def run(self, page: str) -> int:
        """Return the number of outputs that were compared."""
        raise NotImplementedError


@dataclass
class File(Step):
    """Text that is added to a file."""

    name: str = "examples.py"

    def run(self, page: str) -> int:
        with open(self.name, "a") as file:
            file.write(self.text(page))
        return 0


@dataclass
class Session(Step):
    """Commands after `$ `, each with its output. The last one exits with `code`."""

    code: int = 0
    is_excerpt: bool = False

    def run(self, page: str) -> int:
        *first, last = commands_in(self.text(page))
        for command, shown in first:
            check(command, shown)
        check(*last, self.code, is_excerpt=self.is_excerpt)
        return len(first) + 1


@dataclass
class Script(Step):
    """Lines for one shell, whose output the page describes in its text or in another block."""

    shown: str

    def run(self, page: str) -> int:
        check(self.text(page), self.shown)
        return 1


@dataclass
class Program(Step):
    """Python program, whose output the page describes in its text."""

    shown: str

    def run(self, page: str) -> int:
        Path("program.py").write_text(self.text(page))
        check("python program.py", self.shown)
        return 1


@dataclass
class Command:
    """Command that is in no block: it prepares an example, or uses one and prints `shown`."""

    script: str
    shown: str | None = None

    def run(self, page: str) -> int:
        if self.shown is None:
            output_of(self.script)
            return 0
        check(self.script, self.shown)
        return 1


def jobs(files: str, sessions: str) -> list[Step]:
    """Return the steps for the numbers of the blocks of `examples.py`, and of the sessions."""
    return [*(File(int(n)) for n in files.split()), *(Session(int(n)) for n in sessions.split())]
