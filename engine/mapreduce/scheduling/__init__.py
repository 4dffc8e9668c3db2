"""The scheduler: protocol logic without I/O that assigns splits and partitions to workers.

It makes the decisions of the coordinator in the lab `mr` of MIT's 6.824.

Start with `scheduler`; the other modules are its parts. `job_state` is what the journal restores.
"""
