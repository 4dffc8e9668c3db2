"""A group of a sharded store. `group_state` is its replicated state, `mover` moves its shards, and
`request_handler` connects both with Raft. `follower` follows the shard controller."""
