"""The public API: what programs, scripts and dashboards may rely on.

An entry may be added, and is never removed or renamed. `PYTHON` has names with the parameters that
calls may name, `COMMANDS` the flags and arguments of each verb, `JSON` the keys that `--json`
prints, and `METRICS` the metrics of a store. To list what a new release has, run this file.
"""

from __future__ import annotations

import argparse
import inspect
import json
import os
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from raft_group import RaftGroup
from support import engine

from engine_cmd import mr
from engine_cmd.main import VERBS, verb_main

PYTHON = """\
engine.mapreduce:Job
engine.mapreduce:Job.combine
engine.mapreduce:Job.input_name
engine.mapreduce:Job.input_path
engine.mapreduce:Job.keys
engine.mapreduce:Job.line(key, value)
engine.mapreduce:Job.map(document, record)
engine.mapreduce:Job.native
engine.mapreduce:Job.options
engine.mapreduce:Job.partition
engine.mapreduce:Job.records
engine.mapreduce:Job.reduce(key, values)
engine.mapreduce:Job.split_bytes
engine.mapreduce:main(job, argv)
engine.kv.client:Compacted(revision)
engine.kv.client:Compacted.exit_code
engine.kv.client:CompareFailed(modified, version)
engine.kv.client:CompareFailed.exit_code
engine.kv.client:Event
engine.kv.client:Event.created
engine.kv.client:Event.deleted
engine.kv.client:Event.key
engine.kv.client:Event.revision
engine.kv.client:Event.value
engine.kv.client:Event.version
engine.kv.client:Found
engine.kv.client:Found.created
engine.kv.client:Found.key
engine.kv.client:Found.lease
engine.kv.client:Found.modified
engine.kv.client:Found.value
engine.kv.client:Found.version
engine.kv.client:Info
engine.kv.client:Info.compacted
engine.kv.client:Info.keys
engine.kv.client:Info.leases
engine.kv.client:Info.revision
engine.kv.client:Info.sessions
engine.kv.client:Info.size
engine.kv.client:Info.time
engine.kv.client:Lease(store, number, ttl, until)
engine.kv.client:Lease.keep_alive(timeout)
engine.kv.client:Lease.revoke
engine.kv.client:Maybe
engine.kv.client:Maybe.exit_code
engine.kv.client:Page
engine.kv.client:Page.found
engine.kv.client:Page.more
engine.kv.client:Page.revision
engine.kv.client:Page.total
engine.kv.client:Store(cluster, timeout, token, via)
engine.kv.client:Store.append(key, value)
engine.kv.client:Store.cas(key, expected, value, lease)
engine.kv.client:Store.cas_revision(key, expected, value, lease)
engine.kv.client:Store.close
engine.kv.client:Store.compact(revision)
engine.kv.client:Store.count(start, end)
engine.kv.client:Store.delete(key)
engine.kv.client:Store.delete_prefix(prefix)
engine.kv.client:Store.delete_range(start, end)
engine.kv.client:Store.get(key, local)
engine.kv.client:Store.info
engine.kv.client:Store.lease(ttl)
engine.kv.client:Store.page(start, end, limit, flags, local)
engine.kv.client:Store.prefix(prefix, limit, local)
engine.kv.client:Store.put(key, value, lease)
engine.kv.client:Store.put_version(key, value, version)
engine.kv.client:Store.range(start, end, limit, local)
engine.kv.client:Store.run(plan, timeout)
engine.kv.client:Store.txn(compares, then, otherwise)
engine.kv.client:Store.watch(start, end, prefix, after)
engine.kv.client:Txn
engine.kv.client:Txn.answers
engine.kv.client:Txn.revision
engine.kv.client:Txn.succeeded
engine.kv.aio:AsyncStore(cluster, timeout, token, via)
engine.kv.aio:AsyncStore.append(key, value)
engine.kv.aio:AsyncStore.cas(key, expected, value, lease)
engine.kv.aio:AsyncStore.cas_revision(key, expected, value, lease)
engine.kv.aio:AsyncStore.close
engine.kv.aio:AsyncStore.compact(revision)
engine.kv.aio:AsyncStore.count(start, end)
engine.kv.aio:AsyncStore.delete(key)
engine.kv.aio:AsyncStore.delete_prefix(prefix)
engine.kv.aio:AsyncStore.delete_range(start, end)
engine.kv.aio:AsyncStore.get(key, local)
engine.kv.aio:AsyncStore.info
engine.kv.aio:AsyncStore.lease(ttl)
engine.kv.aio:AsyncStore.page(start, end, limit, flags, local)
engine.kv.aio:AsyncStore.prefix(prefix, limit, local)
engine.kv.aio:AsyncStore.put(key, value, lease)
engine.kv.aio:AsyncStore.put_version(key, value, version)
engine.kv.aio:AsyncStore.range(start, end, limit, local)
engine.kv.aio:AsyncStore.run(plan)
engine.kv.aio:AsyncStore.txn(compares, then, otherwise)
engine.kv.aio:AsyncStore.watch(start, end, prefix, after)
engine.kv.calls:Found
engine.kv.calls:Found.created
engine.kv.calls:Found.key
engine.kv.calls:Found.lease
engine.kv.calls:Found.modified
engine.kv.calls:Found.value
engine.kv.calls:Found.version
engine.kv.calls:Page
engine.kv.calls:Page.found
engine.kv.calls:Page.more
engine.kv.calls:Page.revision
engine.kv.calls:Page.total
engine.kv.calls:Txn
engine.kv.calls:Txn.answers
engine.kv.calls:Txn.revision
engine.kv.calls:Txn.succeeded
engine.kv.calls:Info
engine.kv.calls:Info.compacted
engine.kv.calls:Info.keys
engine.kv.calls:Info.leases
engine.kv.calls:Info.revision
engine.kv.calls:Info.sessions
engine.kv.calls:Info.size
engine.kv.calls:Info.time
engine.kv.calls:CompareFailed(modified, version)
engine.kv.calls:CompareFailed.exit_code
engine.kv.calls:Maybe
engine.kv.calls:Maybe.exit_code
engine.kv.calls:Plan
engine.kv.calls:Plan.command
engine.kv.calls:Plan.how
engine.kv.calls:Plan.meaning
engine.kv.calls:Plan.once
engine.kv.calls:as_bytes(text)
engine.kv.calls:put(key, value, lease)
engine.kv.calls:append(key, value)
engine.kv.calls:delete(key)
engine.kv.calls:delete_range(start, end)
engine.kv.calls:cas(key, expected, value, lease)
engine.kv.calls:cas_revision(key, expected, value, lease)
engine.kv.calls:put_version(key, value, version)
engine.kv.calls:txn(compares, then, otherwise)
engine.kv.calls:get(key, local)
engine.kv.calls:page(start, end, limit, flags, local)
engine.kv.calls:info
engine.kv.calls:limits
engine.kv.calls:configure(values)
engine.kv.calls:compact(revision)
engine.kv.calls:lease_grant(ttl, lease)
engine.kv.calls:lease_revoke(lease)
engine.kv.calls:lease_alive(lease)
engine.kv.calls:lease_left(lease)
engine.locks.fenced:FencedLock(store, name, ttl, value)
engine.locks.fenced:FencedLock.abandon
engine.locks.fenced:FencedLock.acquire(timeout)
engine.locks.fenced:FencedLock.holder
engine.locks.fenced:FencedLock.keep_alive
engine.locks.fenced:FencedLock.release
engine.locks.fenced:FencedLock.renew(seconds)
engine.locks.fenced:FencedLock.until
engine.locks.client:Locks(servers, timeout, token, via)
engine.locks.client:Locks.acquire(name)
engine.locks.client:Locks.close
engine.locks.client:Locks.release(name)
engine.backup.client:Store(views, timeout, token, via)
engine.backup.client:Store.append(key, value)
engine.backup.client:Store.close
engine.backup.client:Store.get(key)
engine.backup.client:Store.put(key, value)
engine.views.client:View
engine.views.client:View.backup
engine.views.client:View.number
engine.views.client:View.primary
engine.views.client:Views(address, timeout, token, via, role)
engine.views.client:Views.close
engine.views.client:Views.get
engine.views.client:Views.ping(server, number)
engine.verify.history:Operation
engine.verify.history:Operation.argument
engine.verify.history:Operation.called
engine.verify.history:Operation.client
engine.verify.history:Operation.key
engine.verify.history:Operation.kind
engine.verify.history:Operation.result
engine.verify.history:Operation.returned
engine.verify.history:History
engine.verify.history:History.abandon(client)
engine.verify.history:History.call(now, client, kind, key, argument)
engine.verify.history:History.fail(client)
engine.verify.history:History.finish(now, client, result)
engine.verify.history:History.lines
engine.verify.history:History.operations
engine.verify.linearizable:CONFIGURATIONS_MAX
engine.verify.linearizable:RIGHT
engine.verify.linearizable:UNDECIDED
engine.verify.linearizable:UNLIMITED
engine.verify.linearizable:WRONG
engine.verify.linearizable:Judged
engine.verify.linearizable:Judged.bound
engine.verify.linearizable:Judged.configurations
engine.verify.linearizable:Judged.key
engine.verify.linearizable:Judged.longest
engine.verify.linearizable:Judged.operations
engine.verify.linearizable:Judged.orders
engine.verify.linearizable:Judged.tries
engine.verify.linearizable:Judged.verdict
engine.verify.linearizable:Limits
engine.verify.linearizable:Limits.configurations
engine.verify.linearizable:Limits.seconds
engine.verify.linearizable:Limits.tries
engine.verify.linearizable:Model
engine.verify.linearizable:Undecided
engine.verify.linearizable:check(operations, model, limits, explain)
engine.verify.linearizable:overall(judged)
engine.verify.linearizable:stuck(operations, order)
engine.verify.linearizable:unlinearizable(operations, model)
engine.faults.cluster:Cluster.go_on
engine.faults.cluster:Cluster.kill
engine.faults.cluster:Cluster.start
engine.faults.cluster:Cluster.stop
engine.faults.control:Proxy.counts
engine.faults.control:Proxy.cut(source, destination, direction)
engine.faults.control:Proxy.hold(source, destination, direction, seconds)
engine.faults.control:Proxy.link(source, destination, target)
engine.faults.control:Proxy.swallow
engine.faults.control:Proxy.weather
engine.errors:EngineError
engine.errors:EngineError.exit_code
engine.errors:UsageError
engine.errors:UsageError.exit_code
engine.errors:NotFoundError
engine.errors:NotFoundError.exit_code
engine.errors:ConnectionFailed
engine.errors:ConnectionFailed.exit_code
engine.errors:OutcomeUnknown
engine.errors:OutcomeUnknown.exit_code
engine.errors:RefusedError
engine.errors:RefusedError.exit_code
engine.errors:JobFailed
engine.errors:JobFailed.exit_code
engine.errors:DamagedData(path, offset, why)
engine.errors:DamagedData.exit_code
"""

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
data: fetch|generate =fetch =generate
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


def parameters(value: Any) -> list[str]:
    """Names of the parameters of a callable, without `self`; `*` for those that take any."""
    plain = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [
        one.name if one.kind in plain else "*"
        for one in inspect.signature(value).parameters.values()
        if one.name != "self"
    ]


def missing_name(entry: str) -> str:
    """Return why a program that uses this entry would fail, or ""."""
    path, _, rest = entry.partition("(")
    module, _, names = path.partition(":")
    value: Any = import_module(module)
    for name in names.split("."):
        if not hasattr(value, name):
            return f"{module} has no {names}"
        value = getattr(value, name)
    wanted = [name for name in rest.rstrip(")").split(", ") if name]
    have = parameters(value) if wanted else []
    if "*" not in have and have[: len(wanted)] != wanted:
        return f"{path} takes ({', '.join(have)}), not ({', '.join(wanted)})"
    return ""


@pytest.mark.parametrize("entry", PYTHON.splitlines())
def test_python_name_is_importable_with_its_parameters(entry: str) -> None:
    assert not missing_name(entry)


def test_missing_name_or_parameter_is_found() -> None:
    assert missing_name("engine.mapreduce:NoJob")
    assert missing_name("engine.mapreduce:main(program, argv)")
    assert missing_name("engine.mapreduce:Job.no_method")


# --- command line --------------------------------------------------------------------------------


class Parsed(Exception):
    """Raised in place of parsing; has the parser."""


def parser_of(verb: Callable[[list[str]], int]) -> argparse.ArgumentParser:
    """Return the parser that a verb builds."""
    with pytest.MonkeyPatch.context() as patch:

        def parse_args(self: argparse.ArgumentParser, *_: Any) -> None:
            raise Parsed(self)

        patch.setattr(argparse.ArgumentParser, "parse_args", parse_args)
        with pytest.raises(Parsed) as found:
            verb([])
    parser: argparse.ArgumentParser = found.value.args[0]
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
