"""`engine kv` as users run it: every verb with its output, exit codes and messages.

Tests that only read, or write keys of their own, share one cluster of three replicas. Tests that
change or kill replicas start their own cluster.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from curve_keys import LOOPBACK, KeyFolders
from fixed_leader import FIXED_TIMING
from harness import programs
from in_process import InProcess
from kv.running_cluster import Cluster, cluster, complete_status, three
from store_checks import stores_checked  # noqa: F401
from support import WATCHDOG, CommandResult, engine, eventually, is_running

from engine.kv.admin import backup as backups
from engine.kv.admin.backup import get_hashes
from engine.kv.admin.cluster_control import is_listening
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.client.store import Store
from engine.kv.cluster_config import load_cluster
from engine.storage.member_dir import create_member_dir
from engine.storage.snapshots import Snapshot, SnapshotWriter

__all__ = ["three"]
pytestmark = pytest.mark.processes

VERBS = (
    "up", "down", "serve", "status", "dashboard", "metrics", "member", "backup", "restore", "hash",
    "get", "put", "append", "delete", "cas", "txn", "range", "watch", "lease", "lock",
    "export", "import",
)  # fmt: skip
CLUSTER_VERBS = {
    "status": "", "member": "list", "backup": "f", "hash": "", "get": "k", "put": "k v",
    "append": "k v", "delete": "k", "cas": "k v --absent", "txn": "-", "range": "", "watch": "k",
    "lease": "grant 9", "lock": "l", "export": "", "import": "-",
}  # fmt: skip
"""Verbs that connect to a cluster, with the other arguments that they need."""
ADMIN_VERBS = ("status", "member", "backup", "hash")
"""Verbs that take a folder or admin endpoints; the others take client endpoints."""
SHORT_TIMEOUT = ("--timeout", "0.4")
ALL_BYTES = bytes(range(256)) * 2


@pytest.fixture
def cli(capsys: pytest.CaptureFixture[str]) -> InProcess:
    return InProcess(capsys, "kv")


@pytest.fixture
def kv(cli: InProcess, three: Cluster, monkeypatch: pytest.MonkeyPatch) -> InProcess:
    """Return `cli` with the shared cluster as its default: `kv("get", "k")`."""
    monkeypatch.setenv("ENGINE_CLUSTER", three.dir)
    return cli


def assert_times_out(cli: InProcess, word: str, *words: str) -> None:
    """Check that a read fails with exit code 4, and gives this reason once the replicas respond
    within its timeout."""

    def has_reason(*flags: str) -> bool:
        ran = cli(*words, *SHORT_TIMEOUT, *flags)
        assert ran.code == 4, ran
        return word in (json.loads(ran.out)["error"] if flags else ran.err)

    eventually(has_reason, word)
    eventually(lambda: has_reason("--json"), word)


def json_result(result: CommandResult) -> dict[str, Any]:
    """Return the JSON object of a command that succeeded."""
    assert (result.code, result.err) == (0, ""), result
    output: dict[str, Any] = json.loads(result.out)
    assert output.pop("error") is None
    return output


def run_with_stdin(data: bytes, *words: str) -> tuple[int, bytes, bytes]:
    """Run a command with `data` as its stdin."""
    ended = subprocess.run(
        [sys.executable, "-m", "engine_cmd.main", "kv", *words],
        input=data, capture_output=True, check=False,
    )  # fmt: skip
    return ended.returncode, ended.stdout, ended.stderr


def sockets_of(folder: str) -> str:
    return load_cluster(folder)[0].sockets


# --- keys -----------------------------------------------------------------------------------------


def test_get_and_put(kv: InProcess) -> None:
    ran = kv("put", "greeting", "hello")
    assert (ran.code, ran.err) == (0, "")
    first = int(ran.out)
    assert kv("get", "greeting") == (0, "hello\n", "")
    assert json_result(kv("put", "greeting", "you", "--json")) == {"revision": first + 1}
    assert json_result(kv("append", "greeting", " all", "--json")) == {"revision": first + 2}
    assert kv("append", "greeting", "!") == (0, f"{first + 3}\n", "")
    assert json_result(kv("get", "greeting", "--json")) == {
        "key": "greeting", "value": "you all!", "created": first, "modified": first + 3,
        "version": 4, "lease": 0,
    }  # fmt: skip
    assert kv("put", "", "").code == 0
    assert kv("get", "") == (0, "\n", "")


def test_get_local(kv: InProcess, three: Cluster) -> None:
    """Every replica has the value sooner or later."""
    kv("put", "near", "v")
    for replica in load_cluster(three.dir):
        words = ("get", "near", "--local", "--cluster", replica.client)
        eventually(
            lambda words=words: kv(*words) == (0, "v\n", ""), description="the value to arrive"
        )


def test_delete(kv: InProcess) -> None:
    for key in ("del/1", "del/2", "del/3", "dem"):
        kv("put", key, "v")
    assert kv("delete", "del/1") == (0, "1\n", "")
    kv.fails(3, "The key 'del/1' does not exist", "delete", "del/1")
    kv.fails(3, "The key 'del/1' does not exist", "get", "del/1")
    assert json_result(kv("delete", "del/", "--prefix", "--json")) == {"deleted": 2}
    kv.fails(3, "The key 'del/' does not exist", "delete", "del/", "--prefix")
    assert json_result(kv("delete", "dem", "--json")) == {"deleted": 1}


def test_cas(kv: InProcess) -> None:
    no = "The key 'cas' is not as expected; nothing was done."
    kv.fails(3, no, "cas", "cas", "v", "--expected", "")
    assert kv("cas", "cas", "v", "--absent") == (0, "", "")
    kv.fails(3, no, "cas", "cas", "w", "--absent")
    assert json_result(kv("cas", "cas", "w", "--expected", "v", "--json")) == {"done": True}
    revision = json_result(kv("get", "cas", "--json"))["modified"]
    kv.fails(3, no, "cas", "cas", "x", "--revision", str(revision - 1))
    assert kv("cas", "cas", "x", "--revision", str(revision)).code == 0
    assert kv("get", "cas").out == "x\n"
    kv.fails(2, "one of the arguments", "cas", "cas", "v")
    kv.fails(2, "not allowed with", "cas", "cas", "v", "--absent", "--revision", "1")
    kv.fails(2, "must be an integer from 0 to", "cas", "cas", "v", "--revision", "9" * 20)


def test_values_with_any_bytes(three: Cluster, kv: InProcess) -> None:
    at = ("--cluster", three.dir)
    code, out, _ = run_with_stdin(ALL_BYTES, "put", "bin", "-", *at)
    assert (code, out[-1:]) == (0, b"\n")
    assert run_with_stdin(b"", "get", "bin", *at) == (0, ALL_BYTES + b"\n", b"")
    assert run_with_stdin(b"\0", "append", "bin", "-", *at)[0] == 0
    words = (
        "cas",
        "bin",
        "-",
        "--revision",
        str(json_result(kv("get", "bin", "--json"))["modified"]),
    )
    assert run_with_stdin(b"\xff\0", *words, *at)[0] == 0
    assert json_result(kv("get", "bin", "--json"))["value"] == {"base64": "/wA="}
    assert kv("put", "\udcff", "\udcfe").code == 0
    assert run_with_stdin(b"", "get", b"\xff", *at) == (0, b"\xfe\n", b"")  # type: ignore[arg-type]
    assert kv("put", "é", "\N{SNOWMAN}").code == 0
    assert json_result(kv("get", "é", "--json"))["value"] == "\N{SNOWMAN}"


def test_values_are_copied_through_files(three: Cluster, kv: InProcess, tmp_path: Path) -> None:
    """Files and pipes are copied byte for byte."""
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.write_bytes(ALL_BYTES)
    assert kv("put", "copied", "--file", str(source)).code == 0
    assert kv("get", "copied", "--output", str(copy)) == (0, "", "")
    assert copy.read_bytes() == ALL_BYTES
    assert run_with_stdin(b"", "get", "copied", "--raw", "--cluster", three.dir) == (
        0,
        ALL_BYTES,
        b"",
    )
    assert kv("append", "copied", f"--file={copy}").code == 0
    revision = kv("append", "copied", "--file", os.devnull).out.strip()
    copy.chmod(0o600)
    (tmp_path / "link").symlink_to(copy)
    flags = "--output", str(tmp_path / "link"), "--force", "--json"
    output = json_result(kv("get", "copied", *flags))
    assert (output["file"], output["bytes"]) == (str(tmp_path / "link"), 2 * len(ALL_BYTES))
    assert "value" not in output
    assert copy.read_bytes() == 2 * ALL_BYTES, "the link's target is replaced"
    assert copy.stat().st_mode & 0o777 == 0o600
    assert kv("cas", "copied", "--file", str(source), "--revision", revision).code == 0
    assert run_with_stdin(
        b"", "get", "copied", "--output", "/dev/stdout", "--cluster", three.dir
    ) == (
        0,
        ALL_BYTES,
        b"",
    )
    kv.fails(3, "The key 'gone' does not exist", "get", "gone", "--output", str(copy), "--force")
    assert copy.read_bytes() == 2 * ALL_BYTES, "nothing is written for a missing key"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy", "link", "source"]


def test_unusable_value_files_are_refused(kv: InProcess, tmp_path: Path) -> None:
    none, folder = str(tmp_path / "none"), str(tmp_path)
    kv("put", "file", "v")
    for verb in (("put", "file"), ("append", "file"), ("cas", "file", "--expected", "v")):
        kv.fails(2, f"{none} cannot be read: No such file", *verb, "--file", none)
        kv.fails(2, f"{folder} cannot be read: Is a directory", *verb, "--file", folder)
        kv.fails(2, "the following arguments are required: VALUE", *verb)
        kv.fails(2, "unrecognized arguments: v", *verb, "v", "--file", none)
    with open(none, "wb") as file:
        file.truncate(10 << 30)  # takes no space on the disk, and no memory
    kv.fails(6, f"{none} has 10,737,418,240 bytes", "put", "file", "--file", none)
    kv.fails(2, "give the name of a local file", "get", "file", "--output", folder)
    kv.fails(2, "there is no folder", "get", "file", "--output", f"{folder}/x/y")
    assert kv("get", "file", "--raw", "--json").code == 2
    assert kv("get", "file", "--raw") == (0, "v", "")
    assert kv("put", "file", "--lease", "0", "w").code == 0, "VALUE may follow flags"
    assert kv("put", "file", "--", "--file").code == 0
    assert kv("get", "file") == (0, "--file\n", "")


@pytest.mark.parametrize("megabytes", [2, 20])
def test_values_that_are_too_long(three: Cluster, megabytes: int) -> None:
    """The value exceeds the limit of the store, or that of any message."""
    code, out, err = run_with_stdin(
        bytes(megabytes << 20), "put", "big", "-", "--cluster", three.dir
    )
    assert (code, out) == (6, b"")
    assert (b"is too large" if megabytes == 2 else b"which is the limit for a request") in err


def test_range(kv: InProcess) -> None:
    for number in range(5):
        kv("put", f"r/{number}", f"v{number}")
    kv("put", "r0", "beyond")
    rows = [f"r/{number}\tv{number}\n" for number in range(5)]
    assert kv("range", "r/", "r0") == (0, "".join(rows), "")
    assert kv("range", "r/", "--prefix") == (0, "".join(rows), "")
    assert kv("range", "r/2", "r/4") == (0, "".join(rows[2:4]), "")
    assert kv("range", "r/", "--prefix", "--limit", "2") == (0, "".join(rows[:2]), "")
    assert kv("range", "r/", "--prefix", "--count") == (0, "5\n", "")
    assert json_result(kv("range", "r/", "--prefix", "--count", "--json")) == {"count": 5}
    found = json_result(kv("range", "r/", "--prefix", "--limit", "1", "--json"))["keys"]
    assert [(row["key"], row["value"], row["version"]) for row in found] == [("r/0", "v0", 1)]
    assert kv("range", "r/5", "r/6") == (0, "", "")
    assert json_result(kv("range", "r/5", "r/6", "--json"))["keys"] == []
    everything = int(kv("range", "--count").out)
    assert len(json_result(kv("range", "--json"))["keys"]) == everything > 5


def test_range_of_several_pages(three: Cluster, kv: InProcess) -> None:
    """A response contains at most 1 MiB of keys and values."""
    keys = [f"pages/{number:02}" for number in range(25)]
    with Store(three.dir, timeout=WATCHDOG) as store:
        for key in keys:
            store.put(key, "v" * 100_000)
        assert store.page("pages/", "pages0").more, "all keys fit into one page"
        for limit in (0, 24, 25, 26):
            found = [one.key.decode() for one in store.prefix("pages/", limit=limit)]
            assert found == keys[: limit or None]
    rows = [f"{key}\t{'v' * 100_000}\n" for key in keys]
    assert kv("range", "pages/", "--prefix") == (0, "".join(rows), "")
    assert kv("range", "pages/", "--prefix", "--limit", "24") == (0, "".join(rows[:24]), "")
    assert len(json_result(kv("range", "pages/", "--prefix", "--json"))["keys"]) == len(keys)
    assert kv("delete", "pages/", "--prefix").code == 0


def test_txn(kv: InProcess, tmp_path: Path) -> None:
    name = str(tmp_path / "txn")

    def txn(**parts: Any) -> CommandResult:
        Path(name).write_text(json.dumps(parts))
        return kv("txn", name)

    then = [["put", "t/a", "1"], ["append", "t/b", "2"]]
    once = {"if": [["t/a", "version", "=", 0]], "then": then}
    done = json_result(txn(**once))
    assert done == {
        "succeeded": True, "revision": done["revision"],
        "answers": [{"version": 1}, {"version": 1}],
    }  # fmt: skip
    found = [json_result(kv("get", key, "--json"))["modified"] for key in ("t/a", "t/b")]
    assert found == [done["revision"]] * 2, "all writes have the same revision"
    ran = txn(**once)
    assert ran.code == 3
    assert json.loads(ran.out)["succeeded"] is False
    again = json_result(txn(**once, **{"else": [["get", "t/b"], ["delete", "t/a"]]}))
    assert again["succeeded"] is False
    assert again["answers"] == [{"value": "2", "exact_value": "2", "version": 1}, {"deleted": 1}]
    refused = txn(then=[["put", "t/a", "1"], ["put", "t/a", "2"]])
    assert (refused.code, refused.out) == (2, "")
    assert "may write a key only once, but writes 't/a' twice" in refused.err
    refused = txn(then=[["put", f"t/{number}", ""] for number in range(129)])
    assert "at most 128 operations in a list, not 129" in refused.err
    refused = txn(**{"if": [["t/b", "version", "=", 0]] * 129})
    assert "at most 128 compares in a list, not 129" in refused.err
    assert kv("get", "t/a").code == 3, "no write was carried out"
    assert txn(**{"if": [["t/b", "value", "<", None]]}).code == 2
    kv.fails(2, "cannot be read", "txn", str(tmp_path / "none"))
    Path(name).write_text("{")
    kv.fails(2, "is not valid JSON", "txn", name)


def test_txn_from_stdin(three: Cluster) -> None:
    code, out, _ = run_with_stdin(
        b'{"then": [["put", "t/c", "1"]]}', "txn", "-", "--cluster", three.dir
    )
    assert (code, json.loads(out)["answers"]) == (0, [{"version": 1}])


# --- leases, watches, locks -----------------------------------------------------------------------


def test_leases(kv: InProcess) -> None:
    number = kv("lease", "grant", "5000").out.strip()
    assert kv("put", "leased", "v", "--lease", number).code == 0
    assert json_result(kv("get", "leased", "--json"))["lease"] == int(number)
    assert re.fullmatch(r"[45][\d.]+ of 5000 s, 1 keys\n", kv("lease", "show", number).out)
    shown = json_result(kv("lease", "show", number, "--json"))
    assert 4000 < shown.pop("remaining") <= 5000
    assert shown == {"lease": int(number), "ttl": 5000, "keys": 1}
    assert kv("lease", "keep-alive", number, "--once") == (0, "5000\n", "")
    kv.fails(2, "--once is only valid with", "lease", "revoke", number, "--once")
    assert json_result(kv("lease", "keep-alive", number, "--once", "--json")) == {
        "lease": int(number), "remaining": 5000,
    }  # fmt: skip
    assert kv("lease", "revoke", number) == (0, "", "")
    kv.fails(3, "The key 'leased' does not exist", "get", "leased")
    for what in ("show", "keep-alive --once", "revoke"):
        kv.fails(3, "The key or lease does not exist", "lease", *what.split(), number)
    kv.fails(3, "The lease does not exist", "put", "k", "v", "--lease", number)
    kv.fails(2, "is not a lease id", "lease", "show", "x")
    kv.fails(2, "is not a number of seconds", "lease", "grant", "x")
    for seconds in ("0", "nan", "inf", "1e10"):
        kv.fails(2, "a positive number of seconds, at most 315360000", "lease", "grant", seconds)


def test_a_lease_ends(kv: InProcess) -> None:
    made = json_result(kv("lease", "grant", "0.3", "--json"))
    assert made["ttl"] == 0.3
    put = kv("put", "brief", "v", "--lease", str(made["lease"]))
    if put.code:
        assert "The lease does not exist" in put.err  # it has ended before the put
    else:
        ran = kv("watch", "brief", "--after", put.out.strip(), "--limit", "1")
        assert ran == (0, f"{int(put.out) + 1}\tDELETE\tbrief\t\n", "")
    assert kv("get", "brief").code == 3


def test_watch(kv: InProcess) -> None:
    first = int(kv("put", "w/a", "1").out)
    kv("put", "w/b", "2")
    kv("delete", "w/a")
    lines = [
        f"{first}\tPUT\tw/a\t1\n",
        f"{first + 1}\tPUT\tw/b\t2\n",
        f"{first + 2}\tDELETE\tw/a\t\n",
    ]
    after = ("--after", str(first - 1))
    assert kv("watch", "w/", "--prefix", *after, "--limit", "3").out == "".join(lines)
    assert kv("watch", "w/", "--prefix", "--after", str(first), "--limit", "1").out == lines[1]
    assert kv("watch", "w/a", *after, "--limit", "2").out == lines[0] + lines[2]
    ran = kv("watch", "w/a", *after, "--limit", "2", "--json")
    assert [json.loads(line) for line in ran.out.splitlines()] == [
        {"event": "put", "revision": first, "key": "w/a", "value": "1"},
        {"event": "delete", "revision": first + 2, "key": "w/a", "value": ""},
    ]


def test_watch_from_now_on(three: Cluster, kv: InProcess, tmp_path: Path) -> None:
    """The watch runs until Ctrl-C and prints each event at once, also to a file."""
    kv("put", "now", "before")
    with programs(tmp_path) as start:
        watch = start("kv", "watch", "now", "--cluster", three.dir)

        def events() -> str:
            kv("put", "now", "after")
            return watch.stdout()

        lines = eventually(events, description="an event").splitlines()
        assert all(re.fullmatch(r"\d+\tPUT\tnow\tafter", line) for line in lines)
        watch.interrupt()
        assert watch.wait() == -signal.SIGINT
        assert re.fullmatch(r"engine: watching after revision \d+\n", watch.stderr())


def test_watch_of_compacted_revision_fails(three: Cluster, kv: InProcess) -> None:
    revision = int(kv("put", "old", "v").out)
    with Store(three.dir, timeout=WATCHDOG) as store:
        store.compact(revision)
    word = f"events up to revision {revision} are compacted"
    words = ("watch", "old", "--after", "0", "--limit", "1")
    for replica in load_cluster(three.dir):  # a lagging replica may still have the events
        at = ("--cluster", replica.client)
        eventually(lambda at=at: kv(*words, *at).code == 1, description="the compaction")
    kv.fails(1, word, *words)


def test_lock_runs_a_command(three: Cluster) -> None:
    """The exit code is that of the command, and its environment contains the token, which
    increases."""
    lock = ("kv", "lock", "cmd", "--ttl", "5000", "--cluster", three.dir)
    tokens = [int(engine(*lock, "--", "sh", "-c", "echo $ENGINE_LOCK_TOKEN").out) for _ in "ab"]
    assert 0 < tokens[0] < tokens[1]
    assert engine(*lock, "--", "sh", "-c", "exit 7") == (7, "", "")
    assert engine(*lock, "--", "sh", "-c", "kill -9 $$").code == 137
    ran = engine(*lock, "--json", "--", "true")
    assert json.loads(ran.out)["lock"] == "cmd"
    assert json.loads(ran.out)["token"] > tokens[1]
    ran = engine(*lock, "--", "no-such-program")
    assert (ran.code, ran.out) == (2, "")
    assert "'no-such-program' cannot be run" in ran.err
    with Store(three.dir, timeout=WATCHDOG) as store:
        assert store.count("cmd/", "cmd0") == 0, "nothing is held any more"


def test_lock_excludes(three: Cluster, tmp_path: Path) -> None:
    """A waiting process gets the lock when the holder releases it; another one times out."""
    lock = ("kv", "lock", "ex", "--ttl", "5000", "--cluster", three.dir)
    hold = [sys.executable, "-m", "engine_cmd.main", *lock]
    pipe = subprocess.PIPE
    with subprocess.Popen(hold, stdin=pipe, stdout=pipe, text=True) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        first = int(holder.stdout.readline())
        ran = engine(*lock, "--wait", "0.1", "--", "true")
        assert ran.code == 5
        assert ran.err.startswith("engine: The lock ex is held by 'host=")
        with programs(tmp_path) as start:
            waiting = start(*lock, "--wait=never", "--", "sh", "-c", "echo $ENGINE_LOCK_TOKEN")
            with Store(three.dir, timeout=WATCHDOG) as store:
                eventually(
                    lambda: store.count("ex/", "ex0") == 2, description="the second process to wait"
                )
            assert waiting.stdout() == ""
            holder.stdin.close()
            assert holder.wait() == 0
            assert waiting.wait() == 0
            assert int(waiting.stdout()) > first


# --- endpoints ------------------------------------------------------------------------------------


def test_status(three: Cluster) -> None:
    ran = complete_status(three.dir)
    line = (
        r"replica \d \(pid \d+\): (leader|follower) of term \d+, revision \d+, committed \d+, "
        r"applied \d+"
    )
    assert (ran.code, ran.err) == (0, "")
    line += r", quota [\d.]+ \w+ of [\d.]+ \w+ \(0 %(, limited by [a-z ]+)?\)"
    assert all(re.fullmatch(line, output) for output in ran.out.splitlines()), ran.out
    assert len(ran.out.splitlines()) == 3
    output = json_result(complete_status(three.dir, "--json"))
    assert output.keys() == {"leader", "term", "replicas", "warnings"}
    assert [one["id"] for one in output["replicas"]] == [1, 2, 3]
    leads = next(one for one in output["replicas"] if one["role"] == "leader")
    assert (leads["id"], leads["term"]) == (output["leader"], output["term"])
    started = {one["id"]: one["pid"] for one in three.supervisor.json()["replicas"]}
    for one in output["replicas"]:
        assert one["reachable"] is True
        assert one["pid"] == started[one["id"]]
        assert one["counters"]["turns"] > 0
        assert {"member", "client", "commit", "applied", "revision", "digest"} <= one.keys()


def test_member_list_and_hash(three: Cluster, kv: InProcess) -> None:
    replicas = load_cluster(three.dir)
    assert kv("member", "list").out == "".join(
        f"{replica.id}\t{replica.client}\n" for replica in replicas
    )
    assert json_result(kv("member", "list", "--json")) == {
        "replicas": [{"id": s.id, "member": s.member, "client": s.client} for s in replicas]
    }
    revision = int(kv("put", "hashed", "v").out)

    def hashes_agree() -> bool:
        rows = json_result(kv("hash", "--json"))["replicas"]
        assert [row["id"] for row in rows] == [1, 2, 3]
        there = [(row["revision"], row["hash"]) for row in rows]
        return len(set(there)) == 1 and there[0][0] == revision

    eventually(hashes_agree, description="all replicas to apply it")
    ran = kv("hash")
    sums = re.findall(rf"^replica \d: ([0-9a-f]{{8}}) at revision {revision}$", ran.out, re.M)
    assert (ran.code, len(sums), len(set(sums))) == (0, 3, 1)


def test_named_by_endpoints(three: Cluster, kv: InProcess) -> None:
    ends = ",".join(replica.client for replica in load_cluster(three.dir))
    kv("put", "named", "v")
    assert kv("get", "named", "--cluster", ends) == (0, "v\n", "")
    leader = next(replica for replica in load_cluster(three.dir) if replica.id == three.leader())
    assert kv("get", "named", "--cluster", leader.client) == (0, "v\n", "")
    other = next(replica for replica in load_cluster(three.dir) if replica.id != leader.id)
    assert kv("put", "named", "forwarded", "--cluster", other.client).code == 0
    assert kv("get", "named", "--cluster", other.client) == (0, "forwarded\n", "")
    for verb in ADMIN_VERBS:
        word = "is not accepted here. Are these the replicas' --admin endpoints?"
        kv.fails(6, word, verb, *CLUSTER_VERBS[verb].split(), "--cluster", ends)


def test_admin_verbs_accept_endpoints(three: Cluster, kv: InProcess, tmp_path: Path) -> None:
    """Endpoints are the way to reach replicas on other machines; ids follow the given order."""
    replicas = load_cluster(three.dir)[::-1]
    ends = ("--cluster", ",".join(replica.admin for replica in replicas))
    revision = int(kv("put", "operated", "v").out)
    output = json_result(complete_status(ends[1], "--json"))
    assert [one["id"] for one in output["replicas"]] == [1, 2, 3]
    assert [one["client"] for one in output["replicas"]] == [replica.client for replica in replicas]
    assert replicas[output["leader"] - 1].id == three.leader()
    assert kv("member", "list", *ends).out == "".join(
        f"{number}\t{replica.client}\n" for number, replica in enumerate(replicas, 1)
    )
    rows = json_result(kv("hash", *ends, "--json"))["replicas"]
    assert [(row["id"], row["reachable"], len(row["hash"])) for row in rows] == [
        (number, True, 8) for number in (1, 2, 3)
    ]
    taken = json_result(kv("backup", str(tmp_path / "f"), *ends, "--json"))
    assert taken["revision"] >= revision
    wanted = output["leader"] % 3 + 1
    assert kv("member", "lead", str(wanted), *ends) == (0, "", "")
    assert three.leader() == replicas[wanted - 1].id
    kv.fails(3, "Replica 4 does not exist; the replicas are 1, 2, 3", "member", "lead", "4", *ends)
    for what in (["add"], ["remove", "1"], ["replace", "1"]):
        kv.fails(2, "needs the folder of `engine kv up`", "member", *what, *ends)
    twice = ("--cluster", f"{replicas[0].admin},{replicas[0].admin}")
    kv.fails(2, "is listed twice", "hash", *twice)
    with socket.create_server(("127.0.0.1", 0)) as own:
        remote = ("--cluster", f"tcp://127.0.0.1:{own.getsockname()[1]}")
        kv.fails(3, "There is no token file", "hash", *remote, "--token", tmp_path / "none")


def test_admin_verbs_report_unreachable_endpoints(
    three: Cluster, tmp_path: Path, cli: InProcess
) -> None:
    replicas, gone = load_cluster(three.dir), f"ipc://{tmp_path}/x"
    some = ("--cluster", ",".join([gone, *[replica.admin for replica in replicas]]))
    ran = cli("status", *some)
    assert (ran.code, ran.out.count("\n")) == (0, 4), ran
    assert ran.out.startswith(f"replica 1: no answer at {gone}\n")
    one = json_result(cli("status", *some, "--json"))["replicas"][0]
    assert "read the log of `engine kv serve`" in one.pop("advice")
    assert (one.pop("state"), one.pop("log")) == ("unknown", None)
    assert one == {"id": 1, "member": None, "client": None, "reachable": False}
    assert cli("member", "list", *some).out.startswith("1\tno answer\n2\tipc://")
    assert json_result(cli("hash", *some, "--json"))["replicas"][0] == {
        "id": 1, "reachable": False,
    }  # fmt: skip
    cli.fails(4, f"No answer at {gone}, so nothing was changed.", "member", "lead", "1", *some)
    none = ("--cluster", gone, "--timeout", "0.2")
    cli.fails(4, "0 of 1 replicas reachable", "backup", str(tmp_path / "f"), *none)
    cli.fails(4, "No leader, so nothing was changed: 0 of 1", "member", "lead", *none)
    assert cli("hash", *none)[:2] == (5, "replica 1: no answer\n")


@pytest.mark.parametrize(
    ("answers", "code", "compared"),
    [
        ([[(7, 1), None, None]], 5, 0),
        ([[(7, 1), (6, 2), (5, 3)], [(9, 4), (8, 5), (7, 1)]], 5, 0),
        ([[(7, 1), (6, 2), (5, 3)], [(7, 1), (7, 1), (6, 2)]], 0, 2),
        ([[(7, 1), (6, 2), (5, 3)], [(7, 1), (7, 1), (7, 2)]], 1, 3),
    ],
)
def test_hash_needs_two_replicas_at_one_revision(cli, monkeypatch, answers, code, compared) -> None:
    rounds = (
        {n: one and SimpleNamespace(revision=one[0], crc=one[1]) for n, one in enumerate(row, 1)}
        for row in answers
    )
    monkeypatch.setattr("engine.kv.admin.backup.get_hashes", lambda *_, timeout: next(rounds))
    ran = cli("hash", "--cluster", "ipc://unused", "--timeout", "never", "--json")
    assert (ran.code, json.loads(ran.out)["compared"]) == (code, compared)


def test_admin_verbs_work_over_tcp_with_keys(tmp_path: Path, cli: InProcess) -> None:
    """A single replica on loopback addresses reports its endpoints."""
    people = KeyFolders(tmp_path)
    people.create("host", "ann")
    people.allow("host", host="replica", ann="admin")
    people.allow("ann", host="replica")
    folder = str(tmp_path / "r")
    number = create_member_dir(folder)
    ends = ["--clients", LOOPBACK, "--admin", LOOPBACK, "--redis", "127.0.0.2:0"]
    with programs(tmp_path) as start:
        one = start("kv", "serve", "--dir", folder, "--initial", f"{number}=ipc://{folder}/peers",
                    *ends, "--keys", people.path("host"), "--json")  # fmt: skip
        served = one.announcement()
        at = ("--cluster", served["admin"], "--keys", people.path("ann"))
        eventually(lambda: cli("status", *at).code == 0, description="a leader")
        output = json_result(cli("status", *at, "--json"))
        (row,) = output["replicas"]
        assert (row["member"], row["client"]) == (number, served["clients"])
        assert row["redis"] == served["redis"]
        assert served["redis"].startswith("127.0.0.2:")
        put = ("put", "k", "v", "--cluster", served["clients"], "--keys", people.path("ann"))
        revision = int(cli(*put).out)
        ran = cli("backup", str(tmp_path / "f"), *at)
        assert ran.out.startswith(f"revision {revision}, "), ran
        assert json_result(cli("hash", *at, "--json"))["replicas"][0]["revision"] == revision
        cli.fails(6, "--admin endpoints?", "hash", "--cluster", served["clients"], *at[2:])


def test_hash_waits_for_a_replica_that_starts(
    tmp_path: Path, cli: InProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two of three replicas are enough for a leader. The third is a running process that does not
    listen yet, so `hash` waits for it, but no longer after the process has exited."""
    with cluster(tmp_path, "--no-restart", *FIXED_TIMING) as made:
        at = ("--cluster", made.dir)
        replica = next(one for one in load_cluster(made.dir) if one.id != made.leader())
        pid, away = made.pids()[replica.id], Event()
        away.set()
        monkeypatch.setattr(
            backups,
            "is_listening",
            lambda one: is_listening(one) and not (one.id == replica.id and away.is_set()),
        )
        with ThreadPoolExecutor() as pool:
            late = pool.submit(get_hashes, resolve_cluster(made.dir), timeout=WATCHDOG)
            with pytest.raises(TimeoutError):
                late.result(0.3)
            away.clear()
            assert all(late.result().values())
            away.set()
            assert get_hashes(resolve_cluster(made.dir), timeout=0.1)[replica.id] is None, (
                "the timeout has passed"
            )
            late = pool.submit(get_hashes, resolve_cluster(made.dir), timeout=None)
            os.kill(pid, signal.SIGKILL)
            assert late.result()[replica.id] is None
        ran = cli("hash", *at, "--timeout", "never")
        assert f"replica {replica.id}: no answer\n" in ran.out


@pytest.mark.parametrize("verb", CLUSTER_VERBS)
def test_a_cluster_is_needed(verb: str, tmp_path: Path, cli: InProcess) -> None:
    cli.fails(2, "No service address: give --cluster", verb, *arguments_for(verb, tmp_path))


@pytest.mark.parametrize("verb", CLUSTER_VERBS)
def test_missing_cluster_is_reported(verb: str, tmp_path: Path, cli: InProcess) -> None:
    words = (verb, *arguments_for(verb, tmp_path), "--cluster", str(tmp_path / "none"))
    cli.fails(3, "has no store: create one with `engine kv up --dir`", *words)


def arguments_for(verb: str, folder: Path) -> list[str]:
    """Return the arguments that a verb needs besides the cluster."""
    (folder / "txn").write_text("{}")
    return [word if verb != "txn" else str(folder / "txn") for word in CLUSTER_VERBS[verb].split()]


@pytest.mark.parametrize("verb", ["get", "put", "range", "watch", "lease", "lock"])
def test_unreachable_cluster_fails_with_exit_code_4(
    verb: str, tmp_path: Path, cli: InProcess
) -> None:
    at = ("--cluster", f"ipc://{tmp_path}/x,ipc://{tmp_path}/y", "--timeout", "0.2")
    cli.fails(4, "0 of 2 replicas reachable", verb, *CLUSTER_VERBS[verb].split(), *at)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("{", "is damaged"),
        ('{"version": 2}', "has version 2; this release reads version 1"),
        ('{"version": 1}', "is damaged"),
        ('{"version": 1, "sockets": "/x", "members": [{}]}', "is damaged"),
        ("[]", "is damaged"),
    ],
)
def test_damaged_cluster_file_is_refused(
    text: str, word: str, tmp_path: Path, cli: InProcess
) -> None:
    (tmp_path / "cluster.json").write_text(text)
    cli.fails(6, word, "get", "k", "--cluster", str(tmp_path))
    cli.fails(6, word, "up", "--dir", str(tmp_path))
    assert (tmp_path / "cluster.json").read_text() == text


# --- up and down ----------------------------------------------------------------------------------


def test_up_prints_addresses_and_down_stops_cluster(tmp_path: Path, cli: InProcess) -> None:
    """Check text and JSON output. A second `up` is refused, and the data is still there
    after a restart."""
    folder = str(tmp_path / "s")
    at = ("--cluster", folder)
    ran = engine("kv", "up", "--dir", folder, "--detach", "--replicas", "1")
    line = rf"replica 1 \(pid \d+\) at ipc://\S+/1\nengine kv status --cluster {folder}\n"
    assert re.fullmatch(line, ran.out), ran
    assert ran.code == 0
    assert re.fullmatch(r"(engine: \S+ (INFO|WARNING) .*\n)*", ran.err), (
        "only log lines about the start"
    )
    try:
        assert cli("put", "k", "v", *at).code == 0
        sockets = sockets_of(folder)
        assert os.stat(sockets).st_mode & 0o077 == 0
        for flags in ((), ("--detach",), ("--json",), ("--detach", "--json")):
            ran = engine("kv", "up", "--dir", folder, *flags)
            output = ran.out if "--json" in flags else ran.err
            assert ran.code == 6, (flags, ran)
            assert re.search(rf"is up already, so {folder} is in use by process \d+", output), ran
            assert f"`engine kv down --cluster {folder}`" in output, (flags, ran)
            assert (ran.err if "--json" in flags else ran.out) == "", (flags, ran)
    finally:
        ran = cli("down", "--cluster", folder)
    assert ran == (0, "", "")
    assert not os.path.exists(sockets)
    cli.fails(3, f"No store is up in {folder}", "down", "--cluster", folder)
    cli.fails(3, f"The folder {folder}/none does not exist", "down", "--cluster", f"{folder}/none")
    cli.fails(4, "0 of 1 replicas reachable", "get", "k", *at, "--timeout", "0.2")
    cli.fails(6, "has 1 replicas, not 3", "up", "--dir", folder, "--replicas", "3")
    ran = engine("kv", "up", "--dir", folder, "--detach", "--json")
    output = json.loads(ran.out)
    try:
        assert cli("get", "k", *at) == (0, "v\n", "")
        assert sockets_of(folder) == sockets
    finally:
        ended = json_result(cli("down", "--cluster", folder, "--json"))
    assert output.keys() == {"dir", "replicas"}
    assert output["dir"] == ended["dir"] == folder
    assert [one.keys() for one in output["replicas"]] == [{"id", "pid", "client"}]
    assert not any(map(is_running, [ended["ended"], *[one["pid"] for one in output["replicas"]]]))


def test_up_refuses_invalid_flags(tmp_path: Path, cli: InProcess) -> None:
    folder = str(tmp_path / "s")
    cli.fails(2, "A group has 1 to 9 replicas, not 10", "up", "--dir", folder, "--replicas", "10")
    cli.fails(2, "--dir", "up")
    cli.fails(2, "is not a number", "up", "--dir", folder, "--replicas", "x")


def test_killed_replica_is_restarted(tmp_path: Path) -> None:
    """The leader is killed while clients are connected: the next put succeeds, and the replica
    restarts."""
    with cluster(tmp_path) as made, Store(made.dir, timeout=WATCHDOG) as store:
        output = made.supervisor.json()
        assert output["dir"] == made.dir
        pids = {one["id"]: one["pid"] for one in output["replicas"]}
        assert made.pids() == pids
        assert [one["client"] for one in output["replicas"]] == [
            s.client for s in load_cluster(made.dir)
        ]
        store.put("k", "1")
        leader = made.leader()
        died = made.kill(leader)
        ran = engine("kv", "put", "k", "2", "--cluster", made.dir)
        assert ran.code == 0, ran
        made.wait_until_restarted(leader, died)
        eventually(lambda: made.pids().keys() == {1, 2, 3}, description="all replicas")
        assert f" replica {leader} ended with signal 9\n" in made.supervisor.stderr()
        value = store.get("k")
        assert value is not None
        assert value.value == b"2"


def test_cluster_recovers_after_supervisor_is_killed(tmp_path: Path) -> None:
    """The replicas exit too, and the next `up` has all acknowledged writes."""
    with cluster(tmp_path) as made:
        with Store(made.dir, timeout=WATCHDOG) as store:
            revisions = [store.put(f"k{number}", str(number)) for number in range(20)]
            alive = [psutil.Process(pid) for pid in made.pids().values()]
            made.supervisor.kill()
            eventually(lambda: not any(map(is_running, alive)), "the replicas to end")
        ran = engine("kv", "status", "--cluster", made.dir, "--timeout", "0.2")
        assert ran.code == 4
        assert ran.err.splitlines() == [
            "engine: warning: No supervisor runs replicas 1, 2 and 3 (it has ended without "
            f"`down`): run `engine kv up --dir {made.dir}` with its usual flags, such as --redis.",
            "engine: No leader: 0 of 3 replicas reachable.",
        ]
        assert ran.out.count("no answer at ipc://") == 3
        ran = engine("kv", "put", "k", "v", "--cluster", made.dir, "--timeout", "0.2")
        assert (ran.code, ran.err) == (4, "engine: 0 of 3 replicas reachable: nothing was done.\n")
        made.up()
        with Store(made.dir, timeout=WATCHDOG) as store:
            assert [one.modified for one in store.prefix("k")] == sorted(
                revisions, key=lambda revision: str(revision - revisions[0])
            )


def test_no_restart_leaves_killed_replicas_down(tmp_path: Path, cli: InProcess) -> None:
    """With --no-restart, one of three replicas may be down; without a majority the error gives
    their number."""
    with cluster(tmp_path, "--no-restart", *FIXED_TIMING) as made:
        at = ("--cluster", made.dir)
        assert cli("put", "k", "v", *at).code == 0
        dead = made.leader()
        made.kill(dead)
        revision = int(cli("put", "k", "w", *at).out)
        eventually(lambda: {one.commands for one in made.statuses().values()} == {revision})
        output = json_result(cli("status", *at, "--json"))
        assert output["leader"] not in (None, dead)
        (gone,) = [one for one in output["replicas"] if one["id"] == dead]
        known = {key: gone[key] for key in ("id", "member", "client", "state", "log", "advice")}
        assert gone == known | {"reachable": False}
        ran = cli("status", *at)
        assert ran.code == 0
        assert f"replica {dead}: no answer at ipc://" in ran.out
        ran = cli("hash", *at)
        assert f"replica {dead}: no answer\n" in ran.out
        made.kill(output["leader"])

        def leader_is_lost() -> bool:
            return cli("status", *at).code == 4

        eventually(leader_is_lost, description="the last replica to notice")
        few = "1 of 3 replicas reachable"
        ran = cli("status", *at)
        assert ran.err.endswith(f"which may lose writes.\nengine: No leader: {few}.\n")
        ran = cli("status", *at, "--json")
        output = json.loads(ran.out)
        assert (ran.code, output["leader"], output["error"]) == (4, None, f"No leader: {few}.")
        assert_times_out(cli, few, "get", "k", *at)
        ran = cli("put", "k", "x", *at, *SHORT_TIMEOUT)
        # The replica refuses every attempt, but the timeout may come before the last refusal.
        assert ran.code == (4 if "nothing was done" in ran.err else 5), ran
        assert re.search("[01] of 3 replicas reachable", ran.err)
        assert_times_out(cli, few, "backup", str(tmp_path / "f"), *at)
        assert_times_out(cli, f"No leader, so nothing was changed: {few}", "member", "add", *at)
        assert [replica.id for replica in load_cluster(made.dir)] == [1, 2, 3]
        assert cli("get", "k", "--local", *at) == (0, "w\n", "")


def test_quarantine(tmp_path: Path, cli: InProcess) -> None:
    """A corrupt replica does not start; the others continue to serve, and it can be replaced."""
    with cluster(tmp_path) as made:
        at = ("--cluster", made.dir)
        cli("put", "k", "v", *at)
        made.down()
        Path(made.dir, "2", "quarantine").write_text("its memory is broken\n")
        made.up()
        eventually(
            lambda: "replica 2 ended with code 6" in made.supervisor.stderr(),
            description="replica 2 to exit",
        )
        sentence = f"{made.dir}/2 is in quarantine: its memory is broken. Replace it"
        assert sentence in Path(made.dir, "2.log").read_text()
        cli.fails(6, sentence, "serve", "--dir", f"{made.dir}/2")
        assert cli("get", "k", *at) == (0, "v\n", "")
        assert cli("member", "replace", "2", *at) == (0, "4\n", "")
        assert [replica.id for replica in load_cluster(made.dir)] == [1, 3, 4]
        assert made.supervisor.stderr().count("replica 2 ended") == 1, (
            "the replica was not restarted"
        )


def test_serve_needs_its_parent(tmp_path: Path) -> None:
    ran = engine("kv", "serve", "--dir", str(tmp_path), "--parent", "1")
    assert (ran.code, ran.err) == (4, "engine: Process 1 is not the parent of this process.\n")
    ran = engine("kv", "serve", "--dir", str(tmp_path))
    assert ran.code == 3
    assert "is not a member's data directory" in ran.err


# --- members and backups --------------------------------------------------------------------------


def test_members(tmp_path: Path, cli: InProcess) -> None:
    with cluster(tmp_path, *FIXED_TIMING) as made:
        at = ("--cluster", made.dir)
        cli("put", "k", "v", *at)

        def ids() -> list[int]:
            return [replica.id for replica in load_cluster(made.dir)]

        def voters() -> int:
            one = made.statuses()[made.leader()]
            return [replica.role for replica in one.seats].count("voter")

        assert cli("member", "add", *at) == (0, "4\n", "")
        assert (ids(), voters()) == ([1, 2, 3, 4], 4)
        wanted = next(number for number in ids() if number != made.leader())
        assert cli("member", "lead", str(wanted), *at) == (0, "", "")
        assert made.leader() == wanted
        assert cli("member", "lead", str(wanted), *at).code == 0
        output = json_result(cli("member", "lead", *at, "--json"))
        assert [one["id"] for one in output["replicas"]] == ids()
        assert made.leader() != wanted
        assert cli("member", "remove", "1", *at) == (0, "", "")
        assert (ids(), voters()) == ([2, 3, 4], 3)
        new = json_result(cli("member", "replace", "3", *at, "--json"))
        assert new["id"] == 5
        assert (ids(), voters()) == ([2, 4, 5], 3)
        eventually(lambda: made.pids().keys() == {2, 4, 5}, description="all replicas")
        cli.fails(
            3, "Replica 1 does not exist; the replicas are 2, 4, 5", "member", "remove", "1", *at
        )
        cli.fails(3, "Replica 9", "member", "lead", "9", *at)
        cli.fails(2, "needs the ID of a replica", "member", "replace", *at)
        assert cli("get", "k", *at) == (0, "v\n", "")
        made.down()
        made.up()
        assert cli("get", "k", *at) == (0, "v\n", "")


def test_the_only_replica_stays(tmp_path: Path, cli: InProcess) -> None:
    with cluster(tmp_path, "--replicas", "1") as made:
        word = "Replica 1 is the only one"
        cli.fails(6, word, "member", "remove", "1", "--cluster", made.dir)


def test_a_removal_that_would_lose_the_majority_is_refused(tmp_path: Path, cli: InProcess) -> None:
    """With one of three replicas dead, removing another one would leave the leader without a
    majority. A timer ends the attempt, so the leader cannot be a fixed one."""
    with cluster(tmp_path, "--no-restart") as made:
        at = ("--cluster", made.dir, "--timeout", str(WATCHDOG))
        leader = made.leader()
        dead, other = [number for number in made.pids() if number != leader]
        made.kill(dead)
        why = f"remove replica {dead}, which does not respond"
        cli.fails(6, why, "member", "remove", str(other), *at)
        assert cli("put", "a", "1", *at).code == 0
        assert cli("member", "remove", str(dead), *at).code == 0
        assert cli("put", "a", "2", *at).code == 0


def test_snapshot_and_restore(tmp_path: Path, cli: InProcess) -> None:
    """The new cluster has the same keys, revisions and leases, and new revisions for its writes."""
    backup, folder = str(tmp_path / "backup"), str(tmp_path / "new")
    with cluster(tmp_path) as made:
        at = ("--cluster", made.dir)
        lease = cli("lease", "grant", "1000", *at).out.strip()
        cli("put", "a", "1", "--lease", lease, *at)
        cli("put", "b", "2", *at)
        revision = int(cli("put", "b", "3", *at).out)
        before = json_result(cli("range", *at, "--json"))["keys"]
        hashes = {row["hash"] for row in json_result(cli("hash", *at, "--json"))["replicas"]}
        size = os.path.getsize
        ran = cli("backup", backup, *at)
        assert ran == (0, f"revision {revision}, {size(backup)} bytes\n", "")
        again = json_result(cli("backup", f"{backup}2", *at, "--json"))
        assert again == {
            "file": f"{backup}2", "revision": revision, "bytes": size(f"{backup}2"),
        }  # fmt: skip
        cli.fails(6, "exists: name another file", "backup", backup, *at)
        cli.fails(2, "there is no folder", "backup", str(tmp_path / "no" / "f"), *at)
        cli.fails(6, "is not empty", "restore", backup, "--dir", made.dir)
    assert not [name for name in os.listdir(tmp_path) if name.startswith("backup.")]
    damaged_backups(tmp_path, cli)
    half_restored(tmp_path, cli)
    ran = cli("restore", backup, "--dir", folder)
    assert ran == (0, f"engine kv up --dir {folder}\n", "")
    assert not os.path.exists(sockets_of(folder))
    cli.fails(6, "is not empty: name a new folder", "restore", backup, "--dir", folder)
    with programs(tmp_path) as start:
        at = ("--cluster", folder)
        with Cluster(start, Path(folder)):
            assert json_result(cli("range", *at, "--json"))["keys"] == before
            rows = json_result(cli("hash", *at, "--json"))["replicas"]
            assert {row["hash"] for row in rows} & hashes
            assert json_result(cli("lease", "show", lease, *at, "--json"))["keys"] == 1
            assert int(cli("put", "c", "4", *at).out) > 1000 * revision
            cli.fails(1, "read the keys again", "watch", "b", "--after", str(revision), *at)


def damaged_backups(tmp_path: Path, cli: InProcess) -> None:
    """Check that damaged backups create no cluster."""
    whole = (tmp_path / "backup").read_bytes()
    bad, folder = tmp_path / "bad", str(tmp_path / "never")
    for data in (b"", b"text", whole[:-1], whole[:100], flip_bit(whole, len(whole) // 2)):
        bad.write_bytes(data)
        cli.fails(1, "damaged at byte", "restore", str(bad), "--dir", folder)
        assert not os.path.exists(folder)
    cli.fails(3, f"The backup {bad}s does not exist", "restore", f"{bad}s", "--dir", folder)
    cli.fails(2, "Is a directory", "restore", str(tmp_path), "--dir", folder)
    one, too_many = str(tmp_path / "backup"), "10"
    cli.fails(2, "not 10", "restore", one, "--dir", folder, "--replicas", too_many)


def half_restored(tmp_path: Path, cli: InProcess) -> None:
    """Check that a restore that dies at its second replica leaves nothing that looks like an empty
    cluster."""
    folder, finish = str(tmp_path / "half"), SnapshotWriter.finish
    finished: list[SnapshotWriter] = []

    def finish_one(writer: SnapshotWriter) -> Snapshot:
        if finished:
            raise KeyboardInterrupt
        finished.append(writer)
        return finish(writer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SnapshotWriter, "finish", finish_one)
        with pytest.raises(KeyboardInterrupt):
            backups.restore(str(tmp_path / "backup"), folder, 3)
    cli.fails(6, "a restore was interrupted", "up", "--dir", folder, "--detach")
    cli.fails(3, "has no store", "status", "--cluster", folder)
    cli.fails(6, "is not empty", "restore", str(tmp_path / "backup"), "--dir", folder)


def flip_bit(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def test_a_rolling_restart_loses_nothing(tmp_path: Path) -> None:
    """The procedure of docs/store/maintenance.md: transfer leadership, stop the replica, wait for
    its restart."""
    with cluster(tmp_path, *FIXED_TIMING) as made, Store(made.dir, timeout=WATCHDOG) as store:
        for number in (1, 2, 3):
            store.append("k", str(number))
            if made.settle() == number:
                assert engine("kv", "member", "lead", "--cluster", made.dir).code == 0
            made.wait_until_restarted(number, made.kill(number, signal.SIGTERM))
        value = store.get("k")
        assert value is not None
        assert value.value == b"123"


# --- help -----------------------------------------------------------------------------------------


def test_help(cli: InProcess) -> None:
    ran = cli("--help")
    assert ran.code == 0
    listed = re.findall(r"^  (\w+) ", ran.out.partition("examples:")[0], re.MULTILINE)
    assert set(VERBS) <= set(listed)
    for verb in listed:
        assert cli(verb, "--help").code == 0


def test_unknown_verb_is_refused(cli: InProcess) -> None:
    ran = cli("gett")
    assert ran.code == 2
    assert "There is no `engine kv gett`: perhaps you mean `engine kv get`" in ran.err
