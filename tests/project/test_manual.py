"""The tutorial runs as it is printed, and the references have all flags."""

from __future__ import annotations

import os
import re
import shutil
import sys
from argparse import SUPPRESS, ArgumentParser
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import all_match, documented_flags, run_page
from support import engine, import_or_skip, run

from engine_cmd import main as program
from engine_cmd.command_tree import Command, CommandTree, with_modes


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
    """Return the pairs of a command and a flag that its help lists."""
    subject = tree.describe(command)
    if not isinstance(subject, ArgumentParser):
        return set().union(*(parser_flags(tree, (*command, verb)) for verb in subject))
    return {
        (" ".join(command) if parser is subject else parser.prog.removeprefix("engine "), flag)
        for parser in with_modes(subject)
        for action in parser._actions
        if action.help != SUPPRESS and action.dest != "help"
        for flag in action.option_strings
    }


def test_each_flag_has_an_item_under_its_command() -> None:
    items = documented_flags((ROOT / "docs/commands.md").read_text())
    assert {("kv put", "--ttl"), ("chaos CLASS", "--calls"), ("chaos --server", "--only")} <= items
    assert items == parser_flags(CommandTree(program.VERBS, program.dispatch))


def test_stale_page_and_name_without_docstring_fail_the_check(tmp_path: Path) -> None:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci", symlinks=True)
    files = {
        "docs/api.md": "# Written by hand",
        "docs/commands.md": (ROOT / "docs/commands.md").read_text(),
        ".ci/public_api.toml": 'names."engine.x" = "A B C"\ninternal.Base = "g"',
        "engine/x.py": 'A = 1\nB = 2\n"Described."\nD = 3\nclass Base:\n def f(self) -> None: ...\n'
        ' def g(self) -> None: ...\nclass C(Base):\n "Described."',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    command = [sys.executable, str(tmp_path / ".ci/reference_pages.py")]
    ran = run(command, env=os.environ | {"COLUMNS": "40"})
    assert (ran.code, re.findall(r"engine\.x\.(\S+) has no desc", ran.err)) == (1, ["A", "C.f"])
    assert (tmp_path / "docs/api.md").read_text().startswith("# Written by hand\n\n<!--")
    (tmp_path / "engine/x.py").write_text('A = B = C = 2\n"Changed."')
    ran = run([*command, "--check"])
    assert (ran.code, re.findall(r"(\S+) is stale", ran.err)) == (1, ["docs/api.md"])
    assert (tmp_path / "docs/commands.md").read_text() == files["docs/commands.md"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of the manual, built as by `make docs`."""
    if not (ROOT / "mkdocs.yml").exists():
        pytest.skip("an sdist has no mkdocs.yml")
    import_or_skip("mkdocs", "docs")
    folder = tmp_path_factory.mktemp("site")
    ran = run([sys.executable, "-P", "-m", "mkdocs", "build", "-s", "-d", str(folder)], cwd=ROOT)
    assert ran.code == 0, ran.err
    return folder


def test_pages_load_nothing_from_other_hosts(site: Path) -> None:
    for page in site.rglob("*.html"):
        assert not re.findall(r'(?:src|<link [^>]*href)="(?:https?:)?//.*', page.read_text()), page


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
