"""`PlainParser`: parses an ordinary, valid command line without `argparse`.

Importing `argparse` and building a parser take longer than a small job. This parser takes the same
declarations as `engine_cmd.flags.Parser`. It either returns the same result, or returns None so
that the caller uses the full parser. Help, errors and unusual forms thus have only one
implementation.
"""

from __future__ import annotations

from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, Callable, Container, Iterator

STDOUT_NAMES = ("-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")
"""Paths that mean standard output. A command line with one of them is left to the full parser,
which decides whether it is allowed."""
DESCRIBE = "\0describe"
"""Special argument that makes a command describe itself instead of running (see `command_tree`). It
contains a NUL, so no real command line has it."""


class _Option(Record):
    """An option with a value."""

    dest: str
    convert: Callable[[str], object]
    choices: Container[object] | None


if TYPE_CHECKING:
    from argparse import Namespace as Flags
else:

    class Flags:
        """Parsed values of a command line, as attributes, like an `argparse.Namespace`."""

        def __init__(self, **values: object) -> None:
            vars(self).update(values)


class PlainParser:
    """Fast parser for simple command lines: options, and positional arguments that are not
    interrupted by options."""

    def __init__(self) -> None:
        self._defaults: dict[str, Any] = {}
        self._options: dict[str, _Option] = {}
        self._constants: dict[str, tuple[str, bool]] = {}
        self._required: set[str] = set()
        self._exclusive: list[set[str]] = []
        self._positionals: list[str] = []

    def positional(self, name: str, metavar: str, help_text: str) -> None:
        """Add a positional argument."""
        self._positionals.append(name)

    def positionals(self, name: str, metavar: str, help_text: str) -> None:
        """Add the last positional argument, a list of one or more words. Every `PlainParser` must
        have one."""
        self._list_name = name

    def flag(self, name: str, help_text: str) -> None:
        """Add an option without a value."""
        self._defaults[_dest(name)] = False
        self._constants[name] = (_dest(name), True)

    def exclusive_flags(self, help_texts: dict[str, str]) -> None:
        """Add options without a value, of which at most one may be given."""
        for name, help_text in help_texts.items():
            self.flag(name, help_text)
        self._exclusive.append(set(help_texts))

    def switch(self, name: str, help_text: str) -> None:
        """Add `--NAME` and `--no-NAME`; the value is None without them."""
        self._defaults[_dest(name)] = None
        self._constants[name] = (_dest(name), True)
        self._constants[f"--no-{name[2:]}"] = (_dest(name), False)

    def option(
        self,
        name: str,
        metavar: str,
        help_text: str = "",
        *,
        type: Callable[[str], object] = str,  # noqa: A002 (the name in argparse)
        default: object = None,
        dest: str = "",
        choices: Container[object] | None = None,
        required: bool = False,
    ) -> None:
        """Add an option with a value."""
        option = self._options[name] = _Option(dest or _dest(name), type, choices)
        self._defaults[option.dest] = default
        if required:
            self._required.add(name)

    def hidden_option(self, name: str) -> None:
        """Add an option that takes a string, and that the help does not show."""
        self.option(name, "", default="")

    def repeatable(self, name: str, metavar: str, help_text: str = "", **details: Any) -> None:
        """Add an option whose values are collected in a list."""
        self.option(name, metavar, default=[], **details)

    def parse(self, argv: list[str]) -> Flags | None:
        """Return the values, or None if the command line needs the full parser."""
        values = dict(self._defaults)
        given: set[str] = set()
        positionals: list[str] = []
        closed = False
        words = iter(argv)
        for word in words:
            if word.startswith("-"):
                if not self._take_option(word, words, values):
                    return None
                given.add(word.partition("=")[0])
                closed = bool(positionals)
            elif closed or word == DESCRIBE:
                return None
            else:
                positionals.append(word)
        single = len(self._positionals)
        conflict = any(len(group & given) > 1 for group in self._exclusive)
        if conflict or self._required - given or len(positionals) <= single:
            return None
        values.update(zip(self._positionals, positionals, strict=False))
        values[self._list_name] = positionals[single:]
        return Flags(**values)

    def _take_option(self, word: str, rest: Iterator[str], values: dict[str, Any]) -> bool:
        """Store the value of the option `word` in `values`. Return False if the option is unknown,
        invalid or unusual, so that the full parser must handle it."""
        if word in self._constants:
            dest, constant = self._constants[word]
            values[dest] = constant
            return True
        name, equals, text = word.partition("=")
        if not equals:
            text = next(rest, "")
        option = self._options.get(name)
        if option is None or not text or text.startswith("-") or text in STDOUT_NAMES:
            return False
        try:
            value = option.convert(text)
        except Exception:  # the full parser converts it again, and reports the error
            return False
        if option.choices is not None and value not in option.choices:
            return False
        is_list = isinstance(self._defaults[option.dest], list)
        values[option.dest] = [*values[option.dest], value] if is_list else value
        return True


def _dest(name: str) -> str:
    return name[2:].replace("-", "_")
