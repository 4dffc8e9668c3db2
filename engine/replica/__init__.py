"""A Raft member as a server process, whatever state machine its group replicates.

This is the process around the lab `raft` of MIT's 6.824. It contains the loop that reads the labs'
`applyCh`. It also saves Raft's state, like the labs' Persister, but the work on disk is done by
`engine.storage`. `engine.raft` decides what to append, send and commit; this package carries that
out, and handles clients and status reports. Read the modules in this order:

* `server`: `RaftServer` runs the Raft node. It attaches the payloads of messages, and passes
  committed entries to the `StateMachine` (`apply_loop`). `snapshots` takes and receives snapshots;
  `disk_space` detects a full disk and schedules the maintenance of the write-ahead log.
* `replica_server`: `ReplicaServer` adds client requests, and a fast path for reads.
* `rights`: the table of the roles that may send each operation and message.
* `request_handler`: `RequestHandler` turns client requests into entries, and applied entries into
  replies; `batching` decides how long to wait for more requests (group commit).
* `process` opens the data directory and the endpoints for peers, clients and administrators, and
  runs a `ReplicaProcess` (`replica_process`). `config` defines the start parameters, and
  `bootstrap` opens the log.
* `event_log` writes the log lines for operators. `reporting` decides whether the replica is ready
  to serve, and reports that to HTTP probes and systemd. `resource_figures` measures the use of
  disk, file descriptors and connections.
* `address_tracker` finds members that have moved, and `address_handler` runs it in the process.
  `force_new_cluster` begins a new group after the loss of a majority.
* `client` and `client_messages`: `CommandClient`, `AdminClient` and their messages.
* `command_log`: the simplest state machine, which only counts commands (`engine raft`). The
  key/value store (`engine.kv`) is the other one.
* `metrics` writes the status as Prometheus text. `event_trace` records every step of a member for
  offline verification (`engine.verify.trace_checker`).
* `fixed_leader`: a Raft node for tests, whose leader stays in office even on an overloaded machine.
"""
