"""Administration of a sharded store.

`overview` and `operations` inspect and change a running store. `backup` saves it to a file, and
`restore` creates a new store from that file. `restore_group` and `rebuild_controller` replace a
group or a shard controller whose data is lost. `outages` explains why replicas do not answer.
"""
