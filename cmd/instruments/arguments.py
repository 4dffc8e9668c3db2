"""Checks of arguments that several testing and benchmark commands make before they start
anything."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress

from engine.errors import NotFoundError, UsageError


def require_program(command: list[str], verb: str) -> None:
    """Raise EngineError unless the command after `VERB --` can be started."""
    example = f"`{verb} -- python app.py`"
    if not command:
        raise UsageError(f"No command follows --: give one, as in {example}.")
    if (path := shutil.which(command[0])) is None:
        raise NotFoundError(
            f"{command[0]!r} is not an executable file, nor a program in PATH: for a script, give "
            f"its interpreter first, as in {example}."
        )
    with suppress(OSError), open(path, "rb") as file:  # the kernel would blame the script
        line = re.match(rb"#![ \t]*([^ \t\n\0]+)", file.read(256))
        if line and not os.path.exists(line[1]):
            raise NotFoundError(
                f"The interpreter {os.fsdecode(line[1])!r} does not exist: correct the first line "
                f"of {path}."
            )


def words_of(commands: Iterable[str]) -> Iterator[str]:
    """Yield the words of shell commands, any of which may name a file that the commands read."""
    for command in commands:
        lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        with suppress(ValueError):  # the shell reports an unclosed quote
            for word in lexer:
                yield from (word, word.partition("=")[2])
