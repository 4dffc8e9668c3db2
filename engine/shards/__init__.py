"""Sharded store: groups of replicas that share the keys, and move shards while they serve.

`placement` distributes shards over groups, and `controller` stores the configurations.
`group_state` is the state of a group, `mover` moves its shards, and `request_handler` connects both
with Raft. `registry` has the identities of groups, by which `admission` answers their `follower`.
"""
