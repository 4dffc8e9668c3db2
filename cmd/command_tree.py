"""Discovery of all commands and their parsers, for suggestions and shell completion.

A command builds its parser only when it runs. So to discover it, this module calls the command with
the special argument `DESCRIBE`. The command's parser, or its group, then raises `Described` before
anything else is done.
"""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Callable, Iterator

from engine.terminal import command_line
from engine_cmd.flags import Described, Parser
from engine_cmd.plain_flags import DESCRIBE

Command = tuple[str, ...]
"""The verbs after `engine`, such as ("kv", "put")."""


def with_modes(parser: ArgumentParser) -> list[ArgumentParser]:
    """Return a list of a command's parser and the parsers of its other modes, such as `engine chaos
    --server`."""
    return [parser, *parser.modes] if isinstance(parser, Parser) else [parser]


class CommandTree:
    """The tree of all `engine` commands and subcommands. A command's module is imported only when
    that command is examined."""

    def __init__(self, verbs: dict[str, str], dispatch: Callable[[list[str]], int]) -> None:
        self._verbs, self._dispatch = verbs, dispatch

    def describe(self, command: Command) -> dict[str, str] | ArgumentParser:
        """Return a command's parser, or, if the command is a group such as `kv`, a dict of its
        verbs and their summaries."""
        if not command:
            return self._verbs
        try:
            self._dispatch([*command, DESCRIBE])
        except Described as described:
            return described.subject
        raise AssertionError(f"engine {command_line(command)} has parsed no arguments")

    def commands(self, group: Command = ()) -> Iterator[Command]:
        """Yield all commands below a group, recursively. The choices of a first positional argument
        count as commands too, as `grant` does in `kv lease grant`."""
        subject = self.describe(group)
        if isinstance(subject, ArgumentParser):
            for action in subject._get_positional_actions()[:1]:
                yield from ((*group, choice) for choice in action.choices or ())
            return
        for verb in subject:
            yield (*group, verb)
            if group != ("sim",):  # simulations have no verbs, and are slow to import
                yield from self.commands((*group, verb))
