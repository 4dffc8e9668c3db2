"""Sharded store: groups of replicas that share the keys, and move shards while they serve.

`placement` distributes shards over groups, and `controller` stores the configurations.
`group_state` is the state of a group, `mover` moves its shards, and `request_handler` connects both
with Raft. `registry` has the identities of groups, by which `admission` answers their `follower`.

Operators reach a store through a `deployment`; `overview` and `operations` inspect and change it.
On one machine, `store_folders` checks its folders, `store_start` starts them, and `local_store`
adds and removes groups.
"""
