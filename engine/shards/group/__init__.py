"""One Raft group of a sharded store. It corresponds to the `shardkv` lab of MIT's 6.824.

`group_state` is the group's replicated state, `mover` moves shards to and from other groups, and
`request_handler` connects both with Raft. `follower` polls the shard controller for new
configurations.
"""
