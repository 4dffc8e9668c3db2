"""Faults that the proxy aims at the requests of a user's program, and the errors that follow.

`native` and `redis` decode a connection into the `requests` of both protocols. `leases` follows the
leases in them, `aim` chooses the requests that get a fault, and `injector` carries it out, with the
`windows` of faults that last. Only `program`, which signals processes, does I/O.
"""
