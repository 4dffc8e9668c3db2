"""Archives of the data that each release has written, and the contents by which they are compared.

`RELEASE/KIND.tar.xz` was made by `generate.py` with the code of that release, and never changes.
Its file `expected.json` holds what that release has read back. Releases up to 0.5 had variants of
the generator: these made a few further kinds, which their tests describe, and sent writes of later
format levels, which a log keeps but ignores.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

from engine.kv.client import Store, operations

STORED = Path(__file__).parent
EXPECTED = "expected.json"
TIMEOUT = 300


def archives(*kinds: str) -> list[str]:
    """Return the names of all archives of these kinds, such as "0.1/store"."""
    paths = sorted(path for kind in kinds for path in STORED.glob(f"*/{kind}.tar.xz"))
    assert len({path.name for path in paths}) == len(kinds), f"an archive is missing: {kinds}"
    return [f"{path.parent.name}/{path.name.removesuffix('.tar.xz')}" for path in paths]


def unpack(name: str | Path, folder: Path) -> dict[str, Any]:
    """Extract an archive into `folder`, and return its expected contents."""
    with tarfile.open(STORED / f"{name}.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member  # key folders need their modes
        archive.extractall(folder)
    return json.loads((folder / EXPECTED).read_text())


def command(*words: object) -> str:
    """Run a command of engine that must succeed, and return its output."""
    program = [sys.executable, "-m", "engine_cmd.main", *map(str, words)]
    ran = subprocess.run(program, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ran.returncode == 0, f"{words}: {ran.stdout}{ran.stderr}"
    return ran.stdout


def move_shard(cluster: str, shard: int) -> None:
    """Move a shard from group 1 to group 2, or back."""
    owners = json.loads(command("shards", "query", "--cluster", cluster, "--json"))["shards"]
    command("shards", "move", shard, 3 - owners[shard], "--cluster", cluster, "--wait")


def read_store(cluster: str) -> dict[str, Any]:
    """Return the contents of a running store in a form that JSON preserves."""
    with Store(cluster, timeout=TIMEOUT) as store:
        rows = list(store.range())
        contents = {
            "keys": {repr(row.key): [repr(bytes(row.value)), *row[2:]] for row in rows},
            "leases": {str(one.id): [one.ttl, one.keys] for one in store.leases()},
            "limits": list(store.run(operations.limits())),
            "containers": [],
        }
    if any(row.kind != "string" for row in rows):
        for line in map(json.loads, command("kv", "export", "--cluster", cluster).splitlines()):
            if "kind" in line:  # the remaining time is the only field that changes by itself
                contents["containers"].append(line | {"ttl": "ttl" in line})
    return contents


def read_class(folder: Path, cluster: str) -> Any:
    """Return the state of a running `Ledger`, whose source is in `folder`."""
    words = f"{folder}/ledger.py:Ledger", "state", "--cluster", cluster, "--timeout", TIMEOUT
    return json.loads(command("raft", "call", *words, "--json"))["result"]
