"""Sharded store: groups of replicas that share the keys, and move shards while they serve.

`placement` distributes shards over groups, and `controller` stores the `configurations`. `registry`
has the identities of groups, by which `admission` answers them. `group` is a group's own side,
`deployments` says where the parts run, and `admin` has the work of operators.
"""
