"""`engine kv delete "" --prefix` deletes every key, so it asks first on a terminal."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from kv.client_suite.deployments import Deployment
from kv.locks.pseudo_terminal import Terminal, terminal
from support import engine_command

from engine.kv.client import Store
from engine.terminal import command_line

DELETE = command_line(engine_command("kv", "delete"))


@pytest.fixture
def shell(deployment: Deployment, blocking_store: Store, tmp_path: Path) -> Iterator[Terminal]:
    """A shell on a terminal, for a store with three keys."""
    blocking_store.put_many({"a": "", "b": "", "c": ""})
    with terminal(tmp_path, ENGINE_CLUSTER=str(deployment.cluster)) as made:
        yield made


def start(shell: Terminal, arguments: str) -> None:
    shell.await_text("ready> ")
    shell.type(f"{DELETE} {arguments}; echo exit=$?\n")


def test_keys_are_deleted_only_after_a_yes(shell: Terminal, blocking_store: Store) -> None:
    for answer, code, left in (("\n", "6", 3), ("\x04", "6", 3), ("no\n", "6", 3), ("y\n", "0", 0)):
        start(shell, '"$UNSET" --prefix 2>/dev/null')
        shell.await_text(r"3 keys\? \[y/N\] $")
        shell.type(answer)
        assert shell.await_text(r"exit=(\d+)")[1] == code
        assert blocking_store.count() == left
    start(shell, '"" --prefix')
    assert shell.await_text(r"y/N|exit=\d+")[0] == "exit=3"


@pytest.mark.parametrize(
    ("arguments", "left"),
    [('"" --yes', 0), ('"" </dev/null', 0), ("a", 2)],
    ids=["flag", "no stdin", "other prefix"],
)
def test_there_is_no_question(
    shell: Terminal, blocking_store: Store, arguments: str, left: int
) -> None:
    start(shell, f"--prefix {arguments}")
    assert shell.await_text(r"y/N|exit=\d+")[0] == "exit=0"
    assert blocking_store.count() == left
