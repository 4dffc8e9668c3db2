"""Kill tests of a user's server or cluster (`engine chaos --server`).

* `runner`: `ServerRun` alternates between sending `load` and injecting `faults`, and gives the
  verdict.
* `workload`: chooses the requests and records their outcomes.
* `violations`: explains a history that is not linearizable; `problems` explains a node that exits
  or hangs.
* `evidence`: saves the history, logs and data of a run.
* `clients`: sends the requests, either through a `redis_connection` or through the user's own
  client class. `cluster_file` loads that class, and `file_clients` runs it in processes of its own.
* `cluster`: the nodes, each of which is a `server`. Their `network` is built with `netlink`.
* `launcher`: the parent process of a server. It uses `disk` to trace the server for power losses.
* `helper`: starts helper processes such as the launcher.
* `processes`: finds the processes of a server, and their sockets.
"""
