"""Each meaning has one spelling; the earlier ones work silently, and are never shown."""

import re

import pytest
from in_process import InProcess

from engine_cmd import main as program
from engine_cmd.command_tree import CommandTree
from engine_cmd.completion import complete

TREE = CommandTree(program.VERBS, program.dispatch)
SHARDS = ("down", "status", "join", "upgrade", "leave 1", "query", "backup f", "rebuild-controller")
SPELLINGS = {
    "kv snapshot f --cluster absent": "kv backup f --cluster absent",
    "kv page --cluster absent": "kv dashboard --cluster absent",
    "kv lease alive 1 --cluster absent": "kv lease keep-alive 1 --once --cluster absent",
    "kv down --dir absent": "kv down --cluster absent",
    "raft down --dir=absent": "raft down --cluster=absent",
    "raft lead --timeout 0.01 --cluster a 1": "raft member lead --timeout 0.01 --cluster a 1",
    "raft members --remove 1 --timeout 0.01 --cluster a": "raft member remove 1 --timeout 0.01 "
    "--cluster a",
    **{f"shards {verb} --dir absent": f"shards {verb} --cluster absent" for verb in SHARDS},
}
OLD_VERBS = r"kv (snapshot|page)|raft (members|lead)\b|(?<!keep-)\balive\b"
OLD_OPTION = r"engine (kv|raft|shards) (?!up|init|serve|restore)[^`\n]*--dir"


@pytest.fixture
def cli(capsys):
    return InProcess(capsys)


@pytest.fixture(autouse=True)
def _no_store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("old", "new"), SPELLINGS.items())
def test_old_spelling_does_the_same(cli, old, new):
    ran = cli(*old.split())
    assert ran.code in (3, 4), "the line is valid, and names no store"
    assert ran == cli(*new.split())


def test_help_shows_no_old_spelling(cli):
    for command in TREE.commands():
        if command[0] in program.GROUPS["store"]:
            text = cli(*command, "--help").out
            assert not re.search(f"{OLD_VERBS}|{OLD_OPTION}", f"{' '.join(command)}\n{text}")
            if re.search("^  --dir", text, re.MULTILINE) and command[0] != "keys":
                assert command[1] in ("up", "serve", "restore")


@pytest.mark.parametrize(
    ("line", "old", "new"),
    [
        ("kv ", "snapshot", "backup"),
        ("kv ", "page", "dashboard"),
        ("raft ", "members", "member"),
        ("raft ", "lead", "member"),
        ("kv lease ", "alive", "keep-alive"),
        ("sim ", "backup", "pb"),
        ("data generate --", "--to", "--out"),
        ("kv down --", "--dir", "--cluster"),
        ("shards status --", "--dir", "--cluster"),
        ("shards up --", "--cluster", "--dir"),
    ],
)
def test_completion_and_errors_show_only_the_new_spelling(cli, line, old, new):
    assert {old, new} & {*complete(f"engine {line}").words} == {new}
    words = re.findall(r"[\w-]+", cli(*f"{line}xyzzy".split()).err)
    assert {old, new} & {*words} == {new}


def test_members_of_a_store_and_of_a_group_have_the_same_verbs():
    of_store, of_group = (complete(f"engine {group} member ").words for group in ("kv", "raft"))
    assert [*of_store, "help"] == [*of_group]
