"""Flags and parsers that several commands share; their errors are `UsageError`."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from io import BufferedReader
from itertools import takewhile
from typing import Any, NoReturn, TypedDict, cast

from engine.errors import EngineError, UsageError
from engine.terminal import (
    command_line,
    print_data,
    print_lines,
    print_text,
    printable,
    printable_json,
    printable_lines,
)
from engine_cmd.layout import fit_help
from engine_cmd.plain_flags import DESCRIBE, STDOUT_NAMES

PATH_METAVARS = ("FILE", "DIR", "OUT", "KEYS", "STORE", "CERT", "CA", "KEYFILE")
"""Metavars of arguments that name a file or a folder."""
DASH_ADVICE = "a path, such as ./- for the name -"


class Described(BaseException):
    """Exception by which a command describes itself when it is called with the argument `DESCRIBE`.

    `subject` is the command's parser, or for a group its verbs with their summaries. Like the
    `SystemExit` of `--help`, it is not an error.
    """

    def __init__(self, subject: Parser | dict[str, str]) -> None:
        self.subject = subject


class UnknownVerb(UsageError):
    """A word is not a verb of its group; `main.dispatch` adds advice to the message."""

    def __init__(self, group: Iterable[str], word: str) -> None:
        self.group, self.word = tuple(group), word
        super().__init__(f"There is no `{command_line(['engine', *self.group, word])}`")


def help_arguments(words: list[str]) -> list[str]:
    """Translate the words after `help` into a command line that ends with `--help`: `help kv put`
    becomes `kv put --help`."""
    return [*takewhile(lambda word: not word.startswith("-"), words), "--help"]


def _perhaps(word: str, known: Iterable[str]) -> str:
    """Return "; perhaps you mean X", where X is the known word closest to a mistyped one. Return ""
    if no known word is close."""
    from difflib import get_close_matches

    close = get_close_matches(word, list(known), n=1, cutoff=0.75 if word[:2] == "--" else 0.6)
    return f"; perhaps you mean {close[0]}" if close else ""


class _HelpFormatter(argparse.HelpFormatter):
    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return indent + printable_lines(fit_help(text))

    def _split_lines(self, text: str, width: int) -> list[str]:
        from textwrap import wrap

        text = printable(" ".join(text.split()))
        return wrap(text, width, break_long_words=False, break_on_hyphens=False)


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` instead of exiting, so that `--json` also applies
    to invalid usage.

    A path argument accepts `-` only if its help text contains the word stdin or stdout, and so says
    what `-` means.
    """

    modes: Sequence[Parser] = ()
    """Parsers of this command's other modes, such as `engine chaos --server`, for completion and
    the manual."""

    def __init__(self, **options: Any) -> None:
        kept = {"formatter_class": _HelpFormatter, "allow_abbrev": False, "color": False}
        super().__init__(**{**kept, **options})

    def error(self, message: str) -> NoReturn:
        message = re.sub(r"://.*@", "://…@", message)  # a URL may have a password
        verbs, separator, command = self.prog.partition(" -- ")
        raise UsageError(f"{message} (see `{verbs} --help{separator}{command}`).")

    def find_option(self, word: str) -> argparse.Action | None:
        """Return the option that a word such as `--seed` or `--seed=7` names."""
        return self._option_string_actions.get(word.partition("=")[0])

    def parse_args(self, args: list[str]) -> argparse.Namespace:  # type: ignore[override]
        if args == [DESCRIBE]:
            raise Described(self)
        flags, unknown = self.parse_known_args(args)
        if unknown:
            shown = (action for action in self._actions if action.help != argparse.SUPPRESS)
            names = [name for action in shown for name in action.option_strings]
            flag = unknown[0].partition("=")[0]
            advice = _perhaps(flag, names) if flag.startswith("-") and flag not in names else ""
            self.error(f"unrecognized arguments: {' '.join(unknown)}{advice}")
        for action in self._actions:
            if action.metavar in PATH_METAVARS:
                self._check_streams(action, flags)
        return flags

    def _check_value(self, action: argparse.Action, value: object) -> None:
        """Check a value against an argument's choices, and suggest the closest choice for a typo. A
        positional `help` prints the help, as it does in place of a verb."""
        try:
            super()._check_value(action, value)
        except argparse.ArgumentError as error:
            if value == "help" and not action.option_strings:
                self.print_help()
                self.exit()
            self.error(f"{error}{_perhaps(str(value), map(str, action.choices or ()))}")

    def _check_streams(self, action: argparse.Action, flags: argparse.Namespace) -> None:
        """Refuse the path `-` unless the argument's help text mentions the stream that it means,
        and /dev/stdout in place of a folder."""
        value, help_text = getattr(flags, action.dest, None), action.help or ""
        if value in STDOUT_NAMES and "stdout" in help_text:
            setattr(flags, action.dest, "-")
            return
        refused = ("-",) if action.metavar == "FILE" else STDOUT_NAMES
        for path in value if isinstance(value, list) else [value]:
            if path in refused and not (path == "-" and "stdin" in help_text):
                name = next(iter(action.option_strings), action.metavar)
                advice = DASH_ADVICE if path == "-" else "another path"
                self.error(f"{name} {path} cannot be a standard stream: give {advice}")

    def positional(self, name: str, metavar: str, help_text: str) -> None:
        """Add a positional argument."""
        self.add_argument(name, metavar=metavar, help=help_text)

    def positionals(self, name: str, metavar: str, help_text: str) -> None:
        """Add a positional argument that is a list of one or more words."""
        self.add_argument(name, nargs="+", metavar=metavar, help=help_text)

    def flag(self, name: str, help_text: str) -> None:
        """Add an option without a value."""
        self.add_argument(name, action="store_true", help=help_text)

    def exclusive_flags(self, help_texts: dict[str, str]) -> None:
        """Add options without a value, of which at most one may be given."""
        group = self.add_mutually_exclusive_group()
        for name, help_text in help_texts.items():
            group.add_argument(name, action="store_true", help=help_text)

    def switch(self, name: str, help_text: str) -> None:
        """Add `--NAME` and `--no-NAME`; the value is None without them."""
        self.add_argument(name, action=argparse.BooleanOptionalAction, help=help_text)

    def hidden_option(self, name: str) -> None:
        """Add an option that takes a string, and that the help does not show."""
        self.add_argument(name, default="", help=argparse.SUPPRESS)

    def option(self, name: str, metavar: str, help_text: str = "", **details: Any) -> None:
        """Add an option with a value; `details` are other arguments of `add_argument`."""
        self.add_argument(name, metavar=metavar, help=help_text or None, **details)

    def repeatable(self, name: str, metavar: str, help_text: str = "", **details: Any) -> None:
        """Add an option whose values are collected in a list."""
        self.option(name, metavar, help_text, action="append", default=[], **details)


def address_mapping(text: str) -> tuple[str, str]:
    """Parse a value of `--via` into (address of a server, address of the proxy or tunnel that leads
    to it)."""
    address, _, way = text.partition("=")
    if not address or not way:
        raise argparse.ArgumentTypeError(f"{text!r} is not ADDRESS=WAY")
    return address, way


def to_float(text: str) -> float:
    """Parse a float. Return 0 for text that is not a number, which the callers' range checks then
    refuse."""
    try:
        return float(text)
    except ValueError:
        return 0.0


def seconds(text: str) -> float | None:
    """Parse a positive number of seconds. Return None for the word `never`."""
    if text == "never":
        return None
    value = to_float(text)
    if not 0 < value < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number of seconds, nor never")
    return value


def non_negative_int(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a number without sign or fraction")
    return int(text)


def int_between(first: int, last: int) -> Callable[[str], int]:
    """Return a function that parses a number from `first` to `last`."""

    def parse(text: str) -> int:
        if not text.isdecimal() or not first <= int(text) <= last:
            raise argparse.ArgumentTypeError(f"{text!r} is not a number from {first} to {last:,}")
        return int(text)

    return parse


def float_between(first: float, last: float) -> Callable[[str], float]:
    """Return a function that parses a float from `first` to `last`. `first` must be positive."""

    def parse(text: str) -> float:
        if not first <= (value := to_float(text)) <= last:
            raise argparse.ArgumentTypeError(f"{text!r} is not a number from {first} to {last:,}")
        return value

    return parse


def keyring_path(text: str) -> str:
    """Check the value of `--keys`, and return it. It is a key folder, or FOLDER/NAME for one key in
    such a folder."""
    if not os.path.isdir(text) and not os.path.isfile(f"{text}.secret"):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a key folder: `engine keys new` creates one"
        )
    return text


def serve_flags(parser: Parser) -> None:
    """Add the flags of every server."""
    parser.option(
        "--listen",
        "ENDPOINT",
        "address to listen at: ipc:///PATH in a private folder, or tcp://127.0.0.1:PORT (default: "
        "a new socket)",
        default="ipc://*",
    )
    parser.flag("--json", "print one JSON object when the server is ready")
    connection_flags(parser, "; created if missing")


def client_flags(parser: Parser, cluster: str, timeout: float = 10.0) -> None:
    """Add the flags of every client command; `cluster` is the help text of `--cluster`."""
    cluster_flag(parser, cluster)
    help_text = f"timeout in seconds, or never (default: {timeout:g})"
    parser.option("--timeout", "S", help_text, type=seconds, default=timeout)
    parser.flag("--json", "print one JSON object, also for errors")
    connection_flags(parser, "")


def parse_client_flags(
    parser: Parser, argv: list[str], cluster: str, timeout: float = 10.0
) -> argparse.Namespace:
    """Add the flags of every client command to `parser`, and parse the command line."""
    client_flags(parser, cluster, timeout)
    return parser.parse_args(argv)


def cluster_flag(parser: Parser, cluster: str) -> None:
    help_text = f"{cluster} (default: $ENGINE_CLUSTER)"
    default = os.environ.get("ENGINE_CLUSTER")
    parser.add_argument("--cluster", metavar="STORE", help=help_text, default=default)


def folder_flag(parser: Parser, help_text: str, names: Iterable[str] = ("--cluster",)) -> None:
    """Add the option that names a store's folder; its value is stored as `dir`. It is required
    unless ENGINE_CLUSTER is set."""
    store = os.environ.get("ENGINE_CLUSTER") or None
    parser.add_argument(
        *names,
        dest="dir",
        metavar="STORE",
        help=f"{help_text} (default: $ENGINE_CLUSTER)",
        default=store,
        required=not store,
    )


def connection_flags(parser: Parser, made: str) -> None:
    keys_flag(parser, "token")  # both flags set the same value
    parser.option(
        "--token",
        "FILE",
        f"file with the secret that protects tcp on 127.0.0.1{made}",
        default=argparse.SUPPRESS,
    )
    help_text = "reach ADDRESS by connecting to WAY, the address of a proxy or tunnel; repeatable"
    parser.repeatable("--via", "ADDRESS=WAY", help_text, type=address_mapping)


def keys_flag(parser: Parser, dest: str) -> None:
    help_text = (
        "key folder from `engine keys`, needed for tcp between hosts (default: $ENGINE_KEYS)"
    )
    folder = os.environ.get("ENGINE_KEYS") or None
    parser.option("--keys", "DIR", help_text, type=keyring_path, dest=dest, default=folder)


class ConnectionOptions(TypedDict):
    timeout: float | None
    token: str | None
    via: dict[str, str]


def connection_options(flags: argparse.Namespace) -> ConnectionOptions:
    """Return the keyword arguments `timeout`, `token` and `via` for a client, from the parsed
    flags."""
    return {"timeout": flags.timeout, "token": flags.token, "via": dict(flags.via)}


def require_cluster(cluster: str | None, example: str) -> str:
    """Return the value of `--cluster`; UsageError if there is none."""
    if not cluster:
        raise UsageError(f"No service address: give --cluster {example}, or set ENGINE_CLUSTER.")
    return cluster


def ensure_token_file(listen: str, token: str | None) -> str | None:
    """Create the token file if a server listens on TCP and the file is missing. Return `token`
    unchanged."""
    if token is not None and listen.startswith("tcp://") and not os.path.lexists(token):
        from engine.wire.token_auth import make_token

        make_token(token)
    return token


def standard_input() -> BufferedReader:
    """Return stdin, for an argument `-`. Raises UsageError if it is closed."""
    from engine.closed_streams import is_stdin_closed

    if is_stdin_closed():
        raise UsageError("- is standard input, which is closed: redirect a file or a pipe to it.")
    return cast(BufferedReader, sys.stdin.buffer)


def print_json(value: Mapping[str, object]) -> None:
    """Print one JSON object on one line of stdout."""
    import json

    print_data(printable_json(json.dumps(value, ensure_ascii=False)), flush=True)


def print_result(flags: argparse.Namespace, result: Mapping[str, object], *lines: str) -> None:
    """Print a result as one JSON object or as lines."""
    if flags.json:
        print_json({**result, "error": None})
    elif any(lines):
        print_lines(*lines)


def fail_with_result(
    flags: argparse.Namespace, error: EngineError, result: Mapping[str, object], *lines: str
) -> int:
    """Print a result and raise an error; with `--json`, print both as one object and return the
    exit code."""
    if not flags.json:
        print_result(flags, result, *lines)
        raise error
    print_json({**result, "error": str(error), "exit_code": error.exit_code, "detail": ""})
    return error.exit_code


Verb = Callable[[list[str]], int]
"""A function that implements a subcommand: it takes the arguments and returns the exit code.

The function's name is the subcommand's name, without a trailing `_` (as in `list_`). Its docstring
is the summary that the help shows.
"""


class CommandGroup:
    """A command with subcommands, `engine NAME VERB`: dispatches to the verb's function, and prints
    the group's help."""

    def __init__(self, name: str, examples: str, verbs: Iterable[Verb]) -> None:
        self.name, self.examples = name, examples
        self.verbs = {verb.__name__.removesuffix("_").replace("_", "-"): verb for verb in verbs}

    def summaries(self) -> dict[str, str]:
        return {name: verb.__doc__ or "" for name, verb in self.verbs.items()}

    def main(self, argv: list[str]) -> int:
        """Run a subcommand and return its exit code. Operational errors are raised."""
        verb, rest = (argv[0], argv[1:]) if argv else ("--help", [])
        if verb in ("--help", "-h"):
            print_text(fit_help(self.usage()))
            return 0 if argv else 2
        if verb == "help":
            return self.main(help_arguments(rest))
        if verb == DESCRIBE:
            raise Described(self.summaries())
        if verb not in self.verbs:
            raise UnknownVerb(self.name.split(), verb)
        return self.verbs[verb](rest)

    def usage(self) -> str:
        summaries = self.summaries()
        width = max(11, *map(len, summaries)) + 2
        verbs = "".join(f"  {name:<{width}}{text}\n" for name, text in summaries.items())
        return f"usage: engine {self.name} VERB …\n\nverbs:\n{verbs}\n{self.examples}"

    def parser(self, verb: str, description: str) -> Parser:
        return Parser(prog=f"engine {self.name} {verb}", description=description)


def kv_parser(verb: str, description: str) -> Parser:
    """Return the parser of `engine kv VERB`."""
    return Parser(prog=f"engine kv {verb}", description=description)
