"""The tutorial runs as it is printed, and the reference has the flags of the parsers."""

from __future__ import annotations

import re
from argparse import SUPPRESS, ArgumentParser
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import all_match, run_page
from support import engine

from engine_cmd import main as program
from engine_cmd.command_tree import Command, CommandTree


@pytest.mark.processes
def test_tutorial_prints_the_documented_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    try:
        run_page(ROOT / "docs/tutorial.md", capsys)
    except BaseException:
        for store in ("store", "restored"):
            engine("kv", "down", "--cluster", store)
        raise


def test_lone_ellipsis_matches_one_or_more_lines() -> None:
    assert all_match(["a", "b", "c", "d"], ["a", "…", "d"])
    assert not all_match(["a", "d"], ["a", "…", "d"])
    assert not all_match(["a", "b", "d", "e"], ["a", "…", "d"])


def parser_flags(tree: CommandTree, command: Command = ()) -> set[tuple[str, str]]:
    """Return the pairs of a command and a flag that its help lists; `sim` counts as one command."""
    subject = tree.describe(command)
    if not isinstance(subject, ArgumentParser):
        return set().union(*(parser_flags(tree, (*command, verb)) for verb in subject))
    name = "sim" if command[0] == "sim" else " ".join(command)
    listed = [action for action in subject._actions if action.help != SUPPRESS]
    flags = {flag for action in listed for flag in action.option_strings}
    return {(name, flag) for flag in flags - {"-h", "--help"}}


def documented_flags() -> set[tuple[str, str]]:
    """Return the pairs of a command and a flag in the tables; the command of a shared flag is "".

    The commands of a row are in its first cell, in that of a row above, or else in the sentence
    before the table.
    """
    section = (ROOT / "docs/reference.md").read_text().split("\n## Flags")[1].split("\n## ")[0]
    pairs, commands = set(), [""]
    for line in section.splitlines():
        cells = line.split("|")[1:-1]
        names = line if line.endswith(":") else cells[0] if len(cells) == 3 else ""
        commands = re.findall(r"`([a-z][a-z -]*)`", names) or commands
        if cells:
            flags = re.findall(r"`(--[a-z-]+)", cells[-2])
            pairs |= {(command, flag) for command in commands for flag in flags}
    return pairs


def test_reference_has_exactly_the_flags_of_the_parsers() -> None:
    real, documented = (
        parser_flags(CommandTree(program.VERBS, program.dispatch)),
        documented_flags(),
    )
    shared = {flag for command, flag in documented if not command}
    assert shared <= {flag for _, flag in real}
    assert sorted(pair for pair in documented - real if pair[0]) == []
    assert sorted(pair for pair in real - documented if pair[1] not in shared) == []


def test_commit_hashes_are_only_in_the_table_of_releases() -> None:
    commit = re.compile(r"(?<![\w.…-])(?=\d*[a-f])(?=[a-f]*\d)(?:[0-9a-f]{7,12}|[0-9a-f]{40})\b")
    found = [
        (page.name, line)
        for page in [ROOT / "README.md", ROOT / "SECURITY.md", *ROOT.glob("docs/**/*.md")]
        for line in page.read_text().splitlines()
        if commit.search(line)
    ]
    releases = [
        line for name, line in found if name == "formats.md" and re.match(r"\| 0\.\d", line)
    ]
    assert releases
    assert [(name, line) for name, line in found if line not in releases] == []
