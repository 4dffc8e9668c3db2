"""Scenario tests of protocol cores: golden scripts, a scripted network, and single steps.

A script has a comment that describes it, then blocks of commands, `----`, the exact output, and an
empty line. Each scenario is a file in `scenarios/` beside its test, named condition_result.
`ENGINE_REWRITE=1 pytest tests/AREA/test_scenarios.py` rewrites the outputs: read the diff, and
commit only changes that you can explain.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import pytest

from engine.errors import EngineError
from engine.record import Record
from engine.rpc import RetryingCall
from engine.sansio import (
    PEER,
    SECOND,
    Core,
    Event,
    Link,
    LinkChanged,
    LoopStalled,
    Nanos,
    Ready,
    Received,
    Send,
    peer,
)
from engine.sansio_server import STALL_MIN
from engine.wire.codec import encode

# --- scripts -------------------------------------------------------------------------------------


class Runner(Protocol):
    """Interface that executes the commands of one script."""

    def run(self, line: str) -> list[str]:
        """Return the output lines of one command."""


def scenarios(test: str, at_least: int) -> pytest.MarkDecorator:
    """Parametrize a test's `path` with the scripts beside its file."""
    paths = sorted((Path(test).parent / "scenarios").glob("*.txt"))
    assert len(paths) >= at_least, "scripts are missing"
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.stem)


def run_script(text: str, runner: Runner) -> str:
    """Return the script with its current outputs."""
    out = []
    for block in text.strip().split("\n\n"):
        lines = block.split("\n")
        commands = lines[: lines.index("----")] if "----" in lines else lines
        results = [r for c in commands if not c.startswith("#") for r in runner.run(c)]
        has_commands = any(not c.startswith("#") for c in commands)
        out.append("\n".join([*commands, *(["----", *results] if has_commands else [])]))
    return "\n\n".join(out) + "\n"


def check_golden(path: Path, runner: Runner) -> None:
    """Compare a script's outputs with the current ones, or rewrite them."""
    text = path.read_text()
    output = run_script(text, runner)
    if os.environ.get("ENGINE_REWRITE"):
        path.write_text(output)
    else:
        assert output == text


def find_command(runner: Runner, name: str) -> Callable[..., Any]:
    """Return the method that executes a command."""
    found: Callable[..., Any] = getattr(runner, "do_" + name.replace("-", "_"))
    return found


def stall_events(now: Nanos, wake_at: Nanos | None) -> list[Event]:
    """Return the events that `engine.sansio_server.Server` adds after a stall."""
    if wake_at is None or now - wake_at <= STALL_MIN:
        return []
    return [LoopStalled(now - wake_at)]


# --- scripted network -----------------------------------------------------------------------------

STEPS_MAX = 1000
"""Maximum number of steps for one command; more mean a livelock."""


class SentMessage(Record):
    """A message that a core has sent, and the incarnation of its sender."""

    sender: str
    incarnation: int
    receiver: str
    message: Any


class Network:
    """Cores that only receive what the script delivers. Subclasses add their service.

    Each message between cores gets a number and is printed when it is sent. It then waits until the
    script delivers it: once or never, late or repeatedly. Messages to clients are only printed.

        CLIENT@SERVER VERB WORD…    a new request; `again`: its last one, `again N`: its N-th
        deliver N…                  deliver these messages
        lose N…|all                 drop these messages
        flow                        deliver all messages in order, and those that result from them
        tick SECONDS                advance the time
        sleeps NAME SECONDS         the same while this core is stopped, which then continues
        link NAME PEER up|down      report the state of the connection from NAME to PEER
        dies NAME                   stop a core; messages to it are lost
        quietly COMMAND             print nothing
        dropping COMMAND            drop all messages that it sends to other cores
    """

    def __init__(self) -> None:
        self.now = 0
        self.cores: dict[str, Core] = {}
        self.incarnations: dict[str, int] = {}
        self.wakeups: dict[str, int | None] = {}
        self.sent: list[SentMessage] = []
        self.undelivered: list[int] = []
        self.clients: list[str] = []
        self.requests: dict[str, list[Any]] = {}
        self.nodes: list[str] = []
        self.dropping = False

    # --- for subclasses ---

    def request(self, client: int, sequence: int, words: Sequence[str]) -> Any:
        """Return the message for a client's command."""
        raise NotImplementedError

    def format_message(self, message: Any) -> str:
        """Format a message in a few words."""
        raise NotImplementedError

    def intercept(self, name: str, send: Send) -> list[str] | None:
        """Return the output for a message to a destination outside the network, or None."""
        return None

    def add_core(self, name: str, incarnation: int, core: Core) -> list[str]:
        """Add a core and run its first step."""
        self.cores[name], self.incarnations[name] = core, incarnation
        if name not in self.nodes:
            self.nodes.append(name)
        return self.run_step(name)

    def client_name(self, number: int) -> str:
        """Return the name of a client by its number, which counts from 1."""
        return self.clients[number - 1]

    # --- steps ------------------------------------------------------------------------------------

    def run_step(self, name: str, *events: Event) -> list[str]:
        """Run one step of a core, a nanosecond after the last one. Returns the messages that it
        sends."""
        self.now += 1
        core = self.cores[name]
        core.step(self.now, [*stall_events(self.now, self.wakeups.get(name)), *events])
        core.check()
        ready = core.ready()
        self.wakeups[name] = ready.wake_at
        return [line for send in ready.sends for line in self.record_send(name, send)]

    def record_send(self, name: str, send: Send) -> list[str]:
        """Record and format a message."""
        link, message = send
        intercepted = self.intercept(name, send)
        if intercepted is not None:
            return intercepted
        if link.role == "client":
            return [f"{self.client_name(link.node)} ← {name}: {self.format_message(message)}"]
        if self.dropping:
            return []
        receiver = link.principal if link.role == PEER else self.nodes[link.node]
        self.sent.append(SentMessage(name, self.incarnations[name], receiver, message))
        self.undelivered.append(len(self.sent))
        return [f"{len(self.sent)} {name} → {receiver}: {self.format_message(message)}"]

    def deliver(self, number: int) -> list[str]:
        """Deliver a message to the core that now has the receiver's name."""
        sent = self.sent[number - 1]
        if number in self.undelivered:
            self.undelivered.remove(number)
        if sent.receiver not in self.cores:
            return []
        link = peer(sent.sender)
        if self.is_request(sent.message):
            link = Link("server", self.nodes.index(sent.sender), sent.incarnation)
        return self.run_step(sent.receiver, Received(link, sent.message))

    def is_request(self, message: Any) -> bool:
        """Return whether this message travels from the dialing side to the listener."""
        raise NotImplementedError

    # --- commands ---

    def run(self, line: str) -> list[str]:
        words = line.split()
        if "@" in words[0]:
            return self.send_request(*words[0].split("@"), words[1:])
        lines: list[str] = find_command(self, words[0])(*words[1:])
        return lines

    def send_request(self, client: str, server: str, words: Sequence[str]) -> list[str]:
        if client not in self.clients:
            self.clients.append(client)
        number = self.clients.index(client) + 1
        requests = self.requests.setdefault(client, [])
        if words[0] == "again":
            request = requests[int(words[1]) - 1 if words[1:] else -1]
        else:
            request = self.request(number, len(requests) + 1, words)
            requests.append(request)
        return self.run_step(server, Received(Link("client", number), request))

    def do_deliver(self, *numbers: str) -> list[str]:
        return [line for number in numbers for line in self.deliver(int(number))]

    def do_lose(self, *numbers: str) -> list[str]:
        for number in list(self.undelivered) if numbers == ("all",) else map(int, numbers):
            self.undelivered.remove(number)
        return []

    def do_flow(self) -> list[str]:
        lines = []
        for _ in range(STEPS_MAX):
            if not self.undelivered:
                return lines
            lines += self.deliver(self.undelivered[0])
        raise AssertionError("it never ends")

    def do_tick(self, seconds: str) -> list[str]:
        """Advance the time and run all cores whose wakeup is due, in order."""
        lines, end = [], self.now + int(float(seconds) * SECOND)
        for _ in range(STEPS_MAX):
            due = [(when, name) for name, when in self.wakeups.items() if when is not None]
            when, name = min(due, default=(end + 1, ""))
            if when > end:
                self.now = end
                return lines
            self.now = max(self.now, when)
            lines += self.run_step(name)
        raise AssertionError("it never ends")

    def do_sleeps(self, name: str, seconds: str) -> list[str]:
        wake_at, self.wakeups[name] = self.wakeups[name], None
        lines = self.do_tick(seconds)
        self.wakeups[name] = wake_at
        return lines + self.run_step(name)

    def do_link(self, name: str, other: str, state: str) -> list[str]:
        return self.run_step(name, LinkChanged(peer(other), state == "up"))

    def do_dies(self, name: str) -> list[str]:
        del self.cores[name], self.wakeups[name]
        return []

    def do_quietly(self, *words: str) -> list[str]:
        self.run(" ".join(words))
        return []

    def do_dropping(self, *words: str) -> list[str]:
        self.dropping = True
        try:
            return self.run(" ".join(words))
        finally:
            self.dropping = False


# --- single steps ---------------------------------------------------------------------------------

Step = tuple[Nanos, Sequence[Event]]
"""Delay since the previous step, and the events."""
UNTIL_WAKEUP: Nanos = -1


def run_steps(core: Core, steps: Iterable[Step], now: Nanos = 0) -> list[Ready]:
    """Run a core step by step and return its results.

    Checks that the core keeps its invariants, only sends messages that can be encoded, and never
    requests an immediate wakeup, which would cause a busy loop.
    """
    wake_at: Nanos | None = None
    results = []
    for delay, events in steps:
        if delay == UNTIL_WAKEUP:
            now = now if wake_at is None else wake_at
        else:
            now += delay
        core.step(now, [*stall_events(now, wake_at), *events])
        core.check()
        ready = core.ready()
        assert ready == Ready(sends=ready.sends, wake_at=ready.wake_at), "these services only talk"
        for send in ready.sends:
            encode(send.message)
        wake_at = ready.wake_at
        assert wake_at is None or wake_at > now, (wake_at, now)
        results.append(ready)
    return results


class CallDriver:
    """Driver that runs one call of a client step by step."""

    def __init__(self, call: RetryingCall) -> None:
        self.call = call
        self.now = 0

    def run_step(self, *events: Event, seconds: float = 0) -> list[tuple[str, Any]]:
        """Advance the time and pass events. Returns (address, message) of all sent messages."""
        self.now += int(seconds * SECOND)
        self.call.step(self.now, events)
        self.call.check()
        return [(send.link.principal, send.message) for send in self.call.ready().sends]

    def receive(self, address: str, message: Any) -> list[tuple[str, Any]]:
        return self.run_step(Received(peer(address), message))

    def set_link(self, address: str, *, up: bool) -> list[tuple[str, Any]]:
        return self.run_step(LinkChanged(peer(address), up))

    def pass_time(self, seconds: float) -> list[tuple[str, Any]]:
        """Advance the time and run all due wakeups. Returns the sent messages."""
        sent_messages, end = [], self.now + int(seconds * SECOND)
        for _ in range(STEPS_MAX):
            wake_at = self.call.ready().wake_at
            if wake_at is None or wake_at > end:
                self.now = end
                return sent_messages
            self.now = max(self.now, wake_at)
            sent_messages += self.run_step()
        raise AssertionError("it never ends")

    @property
    def answer(self) -> Any:
        outcome = self.call.outcome
        assert outcome is not None
        assert outcome.error is None, outcome.error
        return outcome.answer

    @property
    def error(self) -> EngineError | None:
        assert self.call.outcome is not None
        return self.call.outcome.error
