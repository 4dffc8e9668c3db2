"""Results that earlier releases saved still compare, and today's results keep their JSON keys.

`stored/bench-7ed29e8f.tar.xz` was made by release 0.3, which has no `--against`, and
`stored/bench-7e1d25fd.tar.xz` by 0.4. They contain the outputs of `COMMANDS`, in which only the
names of the processor and the system were replaced.
"""

import json
import tarfile
from functools import cache
from itertools import product
from pathlib import Path

import pytest
from support import WATCHDOG, engine

pytestmark = [pytest.mark.processes, pytest.mark.forked_programs("engine_cmd.instruments.bench")]

STORED = Path(__file__).parents[1] / "stored"
COMMITS = {"0.3": "7ed29e8f", "0.4": "7e1d25fd"}
COMMANDS = {
    "mr": "mr wordcount --size 1M --workers 2 --rounds 3",
    "against": "mr wordcount --against wordcount --size 1M --workers 1 --rounds 3",
    "kv": "kv --mix A,C --clients 16 --records 100 --seconds 0.3 --rounds 3",
}
SAVED = [("0.3", "mr"), ("0.3", "kv"), *product(["0.4"], COMMANDS)]
JOB_METRICS = {"mb_per_second", "cpu_seconds", "largest_mb"}
STORE_METRICS = {"ops_per_second", "p50_ms", "p99_ms"}
EXIT_CODES = {"ok": 0, "worse": 1, "undecided": 5}


@pytest.fixture(autouse=True)
def shared_bytecode(bytecode, monkeypatch):
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(bytecode))


def saved(release, name):
    with tarfile.open(STORED / f"bench-{COMMITS[release]}.tar.xz") as archive:
        return json.load(archive.extractfile(f"{name}.json"))


@cache
def fresh(name):
    timeout = [f"--timeout={WATCHDOG}"] if name == "kv" else []
    ran = engine("bench", *COMMANDS[name].split(), *timeout, "--json", "--no-html")
    result = json.loads(ran.out)
    assert not result["error"], ran.err
    return result


@pytest.fixture
def compare(tmp_path):
    def changes(before, after):
        """Return the changes, after checking that each common case has the expected metrics."""
        paths = tmp_path / "a.json", tmp_path / "b.json"
        for path, result in zip(paths, (before, after), strict=True):
            path.write_text(json.dumps(result))
        ran = engine("bench", "compare", *map(str, paths), "--json")
        comparison = json.loads(ran.out)
        assert ran.code == EXIT_CODES[comparison["verdict"]]
        metrics = STORE_METRICS if before["kind"] == "kv" else JOB_METRICS
        expected = set(product([case["name"] for case in before["cases"]], metrics))
        # On a loaded machine, a fresh result may have too few requests for a percentile.
        optional = {
            (case["name"], key)
            for case in after["cases"]
            for key, metric in case["metrics"].items()
            if metric.get("too_few")
        }
        compared = {(one["case"], one["metric"]) for one in comparison["changes"]}
        assert expected - optional <= compared <= expected
        differing = {warning.partition(" differs")[0] for warning in comparison["warnings"]}
        assert not differing & {*before["settings"], *after["settings"]}
        return comparison["changes"]

    return changes


def key_paths(value, path=""):
    """Yield the path of every key in a JSON value; the items of a list share their paths."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from key_paths(item, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from key_paths(item, f"{path}[]")


@pytest.mark.parametrize(("release", "name"), SAVED)
def test_saved_result_equals_itself(compare, release, name):
    result = saved(release, name)
    assert {one["change"] for one in compare(result, result)} == {0}


@pytest.mark.parametrize(("name", "earlier"), [("mr", "mr"), ("against", "mr"), ("kv", "kv")])
def test_results_of_two_releases_compare(compare, name, earlier):
    compare(saved("0.4", name), saved("0.3", earlier))


@pytest.mark.parametrize(("release", "name"), SAVED)
def test_saved_result_compares_with_a_fresh_one(compare, release, name):
    compare(saved(release, name), fresh(name))


@pytest.mark.parametrize(("release", "name"), SAVED)
def test_fresh_result_has_every_key_of_a_saved_one(release, name):
    assert set(key_paths(saved(release, name))) - set(key_paths(fresh(name))) == set()
