"""Teaching services from MIT's distributed-systems labs. The product does not import them.

* `locks`: named locks on a fixed primary and backup, the smallest service
* `views`: the view service, which appoints a primary and a backup
* `primary_backup`: a key/value store on the servers of a view
* `disk_replica`: a replica of the sharded store that may lose its disk

The first three share `sessions`, a duplicate-request table, and `replication_queue`, the operations
that a backup has not acknowledged.
"""
