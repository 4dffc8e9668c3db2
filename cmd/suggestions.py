""" "Perhaps you mean …" advice for an unknown verb: one that is mistyped, belongs to another group,
or is another program's name for a command."""

from __future__ import annotations

from argparse import ArgumentParser
from difflib import get_close_matches

from engine.terminal import command_line
from engine_cmd.command_tree import Command, CommandTree

SYNONYMS = (
    ("put", "set"),
    ("delete", "remove", "revoke", "del", "rm"),
    ("list", "range", "ls", "scan"),
    ("up", "serve", "start"),
    ("down", "stop"),
    ("backup", "snapshot"),
    ("export", "dump"),
    ("dashboard", "page"),
)
"""Verbs of different groups, or of other programs, that have a similar meaning."""
SUGGESTIONS_MAX = 3


def advice(tree: CommandTree, group: Command, word: str) -> str:
    """Return advice for an error message about `word`, which is not a verb of the command group.
    The advice lists the group's verbs or suggests similar commands."""
    verbs = tree.describe(group)
    assert not isinstance(verbs, ArgumentParser)
    if word.startswith("-"):
        return f"flags come after the verb, which is one of {', '.join(verbs)}"
    commands = _intended(tree, group, list(verbs), word)[:SUGGESTIONS_MAX]
    parts = []
    if not commands or commands[0][: len(group)] != group:  # another group may be another service
        parts.append(f"there is {', '.join(verbs)}")
    if commands:
        parts.append(
            "perhaps you mean " + " or ".join(f"`engine {command_line(c)}`" for c in commands)
        )
    return "; ".join(parts)


def _intended(tree: CommandTree, group: Command, verbs: list[str], word: str) -> list[Command]:
    """Return the commands that a word may stand for, the likeliest first."""
    from engine.mapreduce.apps import BUILT_IN

    if word.endswith(".py"):
        return [("mr", "run", word)]
    word = word.lower()
    if word in ("wordcount", "wc", "words") and not group:
        return [("count",), ("mr", "run", "wordcount")]
    synonyms = next((words for words in SYNONYMS if word in words), ())
    if near := [(*group, verb) for verb in synonyms if verb in verbs]:
        return near[:1]
    commands = [*tree.commands(), *(("mr", "run", app) for app in BUILT_IN)]
    commands.sort(key=lambda command: (command[0] != "kv", len(command)))  # the store comes first

    def named(*names: str) -> list[Command]:
        found = [command for name in names for command in commands if command[-1] == name]
        return [command for command in found if command[: len(group)] == group] or found

    return (
        named(word)
        or named(*synonyms)
        or [(*group, verb) for verb in get_close_matches(word, verbs, n=1)]
        or named(*get_close_matches(word, [command[-1] for command in commands], n=1, cutoff=0.75))
    )
