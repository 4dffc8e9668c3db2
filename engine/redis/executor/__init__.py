"""The executor: it runs Redis commands at the leader of a shard, and replicates only their
*effects*, the resulting changes to keys. In the order of reading:

* `requests` defines the frames that gateways send, and their answers.
* `tasks` runs one *task*: a single command, a transaction or a script.
* `shard_queue` queues the requests to one shard, and `batch` runs several of them together.
  `waiters` tracks the blocking commands that wait for a key.
* `executor` connects the queues to the request handler of the replica.
* `deliveries` puts popped elements back if no client has received them.
* `feeds` sends published messages to gateways, and `subscribers` counts their subscribers.
* `figures` counts keys for INFO.
"""
