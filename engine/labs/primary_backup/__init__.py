"""A key/value store on a primary and a backup, which the view service appoints.

This is the `pbservice` lab of MIT's 6.824.

Any number of servers ping the view service (`engine.labs.views`). The *primary* of the current view
orders the clients' operations and forwards them to its *backup*, gets as well as puts; an operation
takes effect, and is answered, when the backup has it (`engine.labs.replication_queue`). A new
backup first receives everything: the data, and the last response to each client
(`engine.labs.sessions`), so that a repeated append is executed once, whichever server gets the
retry.

Why no acknowledged operation is lost, duplicated or stale

* A replaced primary cannot answer: its former backup has become the primary of a later view, and no
  longer acknowledges operations of the old view. A primary that cannot reach its backup does not
  answer either, until the view service removes that backup from the view.
* A backup is promoted only if it has all the data, which it reports by putting the view's number in
  its pings. A primary serves only after the view service has acknowledged a ping that it sent since
  its last start, so a server that restarts without data is recognized.
* No operation takes effect while the data is copied to a new backup. So the forwarded operations
  continue exactly where the copy ends.

The parts: `messages`; `store_server`, the logic without I/O; `key_table`, its data; `process`, the
server process; `client`. `engine.testing.simulations.primary_backup` tests them in the simulator.

What it does not survive

* The death of all servers that have the data, because it is in memory only: primary and backup at
  once, or the primary during the copy to a new backup. Then no server is promoted, and requests
  wait forever rather than be answered without data (`engine sim pb --beyond both_die`).
* The death and restart of the view service (`engine.labs.views`).
* A primary that reaches the view service but not its backup, while the backup reaches the view
  service too: both look alive, and no request can be answered until they reach each other. This is
  safe, but not live.

Consensus, with a majority that decides and a log on disk, survives all three.
"""
