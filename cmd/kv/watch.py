"""`engine kv watch`: print the changes of keys, or run a command for each."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from engine.errors import EngineError
from engine.kv.client.json_bytes import bytes_to_json, value_to_json
from engine.terminal import data_writer, print_notice
from engine_cmd.flags import kv_parser, non_negative_int, print_json
from engine_cmd.kv.client_flags import connect, parse_flags, value_text
from engine_cmd.kv.values import text_bytes

if TYPE_CHECKING:
    from engine.kv.client.store import Store, WatchStream
    from engine.kv.client.watches.watch import Event

HELP = """\
Print the changes of a key, one per line, until interrupted; or run a command for each change, in
order and one at a time. The command has the value on stdin, and these variables:
  ENGINE_WATCH_EVENT        put or delete
  ENGINE_WATCH_KEY          the key, with \\0 for a NUL byte; ENGINE_WATCH_KEY_BASE64 has its bytes
  ENGINE_WATCH_KIND         string; or hash, list, set, zset or stream, which have no value
  ENGINE_WATCH_REVISION     the revision of the change
  ENGINE_WATCH_AFTER        the --after value with which a new watch would continue
If the command fails, the watch ends with its exit code. It prints the --after value with which a
new watch repeats the failed change, and possibly other changes of the same transaction. The command
has no terminal. Signals are passed on to it and its children, but a SIGKILL of the watch does not
end the children.

--json prints event, revision, key and value. For a sharded store it adds `after`, as a string,
because JSON parsers round large numbers. An outage is reported on stderr after two seconds.
"""
CHECK_SECONDS = 0.25
"""Interval in which an idle watch checks for signals and for a closed pipe."""
OUTAGE_SECONDS = 2.0
"""An outage is reported on stderr once it has lasted this long. An ordinary change of the leader is
shorter."""
STDOUT = 1


def watch(argv: list[str]) -> int:
    """print the changes of a key, or run a command for each"""
    parser = kv_parser("watch", HELP)
    parser.usage = "engine kv watch KEY [flags] [-- COMMAND …]"
    parser.add_argument("key", metavar="KEY", nargs="?")
    parser.flag("--prefix", "all keys with this prefix")
    help_text = "print events after this revision (default: the current one)"
    help_text += "; in a sharded store, use the `after` that --json prints"
    parser.option("--after", "REVISION", help_text, type=non_negative_int)
    parser.option("--limit", "N", "stop after N events", type=non_negative_int, default=0)
    parser.flag("--announce", "print a START line on stdout as soon as the watch is active")
    parser.flag("--keep-going", "continue with the next change if the command fails")
    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    end = argv.index("--") if "--" in argv else len(argv)
    flags, command = parse_flags(parser, argv[:end]), argv[end + 1 :]
    if flags.key is None:  # `watch -- KEY`, for a key that begins with a dash
        if not command:
            parser.error("the following arguments are required: KEY")
        flags.key, *rest = command
        if rest and rest[0] != "--":
            parser.error("KEY is missing before `--`")
        command = rest[1:]
    if command:
        _run_commands(flags, command)
    else:
        _print_events(flags)
    return 0


def _print_events(flags: Namespace) -> None:
    with connect(flags) as store:
        stream = _begin(flags, store)
        for event, _ in _events(flags, stream, _check_stdout):
            kind = "delete" if event.deleted else "put"
            if flags.json:
                line = {"event": kind, "revision": event.revision, "key": bytes_to_json(event.key)}
                line |= value_to_json(event.value)
                # As text, because many readers of JSON round large numbers.
                print_json({**line, "after": str(stream.after)} if store.is_sharded else line)
            else:
                _print_fields(event.revision, kind, event.key, value_text(event))


def _print_fields(revision: int, kind: str, key: bytes, value: bytes) -> None:
    data_writer()(b"%d\t%b\t%b\t%b\n" % (revision, kind.upper().encode(), key, value))
    sys.stdout.flush()


def _run_commands(flags: Namespace, arguments: list[str]) -> None:
    from engine.kv.locks.event_command import EventCommand
    from engine.kv.locks.signals import SignalQueue

    command = EventCommand(arguments)
    with SignalQueue() as signals, connect(flags) as store:
        stream = _begin(flags, store)
        signals.collect(stops=False)

        def check() -> None:
            signals.raise_if_arrived()
            _check_stdout()

        for event, before in _events(flags, stream, check):
            check()
            code = command.run(event, stream.after, signals)
            if not code:
                continue
            check()  # the command may have failed because of the closed pipe
            key = event.key[:200].decode(errors="replace")
            failure = f"{arguments[0]!a} ended with exit code {code} for the key {key!r}"
            if flags.keep_going:
                print_notice(f"{failure} at revision {event.revision}.")
                continue
            # A position from before a long idle time may be compacted.
            again = before if store.is_sharded and flags.prefix else event.revision - 1
            error = EngineError(f"{failure}: watch with --after {again} to continue there.")
            error.exit_code = code
            raise error


def _begin(flags: Namespace, store: Store) -> WatchStream:
    """Start the watch and return it. Also print the revision after which it begins: on stdout with
    `--announce`, and otherwise on stderr, unless the user has chosen that revision with `--after`.
    """
    stream = store.watch(text_bytes(flags.key), prefix=flags.prefix, after=flags.after)
    if flags.announce and flags.json:
        print_json({"event": "start", "after": str(stream.after)})
    elif flags.announce:
        _print_fields(stream.after, "start", text_bytes(flags.key), b"")
    elif flags.after is None:
        print_notice(f"watching after revision {stream.after}")
    return stream


def _events(
    flags: Namespace, stream: WatchStream, check: Callable[[], None]
) -> Iterator[tuple[Event, int]]:
    """Yield each event, with the `--after` revision from which a new watch would deliver it again.
    Call `check` regularly while no event arrives, and report outages on stderr."""
    count, is_down = 0, False
    while not flags.limit or count < flags.limit:
        before = stream.after
        event = stream.wait(CHECK_SECONDS)
        outage = stream.outage_seconds()
        if outage >= OUTAGE_SECONDS and not is_down:
            is_down = True
            print_notice("the store is unreachable; the watch waits for it")
        elif is_down and not outage:
            is_down = False
            print_notice("the store is reachable again; the watch continues")
        if event is None:
            check()
        else:
            count += 1
            yield event, before


def _check_stdout() -> None:
    """Raise BrokenPipeError if the reader has closed the pipe, as `head` does."""
    import select

    poll = select.poll()
    poll.register(STDOUT, select.POLLOUT)  # macOS reports nothing for an empty mask
    if any(flags & (select.POLLERR | select.POLLHUP) for _, flags in poll.poll(0)):
        raise BrokenPipeError


VERBS = (watch,)
