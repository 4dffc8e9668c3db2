"""Deterministic simulator: weeks of faults in minutes, and each run can be replayed.

A service's simulation runs the service's own protocol logic and server loop, and draws every fault
from one seed. It is built from the modules `event_queue` (virtual time, order of events,
randomness, trace), `network` (pipes that lose, delay, duplicate and break), `bandwidth` (queues of
slow links), `disk` (loses unsynced writes) and `cluster` (processes, and which kinds of faults a
seed has, and how often). No module here depends on a service.
"""
