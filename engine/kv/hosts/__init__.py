"""A store on several hosts, which a cluster file (`engine.kv.cluster_file`) describes.

* `keys.py`: the key folder beside a cluster file, which authorizes the replicas in that file
* `folders.py`: the folders of the operator, the hosts and the clients
* `initial_data.py`: the snapshot with which the founders in those folders begin
* `replica.py`: the start parameters of a replica in a host's folder
* `first_start.py`: the check that a replica without data has never run before; `data.py`
  runs it, and creates the data directory
* `force_new_cluster.py`: `--force-new-cluster` in the folder of a host

The modules `engine.shards.deployments.host_*` add what a sharded store needs, such as the
supervisor of a host.
"""
