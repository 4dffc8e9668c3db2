"""The fault proxy: a process that relays a test's connections, between servers and from clients.

It is the counterpart of the unreliable network of `labrpc` in MIT's 6.824: it drops, delays,
duplicates and reorders messages, and cuts links. Admin clients, through which the test controls the
replicas, bypass it.

* `client`: starts the proxy and controls it; `server` is the proxy's event loop.
* `links`: decides what happens to each message.
* `connection`: buffers the data of one connection; `zmtp` and `resp` split it into messages.
* `client_ports`: passes the messages of a user's program to `engine.testing.chaos.client_faults`.
"""
