"""Server of the labrpc tests as a real process, with its messages.

The core (`Handlers`) runs in the usual environment of a service, started by
`engine.testing.chaos.process_cluster`. Handlers run concurrently: one that takes 20 s delays no
other response.
"""

# Annotations must be types, not text, because the codec reads them and would have to compile text.
import argparse
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from engine.record import Record
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import run
from engine.sansio import SECOND, Event, Link, Nanos, Ready, Received, Send
from engine.sansio_server import Server
from engine.wire.codec import AnyMessage, register_message
from engine.wire.endpoint import Listener

SLEEP: Nanos = 20 * SECOND


@register_message(230)
class Request(Record):
    """Request. The response contains the same `number`."""

    number: int
    handler: str
    argument: AnyMessage


@register_message(231)
class Answer(Record):
    number: int
    result: AnyMessage


@register_message(232)
class Number(Record):
    value: int


@register_message(233)
class Text(Record):
    value: str


@register_message(234)
class Junk(Record):
    """Argument with a field."""

    x: int


@register_message(235)
class Pointer(Record):
    """Replacement for a pointer to Junk, which may be absent."""

    to: Junk | None


@register_message(236)
class JunkReply(Record):
    x: str


@register_message(237)
class Wrong(Record):
    """Error response: there is no such handler, or it takes another argument."""

    text: str


@register_message(238)
class Log(Record):
    """Handled requests: the numbers that were arguments, and the total count."""

    numbers: tuple[int, ...] = ()
    handled: int = 0


class Handler(NamedTuple):
    """Handler with the class of its argument and its delay."""

    takes: type
    work: Callable[[Any], Any]
    takes_time: Nanos = 0


def _number(text: str) -> int:
    """Convert a text like Go's Atoi with its error ignored: 0 for anything but a number."""
    return int(text) if text.isdecimal() and len(text) < 19 else 0


HANDLERS = {
    "number": Handler(Text, lambda text: Number(_number(text.value))),
    "text": Handler(Number, lambda number: Text(f"handler2-{number.value}")),
    "sleep": Handler(Number, lambda number: Number(-number.value), SLEEP),
    "pointer": Handler(
        Pointer, lambda pointer: JunkReply(f"pointer {pointer.to and pointer.to.x}")
    ),
    "value": Handler(Junk, lambda junk: JunkReply(f"no pointer {junk.x}")),
    "length": Handler(Text, lambda text: Number(len(text.value))),
    "letters": Handler(Number, lambda number: Text("y" * number.value)),
}


class Handlers:
    """Core of the server (`engine.sansio.Core`). A `Log` message requests the log."""

    def __init__(self) -> None:
        self._numbers: list[int] = []
        self._handled = 0
        self._working: list[tuple[Nanos, Send]] = []
        self._sends: list[Send] = []

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, Received) and isinstance(event.message, Request):
                self._handle(now, event.link, event.message)
            elif isinstance(event, Received) and isinstance(event.message, Log):
                log = Log(tuple(self._numbers), self._handled)
                self._sends.append(Send(event.link, log))
        self._sends += [send for due, send in self._working if due <= now]
        self._working = [(due, send) for due, send in self._working if due > now]

    def ready(self) -> Ready:
        sends, self._sends = tuple(self._sends), []
        return Ready(sends=sends, wake_at=min((due for due, _ in self._working), default=None))

    def check(self) -> None:
        """Do nothing: there are no invariants."""

    def _handle(self, now: Nanos, link: Link, request: Request) -> None:
        handler, argument = HANDLERS.get(request.handler), request.argument
        if handler is None or type(argument) is not handler.takes:
            wrong = Wrong(f"No handler {request.handler!r} takes a {type(argument).__name__}.")
            self._sends.append(Send(link, Answer(request.number, wrong)))
            return
        self._handled += 1
        if isinstance(argument, Number):
            self._numbers.append(argument.value)
        answer = Answer(request.number, handler.work(argument))
        self._working.append((now + handler.takes_time, Send(link, answer)))


def main() -> None:
    """Serve until a signal arrives."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--listen", required=True)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--via", action="append", help="ignored: this server opens no connections")
    options = parser.parse_args()
    environment = SocketEnvironment(Listener(options.listen, roles=("client",)))
    try:
        run(
            Server(Handlers(), environment),
            environment,
            "the lab serves",
            options.listen,
            options.json,
        )
    finally:
        environment.close()


if __name__ == "__main__":
    main()
