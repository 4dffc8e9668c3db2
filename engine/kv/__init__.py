"""Replicated, linearizable key/value store, modelled on etcd. It grew from the lab `kvraft` of
MIT's 6.824.

Each replica is a process: a Raft member (`engine.replica`) with the store as its state machine.
`engine.store_replica` assembles that process. A client packs several requests into one message,
called a *frame*. Writes become log entries, and a session table filters duplicate requests;
linearizable reads are confirmed by a read index.

* `commands.py`: the table of operations, and the format of requests and log entries. Start here.
* `state/`: the replicated state machine `KvStateMachine`: keys, leases, sessions, event history,
  snapshots
* `messages.py`, `validation.py`: messages between clients and replicas, and the check of requests
* `format_level.py`: the version of the data format that all members of a group understand, so that
  they can be upgraded one by one
* `server/`: one replica: `KvRequestHandler`, watches, slow log, corruption check
* `client/`: the blocking client `Store`, and the I/O-free core that it shares with `AsyncStore`
* `aio.py`: the client for asyncio, `AsyncStore`
* `locks/`: distributed locks with fencing tokens, built on the client
* `cluster_config.py`, `socket_directory.py`: `cluster.json` and the sockets of a local cluster
* `part_list.py`: the folders that belong to a sharded store on this machine
* `cluster_file.py`, `hosts/`: `cluster.toml`, folders and keys of a cluster on several hosts
* `admin/`: supervise a local cluster; change members, back up, upgrade, export metrics
"""
