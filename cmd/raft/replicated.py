"""Verbs of `engine raft` for a replicated Python class: `up`, `down` and `call`. They reuse the
commands of the key/value store, with the class as the state machine."""

from __future__ import annotations

import os
import re
import sys
from typing import TYPE_CHECKING

from engine.errors import EngineError, RefusedError, UsageError
from engine.terminal import print_data, quote_path
from engine_cmd.flags import (
    Parser,
    connection_options,
    folder_flag,
    int_between,
    non_negative_int,
    parse_client_flags,
    print_result,
)

if TYPE_CHECKING:
    from engine.replicated.definition import ReplicatedClass

CLASS_HELP = "FILE.py:Class, or module:Class"
OWN_FILES = r"\d+(\.log)?|up\.log(\.1)?|lock|supervisor\.json|lost\+found|\..*"
"""Pattern for the names of files that an interrupted start may leave behind. A folder that has only
such files still counts as empty."""
CALL_EXAMPLES = """\
examples:
  engine raft call app.py:Counter add 5
  engine raft call app.py:Bank transfer alice bob amount=10 --cluster data
  engine raft call app.py:Queue push "{'id': 7, 'tags': ('a', 'b')}"

Each argument is converted to the type with which its parameter is annotated: 1.50 to a Decimal,
2030-01-31 to a date, a number of seconds to a timedelta, "{'sku': 'a'}" to a dataclass, and a
member's name or value to an enum. Without an annotation, an argument is read as a Python literal
if it is one, and otherwise as a string. NAME=VALUE is a keyword argument if the method has a
parameter NAME. The exit code is 1 if the method raises an exception.
"""


def export_class(definition: ReplicatedClass) -> str:
    """Return the name under which child processes can import a class. If the class was found
    through the working directory, also add that directory to `PYTHONPATH`."""
    name = definition.import_name()
    if not name.rpartition(":")[0].endswith(".py") and os.getcwd() in sys.path:
        paths = os.environ.get("PYTHONPATH"), os.getcwd()
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    return name


def up(argv: list[str]) -> int:
    """start replicas of a Python class on this machine"""
    from engine_cmd.kv import admin as kv_admin
    from engine_cmd.kv.serve import parent_flag
    from engine_cmd.replica_flags import election_timeout_arguments, election_timeout_flag

    description = (
        "Start and supervise the replicas of a class that has @command and @query methods."
    )
    parser = Parser(prog="engine raft up", description=description)
    parser.positional("name", "CLASS", CLASS_HELP)
    parser.option("--dir", "DIR", "data folder; created if missing (default: CLASS.raft)")
    help_text = "number of replicas, 1 to 9 (default: 3)"
    parser.option("--replicas", "N", help_text, type=int_between(1, 9), default=0)
    parser.flag("--detach", "return once a leader is elected")
    help_text = "log size at which a snapshot is taken (default: 4 MiB); 0 for never"
    parser.option("--snapshot-bytes", "N", help_text, type=non_negative_int, default=4 << 20)
    election_timeout_flag(parser)
    parent_flag(parser)
    parser.flag("--json", "print one JSON object once the group serves")
    flags = parser.parse_args(argv)
    from engine.replicated.definition import load_class

    definition = load_class(flags.name)
    definition.create()
    folder = flags.dir or _default_folder(definition)
    _check_folder(definition, folder)
    arguments = [f"--replicate={export_class(definition)}", f"--dir={folder}"]
    arguments += [f"--replicas={flags.replicas}", f"--snapshot-bytes={flags.snapshot_bytes}"]
    arguments += [f"--parent={flags.parent}", *election_timeout_arguments(flags)]
    if flags.detach:
        arguments.append("--detach")
    if flags.json:
        arguments.append("--json")
    return kv_admin.up(arguments)


def _default_folder(definition: ReplicatedClass) -> str:
    return f"{definition.name}.raft"


def _check_folder(definition: ReplicatedClass, folder: str) -> None:
    """Raise RefusedError unless a folder can hold the replicas of this class. It must not contain a
    key/value store, unrelated files, or data written by incompatible code."""
    from engine.kv.class_data import not_a_class
    from engine.kv.class_folder import class_folders
    from engine.kv.cluster_config import has_log, is_marked_as_sharded, read_cluster
    from engine.replicated.fingerprint import ReachedCode
    from engine.replicated.request_handler import check_folder

    fingerprint, marked = ReachedCode(definition).fingerprint(), class_folders(folder)
    for replica in marked:
        check_folder(fingerprint, replica, folder)
    if marked:
        return
    if not os.path.exists(os.path.join(folder, "cluster.json")):
        names = os.listdir(folder) if os.path.isdir(folder) and os.access(folder, os.R_OK) else []
        if others := sorted(name for name in names if not re.fullmatch(OWN_FILES, name)):
            raise RefusedError(
                f"{folder} has other files, such as {others[0]}: name a new or an empty folder."
            )
        return
    if is_marked_as_sharded(folder) or any(map(has_log, read_cluster(folder)[0])):
        raise not_a_class(folder)


def down(argv: list[str]) -> int:
    """stop the replicas of a class"""
    from engine_cmd.kv import admin as kv_admin

    parser = Parser(prog="engine raft down", description="Stop the replicas; their data is kept.")
    folder_flag(parser, "folder of `engine raft up`")
    parser.flag("--json", "print one JSON object, also for errors")
    parser.parse_args(argv)
    return kv_admin.down(argv)


def call(argv: list[str]) -> int:
    """call a command or a query of a class"""
    description = "Call a command or a query of a replicated class, and print its result."
    parser = Parser(prog="engine raft call", description=description, epilog=CALL_EXAMPLES)
    parser.positional("name", "CLASS", CLASS_HELP)
    parser.positional("method", "METHOD", "a command or a query")
    parser.add_argument("arguments", metavar="ARGUMENT", nargs="*", help="VALUE, or NAME=VALUE")
    flags = parse_client_flags(parser, argv, "the replicas' folder or endpoints, else CLASS.raft")
    from engine.replicated.definition import load_class

    definition = load_class(flags.name)
    if flags.method not in definition.methods:
        known = ", ".join(definition.methods)
        raise UsageError(
            f"{definition.name} has no command or query {flags.method!r}: use {known}."
        )
    from engine.replicated.client import connect
    from engine.replicated.json_values import short_repr, to_json
    from engine.replicated.values import EXTENDED

    arguments, keywords = _parse_arguments(definition, flags.method, flags.arguments)
    cluster = flags.cluster or _default_folder(definition)
    if not flags.cluster and not os.path.isdir(cluster):
        raise UsageError(
            f"There is no {cluster}: give --cluster, or run `engine raft up "
            f"{quote_path(flags.name)}`."
        )
    with connect(definition.cls, cluster, **connection_options(flags)) as client:
        try:
            result = getattr(client, flags.method)(*arguments, **keywords)
        except EngineError:
            raise
        except Exception as error:
            raise EngineError(f"{short_repr(error)} was {error.__notes__[-1]}.") from None
    encoded = to_json(definition.codec, result)
    try:
        if isinstance(result, str) or flags.json or result is None:
            line = result if isinstance(result, str) else ""
        else:  # `repr` would repeat shared objects
            is_plain = not definition.codec.pack(result).startswith(EXTENDED)
            line = repr(result) if is_plain else f"a {type(result).__name__} too large to print"
    except Exception as error:
        raise EngineError(
            f"{definition.name}.{flags.method} was carried out, but the repr of its result failed"
            f"{definition.place_of(error)} with {short_repr(error)}: use --json."
        ) from None
    print_result(flags, {"result": encoded})
    if line and not flags.json:
        print_data(line)
    return 0


def _parse_arguments(
    definition: ReplicatedClass, method: str, words: list[str]
) -> tuple[list[object], dict[str, object]]:
    """Convert the words of a command line to positional and keyword arguments for `method`,
    following its annotations. Raises UsageError if they do not fit its signature."""
    from inspect import formatannotation

    from engine.replicated.text_values import annotation_of, from_text
    from engine.signatures import signature

    function = getattr(definition.cls, method)
    expected = signature(function)
    arguments, keywords = [], {}
    for word in words:
        name, equals, text = word.partition("=")
        if equals and name in expected.parameters:
            keywords[name] = text
        else:
            arguments.append(word)
    try:
        bound = expected.bind(None, *arguments, **keywords)
    except TypeError as error:
        raise UsageError(f"{definition.name}.{method}{expected}: {error}.") from None

    def value_of(name: str, given: object) -> object:
        # A tuple holds the words for `*args`; any other value needs no conversion.
        if not isinstance(given, str):
            return tuple(value_of(name, one) for one in given) if type(given) is tuple else given
        hint = annotation_of(function, name)
        try:
            return from_text(given, hint)
        except ValueError:
            raise UsageError(
                f"{given!r} is no {formatannotation(hint)}, which {name} of {definition.name}."
                f"{method} must be: `engine raft call --help` shows how to write values."
            ) from None

    bound.arguments.update({name: value_of(name, one) for name, one in bound.arguments.items()})
    return list(bound.args[1:]), bound.kwargs
