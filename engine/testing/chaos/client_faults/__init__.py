"""Faults that the proxy injects into the requests of a user's program, and the resulting errors.

* `native`, `redis`: decode the messages of the two protocols into the common types in `requests`.
* `leases`: tracks which client holds which lease.
* `aim`: chooses the requests that get a fault.
* `injector`: carries out the faults; `windows` has those that last for a while, such as outages.
* `events`: the log of faults and errors.
* `program`: kills and pauses the program's processes. It is the only module that does I/O.
"""
