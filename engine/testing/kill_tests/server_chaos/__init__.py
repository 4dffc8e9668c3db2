"""Kill tests of a user's server or cluster (`engine chaos --server`).

* `runner`: `ServerRun` alternates between `load` and `faults`, and gives the verdict;
* `workload` chooses requests and records their outcomes; `violations` explains a wrong history,
  `problems` a node that ends or hangs, and `evidence` saves the run;
* `clients` sends the requests, through a `redis_connection` or through the client of a
  `cluster_file`, which runs in the processes of `file_clients`;
* `cluster` has the nodes, each of which is a `server`, and their `network`, built by `netlink`;
* `launcher`: a server's parent process, which traces it with `disk` for power losses;
* `helper` starts such processes; `processes` finds those of a server, and their sockets.
"""
