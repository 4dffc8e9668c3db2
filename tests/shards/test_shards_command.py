"""`engine shards`: a store in use grows to several groups, which exchange shards, stop and start
again. One store with one replica in each group serves all tests."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from harness import programs
from shards.running_store import Commands, start
from store_checks import stopped_and_checked
from support import WATCHDOG, CommandResult, engine, eventually

from engine.kv.admin.cluster_control import supervisor_pid
from engine.kv.client.store import Store
from engine.shards.deployments.local_store import group_folder
from engine_cmd import main as program

pytestmark = pytest.mark.processes

SHARDS = 8
KEYS = [b"key %d" % number for number in range(20)]


class Writer(threading.Thread):
    """Client that appends to one key after the other until it is stopped."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self._folder = folder
        self._stopped = threading.Event()
        self.written: Counter[bytes] = Counter()
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            with Store(self._folder, timeout=WATCHDOG) as client:
                while not self._stopped.is_set():
                    key = KEYS[self.written.total() % len(KEYS)]
                    client.append(key, b"x")
                    self.written[key] += 1
        except Exception as error:  # reported by `stop`
            self.error = error

    def stop(self) -> None:
        """Stop writing. Raises the error that has ended the thread, if any."""
        self._stopped.set()
        self.join()
        if self.error is not None:
            raise self.error


class GrownStore(NamedTuple):
    """Store that has grown to two groups while a client was writing."""

    folder: str
    refusal: CommandResult
    """Result of the attempt without `--yes`."""
    written: Counter[bytes]


@pytest.fixture(scope="module")
def grown_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GrownStore]:
    folder = str(tmp_path_factory.mktemp("shards") / "store")
    writer = Writer(folder)
    with stopped_and_checked(Path(folder)), ExitStack() as stack:
        ran = engine("kv", "up", "--dir", folder, "--replicas", "1", "--detach")
        assert ran.code == 0, ran.err
        writer.start()
        stack.callback(writer.stop)
        eventually(lambda: writer.written.total() > len(KEYS) or writer.error, description="writes")
        up = "shards", "up", "--dir", folder, "--detach", "--groups", "2", "--replicas", "1"
        refusal = engine(*up)
        ran = engine(*up, "--shards", str(SHARDS), "--yes")
        assert ran.code == 0, ran.err
        count = writer.written.total()
        eventually(lambda: writer.written.total() > count + len(KEYS) or writer.error)
        writer.stop()
        yield GrownStore(folder, refusal, writer.written)


@pytest.fixture
def store(grown_store: GrownStore) -> str:
    """Return the folder of the store, which is up."""
    if not supervisor_pid(grown_store.folder):
        start(Path(grown_store.folder))
    return grown_store.folder


@pytest.fixture
def commands(store: str, capsys: pytest.CaptureFixture[str]) -> Commands:
    return Commands(store, capsys)


def check_content(store: GrownStore) -> None:
    """Check that every write was carried out once."""
    with Store(store.folder, timeout=WATCHDOG) as client:
        found = {row.key: (len(row.value), row.version) for row in client.range()}
    assert found == {key: (count, count) for key, count in store.written.items()}


# --- growth ---------------------------------------------------------------------------------------


def test_store_with_keys_is_not_sharded_by_mistake(grown_store: GrownStore) -> None:
    code, out, err = grown_store.refusal
    assert (code, out) == (6, "")
    assert "cannot be undone. Repeat the command with --yes to go on." in err


def test_client_writes_while_the_store_grows(grown_store: GrownStore, commands: Commands) -> None:
    assert min(grown_store.written.values()) > 1
    check_content(grown_store)
    rows = commands.wait_until_settled()
    assert [row["shard"] for row in rows] == list(range(SHARDS))
    assert sum(row["keys"] for row in rows) == len(KEYS)
    assert set(Counter(row["owner"] for row in rows).values()) == {SHARDS // 2}


# --- changes --------------------------------------------------------------------------------------


def test_shards_are_moved_and_distributed_again(
    grown_store: GrownStore, commands: Commands
) -> None:
    commands.run("rebalance")
    before = commands.json("query")
    shard = before["shards"].index(1)
    assert commands.run("move", str(shard), "2").out == f"shard {shard}: group 1 to 2\n"
    assert commands.run("move", str(shard), "2").out == "no shard moves\n"
    assert commands.wait_until_settled()[shard]["owner"] == 2
    check_content(grown_store)
    planned = commands.json("rebalance", "--dry-run")
    assert [(move["from"], move["to"]) for move in planned["moves"]] == [(2, 1)]
    assert commands.json("query")["configuration"] == before["configuration"] + 1
    assert commands.json("rebalance") == planned
    assert commands.run("query", str(before["configuration"])).out.startswith(
        f"configuration {before['configuration']}\ngroup 1: shards "
    )


def test_group_joins_leaves_and_stops(grown_store: GrownStore, commands: Commands) -> None:
    """A client that stays connected reaches all keys afterwards."""
    joined = commands.json("join", "--replicas", "1")
    (group,) = {move["to"] for move in joined["moves"]}
    commands.wait_until_settled()
    check_content(grown_store)
    left = commands.json("leave", str(group))
    assert {move["from"] for move in left["moves"]} == {group}
    commands.wait_until_settled()
    assert f"group {group}: owns 0 shards, serves 0, 0 keys" in commands.run("status").out
    assert program.main(["kv", "down", "--cluster", group_folder(commands.folder, group)]) == 0
    check_content(grown_store)


# --- errors ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("move 8 1", 2, "The shards are 0 to 7, not 8."),
        ("move 0 77", 3, "Group 77 does not exist; the groups are "),
        ("move x 1", 2, "argument SHARD: invalid int value: 'x'"),
        ("leave 77", 3, "Group 77 does not exist; the groups are "),
        ("leave 1 2", 2, "At least one group must stay: it holds all keys."),
        ("query 99", 3, "The store has no configuration 99; the newest is "),
        ("remove 77", 3, "Group 77 does not exist; the groups are "),
        ("remove 1", 6, "Group 1 has not left: run `engine shards leave 1 --wait`."),
        ("cancel 8", 2, "The shards are 0 to 7, not 8."),
        ("rebalance --dry-run --wait", 2, "--dry-run moves nothing that --wait could follow"),
        ("join 77", 2, "There is no group 77: `engine shards join` creates one."),
        ("up --detach --groups 1", 2, "groups: let one leave with `engine shards leave`."),
        ("up --groups -1", 2, "argument --groups: '-1' is not a number from 1 to 100"),
        ("up --shards 20000", 2, "argument --shards: '20000' is not a number from 1 to 16,384"),
        ("join --replicas 0", 2, "argument --replicas: '0' is not a number from 1 to 9"),
        ("up --detach --shards 9", 6, "The store has 8 shards already, and their number cannot be"),
    ],
)
def test_mistakes_are_explained_in_one_sentence(
    commands: Commands, words: str, code: int, message: str
) -> None:
    ran = commands.run(*words.split())
    assert (ran.code, ran.out) == (code, "")
    assert ran.err.startswith("engine: ")
    assert message in ran.err
    assert ran.err.count("\n") == 1


def test_folder_without_a_store_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for words in (["status"], ["join"], ["move", "0", "1"], ["query"]):
        ran = Commands(str(tmp_path), capsys).run(*words)
        expected = f"{tmp_path} has no store: create one with `engine shards up --dir {tmp_path}`."
        assert (ran.code, ran.out, ran.err) == (3, "", f"engine: {expected}\n")


# --- restarts -------------------------------------------------------------------------------------


def test_store_continues_from_disk(
    grown_store: GrownStore, commands: Commands, tmp_path: Path
) -> None:
    """It is stopped, started until Ctrl-C, and is down afterwards, with a group that has joined."""
    configuration = commands.json("query")
    assert engine("kv", "down", "--cluster", commands.folder) == (0, "", "")
    assert commands.run("down").err == f"engine: No store is up in {commands.folder}.\n"
    assert "is down: start it with `engine shards up --dir" in commands.run("status").err
    with programs(tmp_path) as start_program:
        up = start_program("shards", "up", "--dir", commands.folder, "--json")
        assert up.announcement()["shards"] == configuration["shards"]
        check_content(grown_store)
        commands.json("join", "--replicas", "1")
        up.interrupt()
        assert up.wait() == 0
        assert commands.run("down").code == 3
        up = start_program("shards", "up", "--dir", commands.folder, "--json")
        up.announcement()
        assert commands.run("down").code == 0
        assert up.wait() == 0
