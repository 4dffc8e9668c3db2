"""Kill tests of a user's server or cluster (`engine chaos --server`).

* `runner`: `ServerRun` plans the `faults`, lets the `injector` inject them, and gives the verdict.
  `problems` explains a node that exits or hangs.
* `load`: the base of the two workloads, which sends requests and waits for their replies.
* `key_load`: checks that keys are linearizable. `workload` chooses its requests and records their
  outcomes, and `violations` explains a history that is not linearizable.
* `job_load`: checks that no accepted job is lost, and `worker_load` keeps workers busy for that.
  `jobs` records what became of each job.
* `report` and `evidence`: describe a run, and save its history, logs and data.
* `nodes`: starts, signals and watches the nodes.
* `clients`: sends the requests, either through a `redis_connection` or through the user's own
  client class. `cluster_file` loads that class, and `file_clients` runs it in processes of its own.
* `cluster`: the nodes, each of which is a `server`. Their `network` is built with `netlink`.
* `launcher`: the parent process of a server. With `node_tracer` and `disk`, it records the server
  for power losses, whose `losses` are classified by `found_losses`.
* `private_memory` and `sweeper`: keep a node's shared memory from outliving the test.
* `helper`: starts helper processes such as the launcher.
* `processes`: finds the processes of a server, and their sockets.
"""
