"""Completion: candidates come from the parsers, and Tab inserts them in bash, zsh and fish."""

from __future__ import annotations

import os
import shutil
import sys
from argparse import SUPPRESS, ArgumentParser
from pathlib import Path

import pytest
from kv.locks.pseudo_terminal import terminal
from support import IN_CI, eventually

from engine_cmd.command_tree import CommandTree, with_modes
from engine_cmd.completion import complete
from engine_cmd.main import VERBS, dispatch


@pytest.mark.parametrize(
    ("line", "words", "files"),
    [
        ("engine k", "kv keys", False),
        ("engine --v", "--version", False),
        ("engine keys user ", "add remove list help", False),
        ("engine help kv ex", "export", False),
        ("engine nothing ", "", False),
        ("engine kv lease --json --timeout 3 g", "grant", False),
        ("engine kv lease grant g", "", False),
        ("engine kv get ", "", False),
        ("engine kv get a --cluster ", "", True),
        ("engine kv import 'my f", "", True),
        ("engine kv lock name -- ", "", True),
        ("engine mr run wo", "wordcount", True),
        ("engine mr run wordcount a b ", "", True),
        ("engine mr run wordcount a --workers ", "", False),
        ("engine mr run wordcount a --on ", "inline local spawn spark", False),
        ("engine mr run wordcount a --format=p", "parquet pairs", False),
        ("engine mr run wordcount a --compress z", "zstd", False),
        ("engine mr run wordcount a --manifest ", "hidden beside", False),
        ("engine mr run wordcount a --is", "", False),
        ("engine verify --trace a ", "", True),
        ("engine sim locks --wi", "--with-bug", False),
        ("engine doctor ", "--help --json", False),
    ],
)
def test_candidates_fit_the_place(line: str, words: str, files: bool) -> None:
    found = complete(line)
    assert (list(found.words), found.files) == (words.split(), files)


def test_every_verb_and_flag_is_completed() -> None:
    tree = CommandTree(VERBS, dispatch)
    flags = 0
    for command in tree.commands():
        assert command[-1] in complete(f"engine {' '.join(command[:-1])} ").words
        if command[0] == "sim" or isinstance(tree.describe(command[:-1]), ArgumentParser):
            continue
        if isinstance(parser := tree.describe(command), ArgumentParser):
            actions = [action for mode in with_modes(parser) for action in mode._actions]
            shown = [action for action in actions if action.help != SUPPRESS]
            names = [*dict.fromkeys(name for action in shown for name in action.option_strings)]
            assert list(complete(f"engine {' '.join(command)} -").words) == names
            flags += len(names)
    assert flags > 500


SHELLS = {
    "bash": (["bash", "--norc", "-i"], 'eval "$(engine completion bash)"'),
    "zsh": (
        ["zsh", "-f", "-i"],
        'autoload compinit; compinit -uD; eval "$(engine completion zsh)"',
    ),
    "fish": (["fish", "--no-config", "-i"], "engine completion fish | source"),
}
TYPED = {
    "kv pu\tkey --clu\t": "kv|put|key|--cluster|",
    "mr run wordc\tmy\t--on=inl\t": "mr|run|wordcount|my book.txt|--on=inline|",
    "kv get --cluster tcp://h:1 key --output=no\t": "kv|get|--cluster|tcp://h:1|key|--output=notes|",
    "mr run index city=O\tp\t": "mr|run|index|city=Oslo/part.txt|",
    "kv lease --timeout no\t keep\t": "kv|lease|--timeout|no|keep-alive|",
}
"""Keys that are typed after `engine `, and the arguments that result."""
PROGRAM = f"""#!/bin/sh
if [ "$1" = completion ]; then exec "{sys.executable}" -m engine "$@"; fi
echo "$(printf '%s|' "$@")" >> called
"""


@pytest.mark.processes
@pytest.mark.parametrize("name", SHELLS)
def test_tab_completes_in_the_shell(tmp_path: Path, name: str) -> None:
    if not IN_CI and shutil.which(name) is None:
        pytest.skip(f"{name} is missing")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/engine").write_text(PROGRAM)
    (tmp_path / "bin/engine").chmod(0o755)
    (tmp_path / "city=Oslo").mkdir()
    for file in ("my book.txt", "notes", "called", "city=Oslo/part.txt"):
        (tmp_path / file).touch()
    command, load = SHELLS[name]
    path = f"{tmp_path}/bin:{os.environ['PATH']}"
    home = {key: str(tmp_path) for key in ("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME")}
    # Without this folder, fish starts a process that makes completions from the manual pages.
    (tmp_path / "fish/generated_completions").mkdir(parents=True)
    with terminal(tmp_path, *command, PATH=path, TERM="dumb", **home) as shell:

        def enter(line: str) -> str:
            count = len(calls())
            shell.type(f"{line}\n")
            return eventually(lambda: calls()[count:], description=repr(line))[0]

        def calls() -> list[str]:
            shell.await_text("")  # the shell waits if its output is not read
            return (tmp_path / "called").read_text().splitlines()

        enter(f"{load}; engine loaded")
        assert {keys: enter(f"engine {keys}") for keys in TYPED} == TYPED


def test_members_of_a_store_and_of_a_group_have_the_same_verbs() -> None:
    of_store, of_group = (complete(f"engine {group} member ").words for group in ("kv", "raft"))
    assert [*of_store, "help"] == [*of_group]


def test_timing_profile_of_the_tests_is_not_offered() -> None:
    assert [*complete("engine kv serve --timing ").words] == ["lan", "labs"]
