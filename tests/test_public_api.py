"""The public API: what programs, scripts and dashboards may rely on.

An entry may be added, and is never removed or renamed. `COMMANDS` has the flags and arguments of
each verb, `JSON` the keys that `--json` prints, and `METRICS` the metrics of a store. The Python
names are generated from the releases: see `public_api/generate.py`.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from raft_group import RaftGroup
from support import CommandResult, engine, run

from engine.corpora import npm
from engine_cmd import mr
from engine_cmd.flags import DESCRIBE, Described
from engine_cmd.main import VERBS, verb_main

COMMANDS = """\
mr run: APP INPUT --out --reducers --top --scratch --memory --skip-bad --resume --force --fold-case
mr run: --set --encoding --json --isa --record-timeout --on --on=inline --on=local --workers
mr sequential: APP INPUT --out --top --scratch --memory --skip-bad --resume --force --fold-case
mr sequential: --set --encoding --json --isa
mr coordinator: APP INPUT --out --reducers --top --scratch --memory --skip-bad --resume --force
mr coordinator: --fold-case --set --encoding --json --isa --record-timeout --listen --advertise
mr coordinator: --keys --workers
mr worker: --join --keys --token --json
mr apps: --json
data fetch: --to --mirror --source --any-edition --list --json
data generate: --to --size --seed --preset --script --distinct --files --json
lock serve: --primary --backup --peer --listen --json --keys --token --via
lock acquire: NAME --cluster --timeout --json --keys --token --via
lock release: NAME --cluster --timeout --json --keys --token --via
view serve: --listen --json --keys --token --via
view get: --cluster --timeout --json --keys --token --via
pb serve: --cluster --listen --json --keys --token --via
pb get: KEY --cluster --timeout --json --keys --token --via
pb put: KEY VALUE --cluster --timeout --json --keys --token --via
pb append: KEY VALUE --cluster --timeout --json --keys --token --via
raft init: DIR --json
raft serve: --dir --initial --listen --clients --admin --advertise --advertise-clients
raft serve: --advertise-admin --timing --timing=lan --timing=labs --segment-bytes --snapshot-every
raft serve: --trace --json --keys --token --via
raft submit: COMMAND --cluster --timeout --json --keys --token --via
raft look: --cluster --timeout --json --keys --token --via
raft status: --cluster --timeout --json --keys --token --via
raft metrics: --cluster --timeout --json --keys --token --via --listen
raft members: --add --learner --remove --cluster --timeout --json --keys --token --via
raft lead: MEMBER --cluster --timeout --json --keys --token --via
kv up: --dir --replicas --detach --no-restart --json --snapshot-bytes --timing --timing=lan
kv up: --timing=labs --redis --redis-tls --redis-tls-key --redis-tls-ca --keys
kv down: --dir --json
kv serve: --dir --initial --listen --clients --admin --advertise --advertise-clients
kv serve: --advertise-admin --timing --timing=lan --timing=labs --segment-bytes --snapshot-bytes
kv serve: --parent --json --keys --token --via --redis --redis-tls --redis-tls-key --redis-tls-ca
kv serve: --redis-others
kv status: --cluster --timeout --json --keys --token --via
kv page: --listen --show-keys --cluster --json
kv metrics: --listen --cluster --json
kv member: {} =list =add =remove =replace =lead ID --cluster --timeout --json --keys --token --via
kv snapshot: FILE --cluster --timeout --json --keys --token --via
kv restore: FILE --dir --replicas --json
kv hash: --cluster --timeout --json --keys --token --via
kv get: KEY --raw --output --local --cluster --timeout --json --keys --token --via
kv put: KEY --file VALUE --lease --cluster --timeout --json --keys --token --via
kv append: KEY --file VALUE --cluster --timeout --json --keys --token --via
kv delete: KEY --prefix --cluster --timeout --json --keys --token --via
kv cas: KEY --file VALUE --expected --revision --absent --cluster --timeout --json --keys --token
kv cas: --via
kv txn: FILE --cluster --timeout --json --keys --token --via
kv range: START END --prefix --limit --count --local --cluster --timeout --json --keys --token --via
kv watch: KEY --prefix --after --limit --cluster --timeout --json --keys --token --via
kv lease: {} =grant =alive =show =revoke SECONDS|ID --cluster --timeout --json --keys --token --via
kv lock: --ttl --wait NAME --cluster --timeout --json --keys --token --via
keys new: NAME --dir --json
keys allow: KEYS PUBLIC --role --name --member --at --json
keys revoke: KEYS WHO --json
keys list: KEYS --json
chaos: --dir --seconds --seed --replicas --only --plan --unsafe --i-am-testing --patience --list
chaos: --json
verify: HISTORY --model --model=register --model=append --model=versioned --model=lock --model=store
verify: --trace --html --timeout --json
doctor: --json
"""

JSON = """\
kv up --replicas 1 --dir store --detach: dir
kv up --replicas 1 --dir store --detach: replicas.client
kv up --replicas 1 --dir store --detach: replicas.id
kv up --replicas 1 --dir store --detach: replicas.pid
kv put a 1: error
kv put a 1: revision
kv put b 2: error
kv put b 2: revision
kv get a: created
kv get a: error
kv get a: key
kv get a: lease
kv get a: modified
kv get a: value
kv get a: version
kv cas a --expected 1 --file text: done
kv cas a --expected 1 --file text: error
kv append a x: error
kv append a x: revision
kv range --prefix a: error
kv range --prefix a: keys.created
kv range --prefix a: keys.key
kv range --prefix a: keys.lease
kv range --prefix a: keys.modified
kv range --prefix a: keys.value
kv range --prefix a: keys.version
kv range --prefix a --count: count
kv range --prefix a --count: error
kv delete b: deleted
kv delete b: error
kv watch --prefix a --after 0 --limit 2: event
kv watch --prefix a --after 0 --limit 2: key
kv watch --prefix a --after 0 --limit 2: revision
kv watch --prefix a --after 0 --limit 2: value
kv lease grant 100: error
kv lease grant 100: lease
kv lease grant 100: ttl
kv lease show 1: error
kv lease show 1: keys
kv lease show 1: lease
kv lease show 1: remaining
kv lease show 1: ttl
kv lease alive 1: error
kv lease alive 1: lease
kv lease alive 1: remaining
kv lease revoke 1: error
kv lease revoke 1: lease
kv txn txn: answers.value
kv txn txn: answers.version
kv txn txn: error
kv txn txn: revision
kv txn txn: succeeded
kv status: error
kv status: leader
kv status: replicas.applied
kv status: replicas.client
kv status: replicas.commit
kv status: replicas.counters.admin_lost
kv status: replicas.counters.admin_malformed
kv status: replicas.counters.admin_received
kv status: replicas.counters.admin_refused
kv status: replicas.counters.admin_sent
kv status: replicas.counters.clients_lost
kv status: replicas.counters.clients_malformed
kv status: replicas.counters.clients_received
kv status: replicas.counters.clients_refused
kv status: replicas.counters.clients_sent
kv status: replicas.counters.elections_won
kv status: replicas.counters.loaded_bytes
kv status: replicas.counters.local_reads
kv status: replicas.counters.malformed
kv status: replicas.counters.peers_lost
kv status: replicas.counters.peers_malformed
kv status: replicas.counters.peers_received
kv status: replicas.counters.peers_refused
kv status: replicas.counters.peers_sent
kv status: replicas.counters.read_requests
kv status: replicas.counters.reads
kv status: replicas.counters.rejected
kv status: replicas.counters.slow_requests
kv status: replicas.counters.slow_turns
kv status: replicas.counters.submitted
kv status: replicas.counters.turns
kv status: replicas.counters.unknown
kv status: replicas.counters.watched_events
kv status: replicas.counters.write_requests
kv status: replicas.digest
kv status: replicas.disk_bytes
kv status: replicas.disk_full
kv status: replicas.figures.keys
kv status: replicas.figures.leases
kv status: replicas.figures.sessions
kv status: replicas.figures.state_bytes
kv status: replicas.figures.watchers
kv status: replicas.id
kv status: replicas.log_bytes
kv status: replicas.member
kv status: replicas.pid
kv status: replicas.reachable
kv status: replicas.redis
kv status: replicas.revision
kv status: replicas.role
kv status: replicas.snapshot
kv status: replicas.term
kv status: term
kv hash: error
kv hash: replicas.hash
kv hash: replicas.id
kv hash: replicas.reachable
kv hash: replicas.revision
kv member list: error
kv member list: replicas.client
kv member list: replicas.id
kv member list: replicas.member
kv snapshot backup: bytes
kv snapshot backup: error
kv snapshot backup: file
kv snapshot backup: revision
kv get missing: detail
kv get missing: error
kv get missing: exit_code
kv down --dir store: dir
kv down --dir store: ended
kv down --dir store: error
raft init r: error
raft init r: members.r
mr run wordcount text --out out --workers 1 --top 1: attempts.committed
mr run wordcount text --out out --workers 1 --top 1: attempts.failed
mr run wordcount text --out out --workers 1 --top 1: attempts.lost
mr run wordcount text --out out --workers 1 --top 1: attempts.stale
mr run wordcount text --out out --workers 1 --top 1: bytes
mr run wordcount text --out out --workers 1 --top 1: deaths
mr run wordcount text --out out --workers 1 --top 1: distinct
mr run wordcount text --out out --workers 1 --top 1: error
mr run wordcount text --out out --workers 1 --top 1: mb_per_second
mr run wordcount text --out out --workers 1 --top 1: notes.memory_bytes
mr run wordcount text --out out --workers 1 --top 1: notes.native
mr run wordcount text --out out --workers 1 --top 1: notes.runs
mr run wordcount text --out out --workers 1 --top 1: notes.splits
mr run wordcount text --out out --workers 1 --top 1: output
mr run wordcount text --out out --workers 1 --top 1: rss_max_bytes
mr run wordcount text --out out --workers 1 --top 1: seconds
mr run wordcount text --out out --workers 1 --top 1: skipped
mr run wordcount text --out out --workers 1 --top 1: top
mr run wordcount text --out out --workers 1 --top 1: version
mr run wordcount text --out out --workers 1 --top 1: words
mr run wordcount text --out out --workers 1 --top 1: workers
mr apps: apps.grep
mr apps: apps.index
mr apps: apps.wordcount
mr apps: error
data generate --to texts --size 1M: already
data generate --to texts --size 1M: exact.distinct
data generate --to texts --size 1M: exact.sha256
data generate --to texts --size 1M: files.bytes
data generate --to texts --size 1M: files.crc32c
data generate --to texts --size 1M: files.name
data generate --to texts --size 1M: folded.distinct
data generate --to texts --size 1M: folded.sha256
data generate --to texts --size 1M: seconds
data generate --to texts --size 1M: size
data generate --to texts --size 1M: to
data generate --to texts --size 1M: words
keys new --dir keys a: error
keys new --dir keys a: file
keys new --dir keys a: name
keys new --dir keys a: public
keys allow keys keys/a.public --role client: error
keys allow keys keys/a.public --role client: key
keys allow keys keys/a.public --role client: member
keys allow keys keys/a.public --role client: name
keys allow keys keys/a.public --role client: role
keys list keys: allowed.key
keys list keys: allowed.member
keys list keys: allowed.name
keys list keys: allowed.role
keys list keys: error
doctor: checks.disk.found
doctor: checks.disk.hint
doctor: checks.disk.state
doctor: checks.extras.found
doctor: checks.extras.hint
doctor: checks.extras.state
doctor: checks.filesystem.found
doctor: checks.filesystem.hint
doctor: checks.filesystem.state
doctor: checks.fork.found
doctor: checks.fork.hint
doctor: checks.fork.state
doctor: checks.fsync.found
doctor: checks.fsync.hint
doctor: checks.fsync.state
doctor: checks.instructions.found
doctor: checks.instructions.hint
doctor: checks.instructions.state
doctor: checks.kernels.found
doctor: checks.kernels.hint
doctor: checks.kernels.state
doctor: checks.letters.found
doctor: checks.letters.hint
doctor: checks.letters.state
doctor: checks.memory.found
doctor: checks.memory.hint
doctor: checks.memory.state
doctor: checks.open files.found
doctor: checks.open files.hint
doctor: checks.open files.state
doctor: checks.page size.found
doctor: checks.page size.hint
doctor: checks.page size.state
doctor: checks.pidfd.found
doctor: checks.pidfd.hint
doctor: checks.pidfd.state
doctor: checks.python.found
doctor: checks.python.hint
doctor: checks.python.state
doctor: checks.sockets.found
doctor: checks.sockets.hint
doctor: checks.sockets.state
doctor: checks.zeromq.found
doctor: checks.zeromq.hint
doctor: checks.zeromq.state
doctor: error
doctor: ok
doctor: version
verify history --model register: error
verify history --model register: html
verify history --model register: keys
verify history --model register: operations
verify history --model register: tried
verify history --model register: verdict
sim locks --seed 1: digest
sim locks --seed 1: events
sim locks --seed 1: problem
sim locks --seed 1: seed
sim locks --seed 1: table
raft status: error
raft status: replicas.admin
raft status: replicas.applied
raft status: replicas.base
raft status: replicas.clients
raft status: replicas.commands
raft status: replicas.commit
raft status: replicas.counters.admin_lost
raft status: replicas.counters.admin_malformed
raft status: replicas.counters.admin_received
raft status: replicas.counters.admin_refused
raft status: replicas.counters.admin_sent
raft status: replicas.counters.clients_lost
raft status: replicas.counters.clients_malformed
raft status: replicas.counters.clients_received
raft status: replicas.counters.clients_refused
raft status: replicas.counters.clients_sent
raft status: replicas.counters.elections_won
raft status: replicas.counters.loaded_bytes
raft status: replicas.counters.malformed
raft status: replicas.counters.peers_lost
raft status: replicas.counters.peers_malformed
raft status: replicas.counters.peers_received
raft status: replicas.counters.peers_refused
raft status: replicas.counters.peers_sent
raft status: replicas.counters.rejected
raft status: replicas.counters.slow_turns
raft status: replicas.counters.submitted
raft status: replicas.counters.turns
raft status: replicas.counters.unknown
raft status: replicas.digest
raft status: replicas.disk_bytes
raft status: replicas.durable
raft status: replicas.full
raft status: replicas.group
raft status: replicas.joint
raft status: replicas.last
raft status: replicas.leader
raft status: replicas.log_bytes
raft status: replicas.lost
raft status: replicas.member
raft status: replicas.pid
raft status: replicas.reachable
raft status: replicas.role
raft status: replicas.seats.address
raft status: replicas.seats.id
raft status: replicas.seats.match
raft status: replicas.seats.role
raft status: replicas.seats.silent_ms
raft status: replicas.seats.state
raft status: replicas.snapshot
raft status: replicas.term
raft status: replicas.up_ms
"""

METRICS = """\
engine_kv_admin_lost_total
engine_kv_admin_malformed_total
engine_kv_admin_received_total
engine_kv_admin_refused_total
engine_kv_admin_sent_total
engine_kv_applied_index
engine_kv_base_index
engine_kv_clients_lost_total
engine_kv_clients_malformed_total
engine_kv_clients_received_total
engine_kv_clients_refused_total
engine_kv_clients_sent_total
engine_kv_commit_index
engine_kv_disk_bytes
engine_kv_disk_full
engine_kv_durable_index
engine_kv_elections_won_total
engine_kv_keys
engine_kv_last_index
engine_kv_leads
engine_kv_leases
engine_kv_loaded_bytes_total
engine_kv_local_reads_total
engine_kv_log_bytes
engine_kv_malformed_total
engine_kv_peers_lost_total
engine_kv_peers_malformed_total
engine_kv_peers_received_total
engine_kv_peers_refused_total
engine_kv_peers_sent_total
engine_kv_process_cpu_seconds_total
engine_kv_process_open_fds
engine_kv_process_resident_bytes
engine_kv_read_requests_total
engine_kv_reads_total
engine_kv_rejected_total
engine_kv_repairing
engine_kv_revision
engine_kv_role
engine_kv_sessions
engine_kv_slow_requests_total
engine_kv_slow_turns_total
engine_kv_snapshot_index
engine_kv_state_bytes
engine_kv_submitted_total
engine_kv_term
engine_kv_turns_total
engine_kv_unknown_total
engine_kv_up
engine_kv_up_seconds
engine_kv_votes
engine_kv_watched_events_total
engine_kv_watchers
engine_kv_write_requests_total
"""


# --- Python --------------------------------------------------------------------------------------


def python(program: str, *arguments: str) -> CommandResult:
    """Run a program of `public_api` in its own process, since old modules change classes."""
    return run([sys.executable, str(Path(__file__).parent / "public_api" / program), *arguments])


def test_python_names_of_all_releases_exist() -> None:
    ran = python("check.py")
    assert (ran.code, ran.out) == (0, ""), ran.out + ran.err


@pytest.mark.parametrize(
    "entry",
    [
        "engine.no_module:Job",
        "engine.mapreduce:NoJob",
        "engine.mapreduce:Job.no_method()",
        "engine.mapreduce:main(program, argv=)",
        "engine.mapreduce:main(argv, job=)",
        "engine.mapreduce:main(job=, argv=)",
        "engine.kv.client:Store.get(key, *, no_keyword=)",
        "engine.kv.client:Lease.no_attribute",
    ],
)
def test_missing_name_or_parameter_is_found(entry: str) -> None:
    assert python("check.py", entry).out.startswith(f"{entry}: ")


@pytest.mark.processes
def test_program_for_the_first_release_runs_with_warnings(tmp_path: Path) -> None:
    ran = python("first_release_program.py", str(tmp_path))
    assert ran.code == 0, ran.err
    assert set(ran.out.splitlines()) >= {
        "engine.kv.commands.UNEQUAL is called engine.kv.commands.NOT_EQUAL",
        "engine.faults.replicas is called engine.testing.chaos.replica_group",
        "Lease.until is called expires_at",
        "live= of ReplicaGroup.__init__ is called max_seconds=",
        "hold_chance= of MessageFaults is called hold_probability=",
    }


def test_old_name_of_the_registry_is_the_configured_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(npm, "registry", lambda: ("configured", "a test"))
    with pytest.deprecated_call():
        assert npm.PUBLIC_REGISTRY == "configured"


# --- command line --------------------------------------------------------------------------------


def parser_of(verb: Callable[[list[str]], int]) -> argparse.ArgumentParser:
    """Return the parser that a verb builds."""
    with pytest.raises(Described) as found:
        verb([DESCRIBE])
    parser: argparse.ArgumentParser = found.value.subject
    return parser


def commands() -> dict[str, Callable[[list[str]], int]]:
    """All verbs that have one parser, by the words that call them."""
    found: dict[str, Callable[[list[str]], int]] = {}
    for name in VERBS:
        main = verb_main(name)
        group = mr.verb_group() if name == "mr" else getattr(main, "__self__", None)
        for verb, call in group.verbs.items() if group is not None else [("", main)]:
            if f"{name} {verb}".strip() not in ("sim", "keys user"):
                found[f"{name} {verb}".strip()] = call
    return found


def words_of(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Flags, positional arguments, and the choices of both."""
    for action in parser._actions:
        name = "/".join(action.option_strings) or str(action.metavar or action.dest)
        if action.dest != "help":
            yield from action.option_strings
            yield name if action.option_strings or action.metavar else "{}"
            yield from (
                f"{name if action.option_strings else ''}={one}" for one in action.choices or ()
            )


@pytest.mark.parametrize("line", COMMANDS.splitlines())
def test_command_has_its_flags(line: str) -> None:
    name, _, words = line.partition(": ")
    there = commands()
    assert name in there
    assert not set(words.split()) - set(words_of(parser_of(there[name])))


# --- JSON and metrics ----------------------------------------------------------------------------


def key_paths(value: Any, prefix: str = "") -> set[str]:
    """Paths of all keys: `replicas.role`, whether `replicas` is a list or an object."""
    if isinstance(value, list):
        return {path for one in value for path in key_paths(one, prefix)}
    if not isinstance(value, dict):
        return {prefix.rstrip(".")}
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
kv lease alive 1
kv lease revoke 1
kv txn txn
kv status
kv hash
kv member list
kv snapshot backup
kv get missing
kv down --dir store
raft init r
mr run wordcount text --out out --workers 1 --top 1
mr apps
data generate --to texts --size 1M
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
                metrics = engine("kv", "metrics", cwd=folder, env={**os.environ, **environment})
                yield "metrics", metrics.out
        with RaftGroup(folder / "raft", 1) as group:
            address = group.cluster.address(group.await_leader())
            status = ("raft", "status", "--cluster", f"{address}.a", "--json")
            yield "raft status", engine(*status, cwd=folder).out
    finally:
        engine("kv", "down", "--dir", "store", cwd=folder)


def recorded(folder: Path) -> tuple[dict[str, set[str]], set[str]]:
    """Key paths by command, and the names of metrics."""
    keys: dict[str, set[str]] = {}
    metrics: set[str] = set()
    for command, text in outputs(folder):
        if command == "metrics":
            metrics = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")}
        else:
            keys[command] = {
                path for line in text.splitlines() for path in key_paths(json.loads(line))
            }
    return keys, metrics


def written(keys: dict[str, set[str]]) -> list[str]:
    return [f"{command}: {path}" for command in keys for path in sorted(keys[command])]


@pytest.mark.processes
def test_json_keys_and_metrics_are_there(tmp_path: Path) -> None:
    keys, metrics = recorded(tmp_path)
    assert not [line for line in JSON.splitlines() if line not in set(written(keys))]
    assert not set(METRICS.split()) - metrics
