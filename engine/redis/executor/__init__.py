"""Runs Redis commands at the leader of a shard, and replicates only their effects. In the order of
reading:

* `requests`: what gateways send, and the answers;
* `tasks` runs one command, transaction or script on a keyspace;
* `shard_queue` runs the requests to one shard in batches; `waiters` are those that block;
* `executor` connects the queues to the request handler of the replica;
* `deliveries` puts back the elements of pops that no client has received;
* `feeds` sends published messages to gateways, and `subscribers` counts their subscribers;
* `figures` counts keys.
"""
