"""The keys of `--json` and the metrics, on which scripts and dashboards rely, are still printed.

`json_keys.txt` lists them. At a release, add the new ones by running this file with
`PYTHONPATH=tests:tests/shared`.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from raft_group import RaftGroup
from support import engine, eventually

LIST = Path(__file__).with_name("json_keys.txt")
Words = dict[str, set[str]]
"""JSON keys or metrics, by command."""
VARYING = re.compile(r"_duration_to_|figures\.version=|^seen\.")
"""Keys that depend on the run."""


def listed() -> Words:
    rows = [line.partition(": ") for line in LIST.read_text().splitlines()]
    return {command: set(text.split()) for command, _, text in rows}


def key_paths(value: Any, prefix: str = "") -> set[str]:
    """Paths of all keys: `replicas.role`, whether `replicas` is a list or an object."""
    if isinstance(value, list):
        return {path for one in value for path in key_paths(one, prefix)}
    if not isinstance(value, dict):
        return {prefix.rstrip(".").replace(" ", "+")}
    return {path for key, one in value.items() for path in key_paths(one, f"{prefix}{key}.")}


SESSION = """\
kv up --replicas 1 --dir store --detach
kv put a 1
kv put b 2
kv get a
kv cas a --expected 1 --file text
kv append a x
kv range --prefix a
kv range --prefix a --count
kv delete b
kv watch --prefix a --after 0 --limit 2
kv lease grant 100
kv lease show 1
kv lease list
kv lease keep-alive 1 --once
kv lease revoke 1
kv txn txn
kv status
kv hash
kv member list
kv backup backup
kv quota
kv export exported
kv import exported
kv get missing
kv down --cluster store
shards up --groups 1 --replicas 1 --shards 2 --dir sharded --detach
shards status --cluster sharded
shards query --cluster sharded
shards down --cluster sharded
raft init r
mr run wordcount text --out out --workers 1 --top 1
count text --top 1
mr apps
data generate --out texts --size 1M
keys new --dir keys a
keys allow keys keys/a.public --role client
keys list keys
doctor
verify history --model register
sim locks --seed 1
"""


def outputs(folder: Path) -> Iterator[tuple[str, str]]:
    """(command, what it prints) for each of a session that uses most verbs."""
    (folder / "text").write_text("a b a\n")
    (folder / "txn").write_text('{"if": [], "then": [["put", "t", "1"], ["get", "t"]]}')
    (folder / "history").write_text(
        '{"client": 1, "key": "k", "call": 1, "return": 2, "op": "write", "args": [1],'
        ' "result": null, "outcome": "ok"}\n'
    )
    environment = {"ENGINE_CLUSTER": str(folder / "store")}
    try:
        for line in SESSION.splitlines():
            ran = engine(*line.split(), "--json", cwd=folder, env={**os.environ, **environment})
            yield line, ran.out
            if line == "kv status":
                yield "kv metrics", eventually(lambda: _metrics_if_up(folder / "store"))
        with RaftGroup(folder / "raft", 1) as group:
            address = group.cluster.address(group.await_leader())
            status = ("raft", "status", "--cluster", f"{address}.a", "--json")
            yield "raft status", engine(*status, cwd=folder).out
    finally:
        engine("kv", "down", "--cluster", "store", cwd=folder)
        engine("shards", "down", "--cluster", "sharded", cwd=folder)


def _metrics_if_up(store: Path) -> str:
    out = engine("kv", "metrics", "--cluster", str(store)).out
    return "" if re.search(r"^engine_kv_up\{.*\} 0$", out, re.MULTILINE) else out


def recorded(folder: Path) -> Words:
    """Return the key paths or the metrics that each command prints."""
    found: Words = {}
    for command, text in outputs(folder):
        lines = text.splitlines()
        if command == "kv metrics":
            found[command] = {line.split()[2] for line in lines if line.startswith("# TYPE")}
        else:
            found[command] = {path for line in lines for path in key_paths(json.loads(line))}
    return found


@pytest.mark.processes
def test_json_keys_and_metrics_are_there(tmp_path: Path) -> None:
    found = recorded(tmp_path)
    assert not [
        (command, key) for command, keys in listed().items() for key in keys - found[command]
    ]


if __name__ == "__main__":
    words = listed()
    with TemporaryDirectory() as temporary:
        for command, keys in recorded(Path(temporary)).items():
            words.setdefault(command, set()).update(key for key in keys if not VARYING.search(key))
    LIST.write_text("".join(f"{one}: {' '.join(sorted(words[one]))}\n" for one in words))
