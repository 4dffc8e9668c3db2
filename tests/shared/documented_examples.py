"""Runs the examples of a page of the documentation, and compares their output with the page.

The blocks of Python together are the file `examples.py`. In other blocks, a line that begins with
`$ ` is a command, and the lines after it are its output, in which `…` matches any text. A line
that has only `…` stands for one or more lines.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Container
from pathlib import Path

import pytest
from code_rules import ROOT
from support import run

from engine_cmd import main as program


def matches(line: str, shown: str) -> bool:
    """Return whether the line equals the shown one, in which `…` matches any text."""
    parts = [re.escape(part.strip()) for part in shown.split("…")]
    return re.match(r".*".join(parts), line.strip()) is not None


def all_match(lines: list[str], shown: list[str]) -> bool:
    """Return whether the lines equal the shown ones, where a lone `…` matches one or more lines."""
    if not lines or not shown:
        return not lines and not shown
    if shown[0] == "…":
        return any(all_match(lines[skip + 1 :], shown[1:]) for skip in range(len(lines)))
    return matches(lines[0], shown[0]) and all_match(lines[1:], shown[1:])


def code_blocks(page: str, heading: str) -> list[str]:
    """Return the code blocks of a section."""
    text = (ROOT / page).read_text()
    section = text[text.index(f"## {heading}") :]
    section = section[: section.index("\n## ", 1)]
    return re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def blocks_of(page: Path) -> list[tuple[str, str]]:
    """Return the language and the text of each code block."""
    return blocks_in(page.read_text())


def blocks_in(text: str) -> list[tuple[str, str]]:
    return re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def commands_in(session: str) -> list[tuple[str, str]]:
    """Return each command of a block, with the output that is shown after it."""
    return re.findall(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE)


def documented_flags(page: str) -> set[tuple[str, str]]:
    """Return the pairs of a command and a flag that the text of docs/commands.md lists."""
    items = set()
    for section in re.split(r"(?m)^#+ engine ", page)[1:]:
        names = " ".join(re.findall(r"(?m)^\* (`.*?`): ", section))
        items |= {(section.partition("\n")[0], flag) for flag in re.findall(r"--[\w-]+", names)}
    return items


def printed(command: str, capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Run a command line and return the lines of its output; a lone `engine` runs in-process."""
    if command.startswith("engine ") and not re.search(r" [|<>]", command):
        assert program.run(shlex.split(command)[1:]) == 0, command
        return capsys.readouterr().out.splitlines()
    python = shlex.quote(sys.executable)
    names = f'python() {{ {python} "$@"; }}; engine() {{ python -m engine_cmd.main "$@"; }}'
    ran = run(["bash", "-c", f"{names}; {command}"])
    assert (ran.code, ran.err) == (0, ""), command
    return ran.out.splitlines()


def run_page(page: Path, capsys: pytest.CaptureFixture[str], left_out: Container[str] = ()) -> None:
    """Run the commands of a page in the working directory, without the blocks in `left_out`."""
    blocks = [(language, text) for language, text in blocks_of(page) if text not in left_out]
    code = [text for language, text in blocks if language == "python"]
    Path("examples.py").write_text("\n\n".join(code))
    sessions = [text for language, text in blocks if not language and text.startswith("$ ")]
    assert sessions
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", list(sys.path))  # the job's folder is added to it
        for text in sessions:
            for command, shown in commands_in(text):
                lines = printed(command, capsys)
                assert all_match(lines, shown.splitlines()), (command, lines)
