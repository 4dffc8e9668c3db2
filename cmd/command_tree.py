"""The verbs and parsers of all commands, for suggestions and completion.

A verb builds its parser when it is called. So it is called with the one argument `DESCRIBE`, at
which its parser or its group raises `Described` before anything is done.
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
    """Return the parser of a command, and those of its other modes."""
    return [parser, *parser.modes] if isinstance(parser, Parser) else [parser]


class CommandTree:
    """The commands below the program's verbs; modules are imported when they are needed."""

    def __init__(self, verbs: dict[str, str], dispatch: Callable[[list[str]], int]) -> None:
        self._verbs, self._dispatch = verbs, dispatch

    def describe(self, command: Command) -> dict[str, str] | ArgumentParser:
        """Return the verbs of a group with their summaries, or the parser of any other command."""
        if not command:
            return self._verbs
        try:
            self._dispatch([*command, DESCRIBE])
        except Described as described:
            if isinstance(described.subject, Parser):
                for parser in (described.subject, *described.subject.modes):
                    parser.hide_old_spellings()
            return described.subject
        raise AssertionError(f"engine {command_line(command)} has parsed no arguments")

    def commands(self, group: Command = ()) -> Iterator[Command]:
        """Yield all commands below a group, with those that are choices, as in `kv lease grant`."""
        subject = self.describe(group)
        if isinstance(subject, ArgumentParser):
            for action in subject._get_positional_actions()[:1]:
                yield from ((*group, choice) for choice in action.choices or ())
            return
        for verb in subject:
            yield (*group, verb)
            if group != ("sim",):  # simulations have no verbs, and are slow to import
                yield from self.commands((*group, verb))
