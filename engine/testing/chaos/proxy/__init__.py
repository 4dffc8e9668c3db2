"""The fault proxy: a process that relays all connections between the processes of a test.

`client` starts and controls it, `server` is its event loop. `links` decides what happens to each
message, `connection` buffers the data of one connection, `zmtp` and `resp` split it into messages.
`client_ports` passes those of a user's program to `engine.testing.chaos.client_faults`.
"""
