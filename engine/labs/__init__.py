"""Teaching services from the labs of MIT's 6.824 (Distributed Systems). The product does not import
them.

* `locks`, the lab `lockservice`: named locks on a fixed primary and backup, the smallest service
* `views`, the lab `viewservice`: the view service, which appoints a primary and a backup
* `primary_backup`, the lab `pbservice`: a key/value store on the servers of a view
* `disk_replica`, the lab `diskv`: a replica of the sharded store that may lose its disk

`locks` and `primary_backup` share `sessions`, a duplicate-request table, and `replication_queue`,
the operations that a backup has not acknowledged.
"""
