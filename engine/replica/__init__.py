"""A Raft member as a server process, whatever state machine its group replicates.

`engine.raft` decides what to append, send and commit; this package does the rest: disk, network,
clients and status. Read the modules in this order:

* `server`: `RaftServer` runs the Raft node. It attaches the payloads of messages, and passes
  committed entries to the `StateMachine` (`apply_loop`). `snapshots` takes and receives snapshots;
  `disk_space` detects a full disk and schedules the maintenance of the write-ahead log.
* `replica_server`: `ReplicaServer` adds client requests, and a short path for reads.
* `rights`: the table of the roles that may send each operation and message.
* `request_handler`: `RequestHandler` turns client requests into entries, and applied entries into
  replies; `batching` decides how long to wait for more requests (group commit).
* `process`: `ReplicaProcess` with its data directory, its endpoints for peers, clients and
  administrators, and its status; `config` has its start parameters, and `bootstrap` opens its log.
* `event_log` writes its log lines, and `reporting` decides whether it can serve and passes that to
  HTTP probes and systemd. `resource_figures` measures its disk, descriptors and connections.
* `address_tracker` finds members that have moved, `address_handler` runs it in the process, and
  `force_new_cluster` begins a new group after the loss of a majority.
* `client` and `client_messages`: `CommandClient`, `AdminClient` and their messages.
* `command_log`: the simplest state machine, which only counts commands (`engine raft`). The
  key/value store (`engine.kv`) is the other one.
* `metrics` writes the status as Prometheus text, `event_trace` records every step of a member for
  offline verification (`engine.verify.trace_checker`).
* `fixed_leader` is the node of tests in which a leader must stay on a busy computer.
"""
