"""Commands of a watch, leases and the holders of locks, as users run them."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import run_page
from harness import Start, start
from in_process import InProcess
from kv.running_cluster import Cluster, cluster, three
from shards.running_store import sharded_store
from support import WATCHDOG, eventually, is_running, status_after

from engine.kv import commands
from engine.kv.client.store import Store
from engine.kv.locks.fenced import FencedLock, NotAcquired

__all__ = ["start", "three"]
pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def store(three: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Store]:
    monkeypatch.setenv("ENGINE_CLUSTER", three.dir)
    monkeypatch.chdir(tmp_path)
    with Store(three.dir, timeout=WATCHDOG) as made:
        yield made


@pytest.fixture
def kv(capfd: pytest.CaptureFixture[str]) -> InProcess:
    """Return a function that runs a verb in this process, and captures its commands' output too."""
    return InProcess(capfd, "kv")


def test_documented_examples_print_the_documented_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with cluster(tmp_path, "--replicas", "1") as empty:
        monkeypatch.setenv("ENGINE_CLUSTER", empty.dir)
        run_page(ROOT / "docs/store/using.md", capfd)


def test_verbs_work_in_a_sharded_store(kv: InProcess, tmp_path: Path, start: Start) -> None:
    with sharded_store(tmp_path / "sharded", "--groups", "2", "--replicas", "1") as folder:
        at = ("--cluster", folder)
        after = json.loads(kv("range", "--json", *at).out)["revision"]
        for key in "abc":
            assert kv("put", key, key * 2, "--ttl", 3600, *at).code == 0
        command = ("--", "sh", "-c", 'echo "$ENGINE_WATCH_KEY=$(cat)"')
        ran = kv("watch", "", "--prefix", "--after", after, "--limit", 3, *at, *command)
        assert sorted(ran.out.split()) == ["a=aa", "b=bb", "c=cc"]
        leases = [line.split()[0] for line in kv("lease", "list", *at).out.splitlines()]
        assert len(leases) == 3
        renewing = start("kv", "lease", "keep-alive", leases[0], *at)
        eventually(renewing.stdout, description="a renewal")
        with (
            Store(folder, timeout=WATCHDOG) as store,
            FencedLock(store, "job", ttl=3600, value="me"),
        ):
            assert kv("lock", "job", "--holder", *at).out == "me\n"


# --- watch ----------------------------------------------------------------------------------------


def test_command_gets_each_event_in_order_with_its_bytes(kv: InProcess, store: Store) -> None:
    key, large = b"cmd/\xff\0;$(x)", os.urandom(1 << 20)
    first = store.put(key, large)
    store.txn([], [commands.put(b"cmd/a", b"1"), commands.put(b"cmd/b", b"2")])
    store.delete("cmd/a")
    script = (
        'mkdir running && cat >> values && printf "%s\\n" "$ENGINE_WATCH_EVENT $ENGINE_WATCH_KEY '
        '$ENGINE_WATCH_KEY_BASE64 $ENGINE_WATCH_REVISION $ENGINE_WATCH_AFTER" >> events '
        "&& rmdir running"
    )
    flags = ("--prefix", "--after", first - 1, "--limit", 4)
    assert kv("watch", "cmd/", *flags, "--", "sh", "-c", script) == (0, "", "")
    assert Path("values").read_bytes() == large + b"12"
    assert Path("events").read_bytes().splitlines() == [
        b"put cmd/\xff\\0;$(x) %b %d %d" % (b64encode(key), first, first),
        b"put cmd/a Y21kL2E= %d %d" % (first + 1, first),
        b"put cmd/b Y21kL2I= %d %d" % (first + 1, first + 1),
        b"delete cmd/a Y21kL2E= %d %d" % (first + 2, first + 2),
    ]
    assert kv("watch", "cmd/", *flags, "--", "true") == (0, "", ""), "stdin need not be read"


def test_failing_command_ends_the_watch_and_names_where_to_continue(
    kv: InProcess, store: Store
) -> None:
    first, second, _ = (store.put("fails", code) for code in "070")
    watch = ("watch", "fails", "--after", first - 1, "--limit", 3)
    command = ("--", "sh", "-c", 'code=$(cat); echo "$code"; exit "$code"')
    ran = kv(*watch, *command)
    assert (ran.code, ran.out) == (7, "0\n7\n")
    assert f"exit code 7 for the key 'fails': watch with --after {second - 1} " in ran.err
    ran = kv(*watch, "--keep-going", *command)
    assert (ran.code, ran.out) == (0, "0\n7\n0\n")
    assert ran.err.endswith(f"at revision {second}.\n")


def test_missing_command_is_reported_before_the_watch_begins(kv: InProcess) -> None:
    ran = kv("watch", "quiet", "--", "no-such-program")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.startswith("engine: 'no-such-program' cannot be run")


def test_key_may_follow_two_dashes(kv: InProcess, store: Store) -> None:
    revision = store.put("-dash", "v")
    watch = ("watch", "--after", revision - 1, "--limit", 1, "--")
    assert kv(*watch, "-dash") == (0, f"{revision}\tPUT\t-dash\tv\n", "")
    assert kv(*watch, "-dash", "--", "cat") == (0, "v", "")
    assert kv(*watch, "echo", "forgotten key").code == 2


def test_slow_command_skips_no_event(store: Store, start: Start) -> None:
    """The command is blocked until the history is compacted. The events that it gets are the first
    ones, and the watch fails unless they are all."""
    os.mkfifo("go")
    script = "cat; echo; [ -e blocked ] || { touch blocked; cat go; }"
    watch = start("kv", "watch", "slow", "--limit", 40, "--", "sh", "-c", script)
    eventually(watch.stderr, description="the watch to begin")
    store.put("slow", "0")
    eventually(Path("blocked").exists, description="the first command")
    last = [store.put("slow", str(number)) for number in range(1, 40)][-1]
    store.compact(last)
    Path("go").write_text("")
    code, seen = watch.wait(), watch.stdout().split()
    assert seen == [str(number) for number in range(len(seen))]
    assert (code, "compacted" in watch.stderr()) == ((0, False) if len(seen) == 40 else (1, True))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
def test_signal_ends_the_command_and_its_children(store: Store, start: Start, number: int) -> None:
    script = "trap 'echo cleaned; exit' TERM INT; (echo runs; exec sleep 1000) & wait"
    if number == signal.SIGKILL:
        script = "echo runs; exec sleep 1000"
    after = store.put("signal", "v") - 1
    watch = start("kv", "watch", "signal", "--after", after, "--", "sh", "-c", script)
    eventually(watch.stdout, description="the command")
    family = watch.family()
    assert family
    os.kill(watch.pid, number)
    if number != signal.SIGKILL:
        assert (watch.wait(), watch.stdout(), watch.stderr()) == (
            status_after(number),
            "runs\ncleaned\n",
            "",
        )
    eventually(lambda: not any(map(is_running, family)), description="all processes to end")


def test_announced_watch_misses_nothing_and_ends_with_its_pipe(store: Store) -> None:
    words = [sys.executable, "-m", "engine_cmd.main", "kv", "watch", "new", "--announce", "--json"]
    before = store.put("new", "old")
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watch:
        try:
            assert json.loads(watch.stdout.readline()) == {"event": "start", "after": str(before)}
            revision = store.put("new", "first")
            assert json.loads(watch.stdout.readline())["revision"] == revision
            watch.stdout.close()
            assert (watch.wait(), watch.stderr.read()) == (141, b"")
        finally:
            watch.kill()


# --- locks ----------------------------------------------------------------------------------------


def test_holder_is_shown_and_named_after_a_timeout(
    kv: InProcess, store: Store, start: Start
) -> None:
    assert kv("lock", "job", "--holder") == (3, "", "engine: The lock job is free.\n")
    holder = start("kv", "lock", "job", "--ttl", 1000, "--", "sleep", 1000)
    found = eventually(FencedLock(store, "job").holder, description="a holder")
    value = found.value.decode()
    assert re.fullmatch(rf"host={re.escape(os.uname().nodename)} pid={holder.pid} user=\S+", value)
    assert kv("lock", "job", "--holder") == (0, f"{value}\n", "")
    assert json.loads(kv("lock", "job", "--holder", "--json").out) == {
        "lock": "job", "token": found.created, "value": value, "lease": found.lease, "error": None,
    }  # fmt: skip
    message = f"engine: The lock job is held by {value!r} with token {found.created}.\n"
    assert kv("lock", "job", "--wait", 0, "--value", "second") == (5, "", message)
    assert kv("lock", "job", "--holder", "--", "true").code == 2
    assert "is not a number of seconds" in kv("lock", "job", "--wait", "soon").err
    assert kv("lock", "job", "--value", "x" * 1025, "--wait", 0).code == 5


def test_name_of_a_lock_must_be_text(kv: InProcess) -> None:
    for words in (("--holder",), ("--", "true")):
        code, _, message = kv("lock", os.fsdecode(b"caf\xe9"), *words)
        assert (code, "must be UTF-8" in message) == (2, True)


def test_large_values_do_not_hide_the_queue_of_a_lock(store: Store) -> None:
    large = b"x" * 700_000  # two of them exceed a response
    with FencedLock(store, "large", ttl=1000, value=large), pytest.raises(NotAcquired):
        FencedLock(store, "large", ttl=1000, value=large).acquire(0)


# --- leases ---------------------------------------------------------------------------------------


def test_put_with_ttl_is_listed_and_expires(kv: InProcess, store: Store) -> None:
    assert kv("put", "long", "v", "--ttl", 5000).code == 0
    lease = store.get("long").lease
    assert re.search(rf"^{lease}\t[\d.]+ of 5000 s, 1 key$", kv("lease", "list").out, re.MULTILINE)
    listed = {row["lease"]: row for row in json.loads(kv("lease", "list", "--json").out)["leases"]}
    assert (listed[lease]["ttl"], listed[lease]["keys"]) == (5000, 1)
    kv("put", "short", "v", "--ttl", 0.2)
    eventually(lambda: store.get("short") is None, description="the key to expire")
    for words in (("--ttl", 0), ("--ttl", 5, "--lease", lease)):
        assert kv("put", "k", "v", *words).code == 2
    assert kv("lease", "list", lease).code == kv("lease", "keep-alive").code == 2


def test_keep_alive_outlasts_a_leader_until_the_lease_is_revoked(
    three: Cluster, kv: InProcess, store: Store, start: Start
) -> None:
    lease = store.lease(5000)
    keeper = start("kv", "lease", "keep-alive", lease.id)
    eventually(keeper.stdout, description="the first renewal")
    three.kill(three.leader())
    # Only a renewal makes the remaining time grow.
    seen = [5000.0]

    def is_renewed() -> bool:
        seen.extend(one.remaining for one in store.leases() if one.id == lease.id)
        return seen[-1] > seen[-2] or not keeper.running

    eventually(is_renewed, description="a renewal by the next leader")
    assert keeper.running, keeper.stderr()
    lease.revoke()
    assert (keeper.wait(), keeper.stdout()) == (3, "5000\n")
    assert keeper.stderr().endswith(f"The lease {lease.id} has ended: it expired or was revoked.\n")
    missing = f"engine: The lease {lease.id} does not exist: `engine kv lease list` prints all.\n"
    assert kv("lease", "keep-alive", lease.id) == (3, "", missing)


def test_lease_show_keeps_its_released_format(kv: InProcess, store: Store) -> None:
    lease = store.lease(1234.5678)
    store.put("shown", "v", lease=lease.id)
    assert kv("lease", "show", lease.id).out.endswith(" of 1234.57 s, 1 keys\n")
