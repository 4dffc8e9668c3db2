"""`engine chaos`: picks one of four modes from the command line, each with its own parser. They
test the store, a replicated class, a program that uses the store, and a user's own server."""

from __future__ import annotations

import shutil

from engine.terminal import quote
from engine_cmd.flags import Parser
from engine_cmd.instruments import chaos_class, chaos_command, chaos_server, chaos_store
from engine_cmd.instruments.verdicts import run_check
from engine_cmd.plain_flags import DESCRIBE


def main(argv: list[str]) -> int:
    """Run one fault test, and return the exit code of its verdict."""
    return run_check(_run, argv)


def _run(argv: list[str]) -> int:
    words = argv[: argv.index("--")] if "--" in argv else argv
    parser, run = chaos_store.parser(), chaos_store.run
    if "--server" in words:
        parser, run = chaos_server.parser(), chaos_server.run
    elif "--" in argv:
        parser, run = chaos_command.parser(), chaos_command.run
    elif argv[1:] and shutil.which(argv[0]):
        parser.error(f"put -- in front of a command: engine chaos -- {quote(argv[0])} …")
    elif _has_positional(parser, words):
        parser, run = chaos_class.parser(), chaos_class.run
    elif argv == [DESCRIBE]:
        parser.modes = _parsers()[1:]
    _refuse_flags_of_other_modes(parser, words)
    return run(parser, parser.parse_args(words), argv)


def _parsers() -> list[Parser]:
    return [mode.parser() for mode in (chaos_store, chaos_class, chaos_command, chaos_server)]


def _has_positional(parser: Parser, words: list[str]) -> bool:
    """Return whether the command line has a positional argument: a word that is neither an option
    nor an option's value."""
    is_value = False
    for word in words:
        if not is_value and not word.startswith("-") and word != DESCRIBE:
            return True
        action = parser.find_option(word)
        is_value = word.startswith("-") and "=" not in word and not (action and action.nargs == 0)
    return False


def _refuse_flags_of_other_modes(parser: Parser, words: list[str]) -> None:
    unknown = [word for word in words if word.startswith("--") and not parser.find_option(word)]
    for word in unknown:
        if modes := [f"`{one.prog}`" for one in _parsers() if one.find_option(word)]:
            parser.error(f"{word.partition('=')[0]} is only valid in {' and '.join(modes)}")
