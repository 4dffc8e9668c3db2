"""Golden scripts for the lock servers; `scenario_runner` has their format and most commands.

Clients send `acquire NAME` or `release NAME`. Further commands:

    servers             start a primary and its backup, which remember three clients each
    starts primary      restart the primary, without data, as a new incarnation
    state NAME          print the role of a server, and its locks
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from scenario_runner import Network, check_golden, scenarios

from engine.labs.locks import lock_server
from engine.labs.locks.lock_server import BACKUP, PRIMARY, Config, LockServer
from engine.labs.locks.messages import DONE, Answer, Forward, ForwardAck, Operation, ServingAlone
from engine.labs.sessions import SessionTable
from engine.sansio import Core

CLIENTS_MAX = 3


class Locks(Network):
    """A primary and a backup."""

    def __init__(self) -> None:
        super().__init__()
        self.incarnation = 0

    def do_servers(self) -> list[str]:
        return self.do_starts("backup") + self.do_starts("primary")

    def do_starts(self, name: str) -> list[str]:
        self.incarnation += 1
        config = Config(PRIMARY, "backup") if name == "primary" else Config(BACKUP)
        return self.add_core(
            name, self.incarnation, LockServer(config, random.Random(self.incarnation))
        )

    def do_state(self, name: str) -> list[str]:
        server: Core = self.cores[name]
        assert isinstance(server, LockServer)
        locked = " ".join(sorted(server.locked_names)) or "nothing"
        return [f"{name} is {server.role}, {server.applied_count} applied, holds {locked}"]

    def request(self, client: int, sequence: int, words: Sequence[str]) -> Any:
        verb, name = words
        return Operation(client, sequence, verb, name)

    def is_request(self, message: Any) -> bool:
        return isinstance(message, Forward | ServingAlone)

    def format_message(self, message: Any) -> str:
        if isinstance(message, Answer):
            return str(message.changed) if message.status == DONE else message.status
        if isinstance(message, Forward):
            operations = (
                f"{self.client_name(o.client)} {o.verb} {o.name}" for o in message.operations
            )
            return f"Forward {message.first}: {', '.join(operations)}"
        if isinstance(message, ForwardAck):
            return f"ForwardAck {message.applied_count}"
        return type(message).__name__


@scenarios(__file__, at_least=10)
def test_scenario_gives_expected_output(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_server, "SessionTable", lambda: SessionTable(CLIENTS_MAX))
    check_golden(path, Locks())
