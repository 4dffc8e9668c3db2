"""Named locks on a primary and a backup: the smallest service that survives a server's death.

This is the `lockservice` lab of MIT's 6.824.

`acquire` takes a lock if it is free, `release` frees it if it is held; neither waits, and any
client may release. The *primary* and the *backup* are fixed when they are started. A client sends
its requests to the primary. The primary orders the requests and forwards them to the backup. It
applies and answers an operation only once the backup has it. When the primary dies, the client
sends its requests to the backup, which has every operation that was answered. The backup also has
the last response to each client (`engine.labs.sessions`), so a repeated request gets the same
response and is not executed again.

The parts: `messages`; `lock_server`, both servers without I/O; `process`, the server process;
`client`. `engine.testing.simulations.locks` tests them in the simulator.

`engine.kv.locks` has a different and stronger lock, on the replicated store.

What the lock service does not survive

* The death of both servers, or of one and then the other: there is no repair, and the state is in
  memory only.
* A *partition*. A server can only detect silence, so when primary and backup cannot reach each
  other the primary continues alone, and clients that cannot reach it use the backup: both serve,
  and a lock can have two holders. When the servers meet again both stop serving, but by then the
  harm is done. `engine sim locks --beyond partition` shows it. Deciding which server serves takes a
  third party (`engine.labs.views`).
* A server that is stopped for longer than the other's timeout looks dead. When the stopped server
  wakes, the other one refuses its messages, which makes it stop serving. So such a pause alone does
  no harm.
"""
