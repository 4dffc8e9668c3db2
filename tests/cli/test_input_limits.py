"""Every command refuses endless and deeply nested input in one sentence, under a cap on memory."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from support import CommandResult, run

from engine.errors import RefusedError, UsageError
from engine.kv.part_list import read_part_list
from engine.redis.net.tls import Certificate
from engine.wire.token_auth import read_token
from engine_cmd.text_file import TextFile

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce the cap"),
]
CAP_KB = 300_000
DEEP = "nested more than 100 levels deep, which is the limit"
LINE = "tr '\\0' a < /dev/zero |"
"""An endless line of text."""
NO_STORE = '--cluster "ipc://$PWD/none"'
OPERATION = (
    """'{"client": 1, "op": "write", "key": "k", "args": [1], "call": 0, "outcome": "unknown"}'"""
)


def endless(limit: int) -> str:
    return f"has more than {limit:,} bytes, which is the limit"


def huge(limit: int) -> str:
    return f"has {1 << 32:,} bytes, and the limit is {limit:,}"


REFUSALS = [
    ("engine verify /dev/zero --model register", 2, f"line 1 {endless(64 << 20)}"),
    (f"{LINE} engine verify - --model register", 2, f"stdin, line 1 {endless(64 << 20)}"),
    ("engine verify deep --model register", 2, DEEP),
    ("engine verify --trace huge", 2, f"huge, line 1 {endless(64 << 20)}"),
    ("engine verify --trace deep", 2, DEEP),
    ("engine verify --trace /dev/zero", 2, "is a pipe or a device"),
    ("echo | engine verify --trace /dev/stdin", 2, "a trace is read twice"),
    ("yes | engine kv import -", 2, "stdin, line 1: not valid JSON"),
    (f"{LINE} engine kv import -", 6, f"stdin, line 1 {endless(128 << 20)}"),
    ("engine kv import deep", 2, DEEP),
    ("yes | engine kv txn -", 6, f"stdin {endless(128 << 20)}"),
    ("engine kv txn deep", 2, DEEP),
    ("yes | engine kv put k -", 6, f"stdin {endless((12 << 20) - 16)} for a request"),
    ("engine kv append k --file huge", 6, huge((12 << 20) - 16)),
    (f"yes | engine pb put k - {NO_STORE}", 2, f"{endless(4 << 20)} for the 1,048,576 characters"),
    (f"yes | engine raft submit - {NO_STORE}", 2, f"stdin {endless(1 << 20)}"),
    ("engine chaos --evidence run --plan /dev/zero", 2, endless(32 << 20)),
    ("engine chaos --evidence run --plan deep", 2, DEEP),
    ("yes | engine bench compare - deep", 6, f"stdin {endless(128 << 20)}"),
    ("engine bench compare deep deep", 2, DEEP),
    ("cp deep d/cluster.json; engine kv get k --cluster d", 6, DEEP),
    ("mv huge d/cluster.json; engine kv get k --cluster d", 6, huge(1 << 20)),
    ("mv infinite d/cluster.json; engine kv get k --cluster d", 6, "is damaged"),
    ("mv huge c.toml; engine kv get k --cluster c.toml", 2, huge(256 << 10)),
    ("(printf a=; cat deep) > c.toml; engine kv get k --cluster c.toml", 2, DEEP),
    ("mv dotted c.toml; engine kv get k --cluster c.toml", 2, DEEP),
    ("mv huge d/member; engine raft serve --dir d", 6, huge(4096)),
    ("head -c 2000 deep > d/member; engine raft serve --dir d", 6, "is damaged"),
    ("mv huge a.public; engine keys allow d a.public --role client", 6, huge(1 << 20)),
    ("engine kv restore /dev/zero --dir new", 1, "it is not a backup"),
    ("engine mr run wordcount deep --top 1 --stop-words /dev/zero", 2, endless(4 << 20)),
    ("yes | engine keys user add a --role read --password - --dir d", 2, endless(16_396)),
]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with cluster(tmp_path_factory.mktemp("l"), "--replicas", "1") as running:
        yield running.dir


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("d").mkdir(mode=0o700)
    Path("deep").write_text("[" * 100_000 + "]" * 100_000)
    Path("dotted").write_text("a" + '.b . "c"' * 30_000 + " = 1\n")
    Path("infinite").write_text('{"version": 1, "sockets": "", "members": [{"id": 1e999}]}')
    Path("huge").touch(mode=0o600)
    os.truncate("huge", 1 << 32)  # takes no space
    for name in os.listdir():
        os.chmod(name, 0o700)
    yield
    for path in tmp_path.rglob("*"):
        if path.is_file():
            path.unlink()


def capped(script: str, store: str = "", kilobytes: int = CAP_KB) -> CommandResult:
    function = f'engine() {{ ulimit -d {kilobytes}; "$0" -m engine_cmd.main "$@"; }}'
    environment = {**os.environ, "ENGINE_CLUSTER": store}
    return run(["sh", "-c", f"umask 077; {function}; {script}", sys.executable], env=environment)


@pytest.mark.parametrize(("script", "code", "message"), REFUSALS, ids=[row[0] for row in REFUSALS])
def test_input_beyond_a_limit_is_refused(store: str, script: str, code: int, message: str) -> None:
    ran = capped(script, store)
    assert message in ran.err
    assert (ran.code, ran.out, ran.err.count("\n")) == (code, "", 1)


@pytest.mark.parametrize("kilobytes", [60_000, 100_000])
def test_endless_line_leaves_memory_for_the_connection(store: str, kilobytes: int) -> None:
    ran = capped("engine kv import /dev/zero", store, kilobytes)
    assert (ran.code, "which is the limit (ulimit -d)" in ran.err) == (1, True), ran.err


def test_endless_line_from_a_full_pipe_does_not_fragment_the_heap(store: str) -> None:
    ran = capped(f"{LINE} dd obs=65536 2> /dev/null | engine kv import -", store)
    assert endless(128 << 20) in ran.err


@pytest.mark.parametrize("end", ["", "\n", "\nlast\n"])
def test_long_line_keeps_its_characters(end: str) -> None:
    text = "first\n" + "aé€😀" * 300_000 + end
    Path("long").write_bytes(text.encode())
    with TextFile("long") as file:
        assert (list(file.lines()), file.read()) == (text.splitlines(), text)
    Path("long").write_bytes(text.encode()[:900_006] + b"\xff" + end.encode())
    with TextFile("long") as file, pytest.raises(UsageError, match="line 2 is not UTF-8"):
        file.read()


def test_endless_history_has_no_verdict() -> None:
    ran = capped(f"yes {OPERATION} | engine verify - --model register", kilobytes=50_000)
    assert (ran.code, ran.out) == (5, "")
    assert ran.err.startswith("engine: There is no verdict. The command needs more than 51,200,000")


def test_input_within_its_limit_may_need_more_than_the_cap() -> None:
    Path("txn").write_text(f"[{'[],' * 2_000_000}0]")
    ran = capped(f"engine kv txn txn {NO_STORE}", kilobytes=80_000)
    assert (ran.code, ran.err.count("\n")) == (1, 1)
    assert "more than 81,920,000 bytes of memory, which is the limit (ulimit -d)" in ran.err


@pytest.mark.parametrize("number", ["1e300", "inf", "nan"])
@pytest.mark.parametrize(
    "line", ["kv put k v --timeout {}", "kv put k v --ttl {}", "kv lock l --wait {} -- true"]
)
def test_extreme_number_of_seconds_is_refused_or_capped(store: str, line: str, number: str) -> None:
    ran = capped(f"engine {line.format(number)}", store)
    is_refused = number == "nan" or "--ttl" in line or ("--timeout" in line and number == "inf")
    assert (ran.code, ran.err.count("\n")) == ((2, 1) if is_refused else (0, 0))


def test_list_of_parts_has_limits() -> None:
    os.mkdir("shards")
    for name, message in (("deep", DEEP), ("huge", huge(16 << 20))):
        os.replace(name, "shards/parts.json")
        with pytest.raises(RefusedError, match=message):
            read_part_list(".")


def test_token_file_has_a_limit() -> None:
    with pytest.raises(RefusedError, match=huge(4096)):
        read_token("huge")


def test_files_of_tls_have_a_limit() -> None:
    with pytest.raises(RefusedError, match=endless(16 << 20)):
        Certificate("/dev/zero", "deep")
