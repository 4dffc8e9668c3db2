"""The code blocks of the previous release's manual, read from git, and the ways to run one.

A page is named by its path, as in "docs/store/using", and a block by its number on the page, from
0. All commands run in the working directory. Their stderr is not compared.
"""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass
from functools import cache
from pathlib import Path

from documented_examples import all_match, blocks_in, commands_in, matches
from releases.builds import ROOT, previous_commit, previous_text
from support import run

END_JOBS = "trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT"


def pages() -> list[str]:
    """Return the pages, except the two references, whose blocks are signatures and usages."""
    paths = run(["git", "ls-tree", "-r", "--name-only", previous_commit()], cwd=ROOT).out
    return re.findall(r"(?m)^(README|SECURITY|docs/(?!api|commands).*)\.md$", paths)


@cache
def blocks_of_page(page: str) -> list[tuple[str, str]]:
    """Return the language and the text of each block."""
    return blocks_in(previous_text(f"{page}.md"))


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

    def run(self, page: str) -> None:
        raise NotImplementedError


@dataclass
class File(Step):
    """Text that is added to a file."""

    name: str = "examples.py"

    def run(self, page: str) -> None:
        with open(self.name, "a") as file:
            file.write(self.text(page))


@dataclass
class Session(Step):
    """Commands after `$ `, each with its output. The last one exits with `code`."""

    code: int = 0
    is_excerpt: bool = False

    def run(self, page: str) -> None:
        *first, last = commands_in(self.text(page))
        for command, shown in first:
            check(command, shown)
        check(*last, self.code, is_excerpt=self.is_excerpt)


@dataclass
class Script(Step):
    """Lines for one shell, whose output the page describes in its text or in another block."""

    shown: str

    def run(self, page: str) -> None:
        check(self.text(page), self.shown)


@dataclass
class Program(Step):
    """Python program, whose output the page describes in its text."""

    shown: str

    def run(self, page: str) -> None:
        Path("program.py").write_text(self.text(page))
        check("python program.py", self.shown)


@dataclass
class Command:
    """Command that is in no block: it prepares an example, or uses one and prints `shown`."""

    script: str
    shown: str | None = None

    def run(self, page: str) -> None:
        if self.shown is None:
            output_of(self.script)
        else:
            check(self.script, self.shown)


def whole_page(page: str) -> list[Step]:
    """Return the steps for the blocks that `run_page` runs: those in Python, then the sessions."""
    blocks = [*enumerate(blocks_of_page(page))]
    files = [File(number) for number, (language, _) in blocks if language == "python"]
    return [*files, *(Session(n) for n, (kind, text) in blocks if not kind and text[:2] == "$ ")]
