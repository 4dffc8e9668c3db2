"""A store on several hosts, which a cluster file (`engine.kv.cluster_file`) describes.

* `keys.py`: the key folder beside a cluster file, which allows the replicas in that file
* `folders.py`: the folders of the operator, the hosts and the clients
* `replica.py`: the start parameters of the replica in a host's folder
* `first_start.py`: the check that a replica without data has never run before; `data.py`
  runs it, and creates the data directory
* `force_new_cluster.py`: `--force-new-cluster` in the folder of a host
"""
