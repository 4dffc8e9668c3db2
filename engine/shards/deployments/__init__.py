"""Deployments of a sharded store: `lookup` finds the `deployment` that an operator names.

On one machine, `store_folders` checks its folders, `store_start` starts them, and `local_store`
adds and removes groups. The modules `host_*` are for several hosts, and `endpoint_deployment` is
for groups that were connected by hand. `neighbours` finds the replicas that share a disk.
"""
