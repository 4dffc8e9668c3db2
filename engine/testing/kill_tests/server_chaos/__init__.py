"""Kill test of any server that speaks Redis' protocol (`engine chaos --server -- COMMAND`).

* `runner`: `ServerRun` alternates between load and the `faults`, and gives the verdict;
* `server` starts, pauses and kills the server; `processes` finds its processes and sockets;
* `launcher`: the server's parent process, which traces it with `disk` for power losses;
* `workload` chooses requests and records their outcomes, and `clients` sends them;
* `violations` explains a history that is not linearizable.
"""
