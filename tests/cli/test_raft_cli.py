"""Command line of `engine raft`: output, exit codes and error messages of every verb.

Tests that only read or append commands share one group of three; the others start their own.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fixed_leader import FIXED_TIMING
from harness import Program, programs
from in_process import InProcess
from store_checks import check_digests
from support import WATCHDOG, engine, eventually

pytestmark = pytest.mark.processes

SHORTLY = ("--timeout", "0.3")
VERBS = ("init", "serve", "submit", "look", "status", "metrics", "member")


class ThreeMembers:
    """Group of three members that run from the folders a, b and c."""

    def __init__(self, folder: Path, start: Any) -> None:
        self.paths = [str(folder / name) for name in "abc"]
        self.cluster = ",".join(self.paths)
        made = json.loads(engine("raft", "init", *self.paths, "--json").out)
        self.members: dict[str, int] = made["members"]
        self.initial = ",".join(f"{self.members[p]}=ipc://{p}/peers" for p in self.paths)
        self.servers: dict[str, Program] = {}
        for path in self.paths:
            words = ("raft", "serve", "--dir", path, "--initial", self.initial, "--json")
            self.servers[path] = start(*words, *FIXED_TIMING)
        for server in self.servers.values():
            server.announcement()
        assert engine("raft", "submit", "first", "--cluster", self.cluster) == (0, "1\n", "")
        eventually(lambda: [one["commands"] for one in self.status()] == [1] * 3)

    def status(self) -> list[dict[str, Any]]:
        """Return the statuses once all members answer in time, and compare their digests."""

        def complete() -> list[dict[str, Any]]:
            found = json.loads(engine("raft", "status", "--cluster", self.cluster, "--json").out)
            return found["replicas"] if all(one["reachable"] for one in found["replicas"]) else []

        replicas = eventually(complete, "all members")
        check_digests([SimpleNamespace(**one) for one in replicas])
        return replicas


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreeMembers]:
    folder = tmp_path_factory.mktemp("r")
    with programs(folder) as start:
        yield (three := ThreeMembers(folder, start))
        three.status()


@pytest.fixture
def raft(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "raft")


# --- init and serve ------------------------------------------------------------------------------


def test_init_prints_member_numbers(tmp_path: Path, raft: InProcess) -> None:
    paths = [str(tmp_path / name) for name in "ab"]
    ran = raft("init", *paths)
    found = dict(line.split(" ", 1)[::-1] for line in ran.out.splitlines())
    assert (ran.code, list(found)) == (0, paths)
    again = raft("init", *paths, "--json")
    numbers = {path: int(number) for path, number in found.items()}
    assert json.loads(again.out) == {"members": numbers, "error": None}


def test_init_refuses_used_folder(tmp_path: Path, raft: InProcess) -> None:
    (tmp_path / "mine").touch()
    raft.fails(6, "is not empty: name a new folder", "init", str(tmp_path))
    raft.fails(2, "cannot be created", "init", str(tmp_path / "mine"))


def test_serve_prints_addresses_as_json(three: ThreeMembers) -> None:
    for path, server in three.servers.items():
        printed = server.json()
        assert printed == {
            "address": f"ipc://{path}/peers",
            "pid": server.pid,
            "member": three.members[path],
            **{name: f"ipc://{path}/{name}" for name in ("peers", "clients", "admin")},
        }


def test_serve_begins_with_one_sentence(tmp_path: Path) -> None:
    with programs(tmp_path) as start:
        path = tmp_path / "m"
        engine("raft", "init", str(path))
        server = start("raft", "serve", "--dir", path)
        eventually(lambda: server.stderr().endswith("\n"), description="a member")
        assert re.match(rf"engine: member \d+ serves at ipc://{path}/peers\n", server.stderr())
        assert server.stdout() == ""


@pytest.mark.parametrize(
    ("code", "word", "flags"),
    [
        (3, "not a member's data directory: create one with `init`", ()),
        (2, "is not MEMBER=ENDPOINT", ("--initial", "x=ipc://y")),
        (2, "is not MEMBER=ENDPOINT", ("--initial", "7")),
        (2, "have 4096 bytes or more", ("--segment-bytes", "4095")),
        (2, "up to 64 GiB", ("--segment-bytes", "9" * 30)),
        (6, "not on this machine's loopback", ("--listen", "tcp://192.0.2.1:9")),
    ],
)
def test_serve_refuses_invalid_flags(
    tmp_path: Path, raft: InProcess, code: int, word: str, flags: tuple[str, ...]
) -> None:
    path = tmp_path / "m"
    path.mkdir()
    if code == 6:
        raft("init", str(path))
        flags = (*flags, "--token", str(tmp_path / "token"))
    raft.fails(code, word, "serve", "--dir", str(path), *flags)


@pytest.mark.parametrize("flag", ["--snapshot-every", "--segment-bytes"])
@pytest.mark.parametrize("value", ["-1", "x", "1.5", ""])
def test_invalid_number_flag_is_refused(tmp_path: Path, flag: str, value: str) -> None:
    ran = engine("raft", "serve", "--dir", str(tmp_path), f"{flag}={value}")
    assert ran.code == 2
    assert "is not a number" in ran.err


# --- clients -------------------------------------------------------------------------------------


def test_submit_and_look(three: ThreeMembers, raft: InProcess) -> None:
    at = ("--cluster", three.cluster)
    before = int(raft("look", *at).out)
    assert raft("submit", "hello", *at) == (0, f"{before + 1}\n", "")
    ran = raft("submit", "--json", "hello", *at)
    assert json.loads(ran.out) == {"command": before + 2, "error": None}
    ran = raft("look", "--json", *at)
    found = json.loads(ran.out)
    assert (found["commands"], found["error"]) == (before + 2, None)
    assert 0 < found["digest"] < 1 << 32


def test_submit_from_stdin(three: ThreeMembers) -> None:
    """Any bytes are accepted, from stdin and from the command line."""
    look = ("raft", "look", "--cluster", three.cluster)
    before = int(engine(*look).out)
    words = [sys.executable, "-m", "engine_cmd.main", "raft", "submit", "-"]
    ended = subprocess.run(
        [*words, "--cluster", three.cluster], input=b"\xff\0\n", capture_output=True,
        check=False,
    )  # fmt: skip
    assert (ended.returncode, ended.stdout) == (0, b"%d\n" % (before + 1))
    assert engine("raft", "submit", "\udcff", "--cluster", three.cluster).out == f"{before + 2}\n"


def test_oversized_command_is_refused(three: ThreeMembers) -> None:
    words = [sys.executable, "-m", "engine_cmd.main", "raft", "submit", "-"]
    ended = subprocess.run(
        [*words, "--cluster", three.cluster], input=bytes((1 << 20) + 1), capture_output=True,
        check=False,
    )  # fmt: skip
    assert ended.returncode == 2
    assert b"stdin has more than 1,048,576 bytes, which is the limit." in ended.stderr


def test_cluster_is_read_from_environment(
    three: ThreeMembers, raft: InProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ENGINE_CLUSTER", three.cluster)
    assert raft("look").code == 0


def test_leader_alone_is_a_sufficient_endpoint(three: ThreeMembers, raft: InProcess) -> None:
    """Endpoints are accepted as well as folders."""
    leader = next(one for one in three.status() if one["role"] == "leader")
    for cluster in (leader["clients"], os.path.dirname(leader["clients"].removeprefix("ipc://"))):
        assert raft("look", "--cluster", cluster).code == 0
    follower = next(one for one in three.status() if one["role"] != "leader")["clients"]
    word = "this member is not the leader"

    def names_reason() -> bool:  # once the follower responds within the timeout
        ran = raft("look", "--cluster", follower, *SHORTLY)
        assert (ran.code, ran.out) == (4, "")
        return word in ran.err

    eventually(names_reason)


@pytest.mark.parametrize(
    "verb", ["look", "status", "member lead", "metrics", "submit x", "member list"]
)
def test_missing_cluster_flag_is_an_error(verb: str, raft: InProcess) -> None:
    ran = raft(*verb.split())
    assert ran.code == 2
    assert "--cluster" in ran.err


@pytest.mark.parametrize(
    ("verb", "word"),
    [
        ("submit x", "0 of 1 replicas reachable"),
        ("look", "0 of 1 replicas reachable"),
        ("member lead", "No leader. Is a majority of the voters running?"),
        ("member list", "No leader. Is a majority of the voters running?"),
    ],
)
def test_unreachable_cluster_is_an_error(
    verb: str, word: str, tmp_path: Path, raft: InProcess
) -> None:
    raft.fails(4, word, *verb.split(), "--cluster", str(tmp_path / "m"), *SHORTLY)


# --- administrators ------------------------------------------------------------------------------


def test_status(three: ThreeMembers, raft: InProcess) -> None:
    found = three.status()
    assert {one["member"] for one in found} == set(three.members.values())
    assert {one["pid"] for one in found} == {server.pid for server in three.servers.values()}
    assert [one["role"] for one in found].count("leader") == 1
    for one in found:
        assert one["reachable"]
        assert {seat["role"] for seat in one["seats"]} == {"voter"}
        assert one["counters"]["turns"] > 0
        assert (one["lost"], one["full"], one["joint"]) == (False, False, False)
        assert "number" not in one
    ran = raft("status", "--cluster", three.cluster)
    line = r"ipc://\S+/admin: member \d+ \(pid \d+\), (leader|follower) of term \d+, \d+ commands, "
    assert len(ran.out.splitlines()) == 3
    for printed in ran.out.splitlines():
        assert re.match(line, printed), printed


def test_status_reports_unreachable_replicas(
    three: ThreeMembers, tmp_path: Path, raft: InProcess
) -> None:
    """Status succeeds if any replica answers, and fails with their number if none does."""
    missing = str(tmp_path / "gone")
    some = ("status", "--cluster", f"{three.paths[0]},{missing}", *SHORTLY)
    ran = eventually(lambda: (ran := raft(*some)).code == 0 and ran)
    assert f"ipc://{missing}/admin: no answer\n" in ran.out
    ran = eventually(lambda: (ran := raft(*some, "--json")).code == 0 and ran)
    assert json.loads(ran.out)["replicas"][1] == {
        "admin": f"ipc://{missing}/admin",
        "reachable": False,
    }
    ran = raft("status", "--cluster", missing, *SHORTLY)
    assert ran.code == 4
    assert ran.err == "engine: 0 of 1 replicas reachable.\n"
    ran = raft("status", "--cluster", missing, *SHORTLY, "--json")
    result = json.loads(ran.out)
    assert (ran.code, result["exit_code"], result["error"]) == (4, 4, "0 of 1 replicas reachable.")
    assert not result["replicas"][0]["reachable"]


def test_metrics(three: ThreeMembers, tmp_path: Path) -> None:
    ran = engine("raft", "metrics", "--cluster", three.cluster)
    assert ran.code == 0
    assert ran.out.count("engine_raft_up{") == 3
    with programs(tmp_path) as start:
        words = ("raft", "metrics", "--cluster", three.cluster, "--listen", "127.0.0.1:0", "--json")
        server = start(*words)
        address = server.announcement()["address"]
        with urllib.request.urlopen(address, timeout=WATCHDOG) as answer:
            assert answer.headers["Content-Type"].startswith("text/plain; version=0.0.4")
            assert answer.read().decode().count("engine_raft_up{") == 3
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(address.replace("metrics", "x"), timeout=WATCHDOG)
        taken = address.removeprefix("http://").removesuffix("/metrics")
        ran = engine("raft", "metrics", "--cluster", three.cluster, "--listen", taken)
        assert ran.code == 6
        assert f"process {server.pid}" in ran.err
        server.process.terminate()
        assert server.wait() == 0


def test_lead(three: ThreeMembers, raft: InProcess) -> None:
    at = ("--cluster", three.cluster)
    wanted = next(one["member"] for one in three.status() if one["role"] != "leader")
    ran = raft("member", "lead", str(wanted), *at, "--json")
    assert (ran.code, json.loads(ran.out)["error"]) == (0, None)

    def is_leader() -> bool:
        return any(one["role"] == "leader" and one["member"] == wanted for one in three.status())

    eventually(is_leader, description="it to lead")
    raft.fails(6, "cannot become leader", "member", "lead", "17", *at)
    assert raft("member", "lead", *at) == (0, "", "")


def test_members(tmp_path: Path, raft: InProcess) -> None:
    """Add a learner, move it, promote it to a voter, replace it, and remove members."""
    with programs(tmp_path) as start:
        three = ThreeMembers(tmp_path, start)
        path = str(tmp_path / "d")
        number = json.loads(engine("raft", "init", path, "--json").out)["members"][path]
        start("raft", "serve", "--dir", path, "--json", *FIXED_TIMING)
        at = ("--cluster", three.cluster)

        def role() -> str:
            leader = next((one for one in three.status() if one["role"] == "leader"), None)
            seats = leader["seats"] if leader else []
            return next((seat["role"] for seat in seats if seat["id"] == number), "none")

        def becomes(wanted: str, *flags: str) -> None:
            def succeeds() -> bool:
                ran = raft(*flags, *at)
                later = ("in progress", "its term", "caught up")
                assert ran.code == 0 or any(why in ran.err for why in later), ran
                return ran.code == 0

            eventually(succeeds, description=" ".join(flags))
            eventually(lambda: role() == wanted, description=wanted)

        address = f"{number}=ipc://{path}/peers"
        becomes("learner", "member", "add", "--learner", f"{number}=ipc://{path}/elsewhere")
        becomes("learner", "member", "move", address)
        listing = raft("member", "list", *at).out.splitlines()
        assert (len(listing), f"{number}\tipc://{path}/peers\tlearner" in listing) == (4, True)
        becomes("voter", "member", "add", address)
        becomes("none", "member", "replace", str(number), f"18=ipc://{path}/absent")
        becomes("none", "member", "remove", "18")
        for words in (("remove", "17"), ("move", f"17=ipc://{path}/peers")):
            raft.fails(2, "There is no member 17", "member", *words, *at)
        raft.fails(2, "is not MEMBER=ENDPOINT", "member", "add", "17", *at)
        everyone = map(str, three.members.values())
        raft.fails(6, "a group needs a voter", "member", "remove", *everyone, *at)


# --- command group -------------------------------------------------------------------------------


def test_help(raft: InProcess) -> None:
    ran = raft("--help")
    assert ran.code == 0
    for verb in VERBS:
        assert re.search(rf"^ +{verb} ", ran.out, re.MULTILINE), verb
        assert raft(verb, "--help").code == 0


def test_unknown_verb_suggests_a_known_one(raft: InProcess) -> None:
    ran = raft("submitt")
    assert ran.code == 2
    assert "submit" in ran.err
