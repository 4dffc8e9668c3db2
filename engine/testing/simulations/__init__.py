"""Simulations: one per service, each runs the production code in the simulator.

A simulation is a cluster class that draws its shape and its faults from a seed (`SHAPE`, `FAULTS`),
checks invariants while it runs, and ends with a liveness check once all faults have stopped. Its
`SIMULATION` is a `SimulationRunner`: `engine sim NAME` calls its `main`.

* `locks`, `views`: one module each, with the cluster, the checks and the mutants.
* `primary_backup` (`engine sim pb`): the primary/backup store with its clients and the view
  service.
* `mapreduce`: the coordinator with simulated workers and files.
* `raft`: Raft nodes with simulated disks, membership changes and clock drift.
* `kv`: the replicated key/value store; extends the cluster of `raft` by clients and watchers.
* `shards`: groups of that store which exchange shards.
* `links`: large transfers of that store over slow links.
* `redis`: no simulation of its own, but Redis clients for some seeds of `kv` and `shards`.

Mutants are known bugs as small patches (`mutants.py`, `engine sim NAME --with-bug`). A simulation
must find each of them within a few hundred seeds, or its checks are worth little.
"""

from engine.interpreted import use_source

use_source()  # mutants patch classes
