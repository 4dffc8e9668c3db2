"""Golden scripts for the store servers; `scenario_runner` has their format and most commands.

The script plays the view service. Every row of a table, and every session, is a chunk of its own
here (`BATCH_BYTES` is 1), and a server remembers three clients. Clients send `get KEY`, `put KEY
VALUE` or `append KEY VALUE`; the output shows the value or the status of the answer.

    servers NAME…               start or restart servers, without data
    view N PRIMARY [BACKUP]     change the view; its members are the current incarnations
    receive NAME…               send the view to these servers, but not in answer to a ping
    acknowledge NAME…           send the view to these servers in answer to their last ping
    settle                      deliver all messages, pings and their answers, until there are no
                                more; prints the answers to clients
    state NAME                  print a server's view, the view it acts on, and its data

Pings are not shown, only the number of the view in them, when it changes.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from scenario_runner import STEPS_MAX, Network, check_golden, scenarios

from engine.labs.primary_backup import key_table
from engine.labs.primary_backup.messages import (
    OK,
    Answer,
    CopyAck,
    CopyChunk,
    Forward,
    ForwardAck,
    Operation,
)
from engine.labs.primary_backup.store_server import Config, StoreServer
from engine.labs.sessions import SessionTable
from engine.labs.views.messages import NO_SERVER, Ping, View
from engine.sansio import Received, Send, peer

CLIENTS_MAX = 3
VIEWS = "views"
UNKNOWN = -1
"""The ID of a request that was never sent."""


class Store(Network):
    """Store servers, and the messages of a view service to them."""

    def __init__(self) -> None:
        super().__init__()
        self.incarnation = 0
        self.view = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
        self.pings: dict[str, Ping] = {}

    def do_servers(self, *names: str) -> list[str]:
        lines = []
        for name in names:
            self.incarnation += 1
            self.pings.pop(name, None)
            server = StoreServer(Config(name, VIEWS, self.incarnation), random.Random(1))
            lines += self.add_core(name, self.incarnation, server)
        return lines

    def intercept(self, name: str, send: Send) -> list[str] | None:
        ping = send.message
        if not isinstance(ping, Ping):
            return None
        assert send.link == peer(VIEWS)
        previous = self.pings.get(name)
        self.pings[name] = ping
        acted_on = 0 if previous is None else previous.view_number
        return [] if ping.view_number == acted_on else [f"{name} acts on {ping.view_number}"]

    def do_view(self, number: str, primary: str, backup: str = NO_SERVER) -> list[str]:
        incarnations = self.incarnations[primary], self.incarnations.get(backup, 0)
        self.view = View(UNKNOWN, int(number), primary, incarnations[0], backup, incarnations[1])
        return []

    def do_receive(self, *names: str) -> list[str]:
        event = Received(peer(VIEWS), self.view)
        return [line for name in names for line in self.run_step(name, event)]

    def do_acknowledge(self, *names: str) -> list[str]:
        lines = []
        for name in names:
            view = self.view._replace(request_id=self.pings[name].request_id)
            lines += self.run_step(name, Received(peer(VIEWS), view))
        return lines

    def do_settle(self) -> list[str]:
        lines: list[str] = []
        answered: dict[str, Ping] = {}
        for _ in range(STEPS_MAX):
            if not self.undelivered and answered == self.pings:
                return [line for line in lines if "←" in line]
            lines += self.do_flow()
            for name in [n for n in self.cores if answered.get(n) != self.pings[n]]:
                answered[name] = self.pings[name]
                lines += self.do_acknowledge(name)
            answered = {name: ping for name, ping in answered.items() if name in self.cores}
            self.pings = {name: ping for name, ping in self.pings.items() if name in self.cores}
        raise AssertionError("it never ends")

    def do_state(self, name: str) -> list[str]:
        server = self.cores[name]
        assert isinstance(server, StoreServer)
        number, role = server.view.number, "without a role in"
        if server.primary:
            role = "primary of"
        elif server.backup:
            role = "backup of"
        values = " ".join(f"{k}={v}" for k, v in server.key_table.values.items()) or "nothing"
        views = f"acts on {server.acting_view}, has data of {server.complete_view}"
        return [f"{name} is {role} view {number}, {views}: {values}"]

    def request(self, client: int, sequence: int, words: Sequence[str]) -> Any:
        verb, key, value = (*words, "")[:3]
        return Operation(client, sequence, verb, key, value)

    def is_request(self, message: Any) -> bool:
        return isinstance(message, Forward | CopyChunk)

    def format_message(self, message: Any) -> str:
        if isinstance(message, Answer):
            return (message.value if message.status == OK else "") or message.status
        if isinstance(message, Forward):
            operations = (
                f"{self.client_name(o.client)} {' '.join(o[2:])}" for o in message.operations
            )
            text = f"{message.first}: {', '.join(operations).rstrip()}"
        elif isinstance(message, ForwardAck):
            text = f"{message.applied_count}"
        elif isinstance(message, CopyAck):
            text = f"{message.chunk}"
        else:
            assert isinstance(message, CopyChunk)
            rows = [f"{key}={value}" for key, value in message.rows]
            rows += [
                f"{self.client_name(s.client)} got answer {s.sequence}" for s in message.sessions
            ]
            last = f", the last, after operation {message.applied_count}" if message.last else ""
            text = f"{message.chunk}: {' '.join(rows) or 'nothing'}{last}"
        return f"view {message.view} {type(message).__name__} {text}"


@scenarios(__file__, at_least=12)
def test_scenario_gives_expected_output(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_table, "BATCH_BYTES", 1)
    monkeypatch.setattr(key_table, "SessionTable", lambda: SessionTable(CLIENTS_MAX))
    check_golden(path, Store())
