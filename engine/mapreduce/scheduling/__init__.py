"""The scheduler: protocol logic without I/O that assigns splits and partitions to workers.

Start with `scheduler`; the other modules are its parts. `job_state` is what the journal restores.
"""
