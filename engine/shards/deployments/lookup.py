"""Lookup of a sharded store by the name that an operator gives: a folder, a file or endpoints."""

from __future__ import annotations

from collections.abc import Mapping

from engine.errors import RefusedError
from engine.kv.cluster_config import has_cluster_file
from engine.shards.deployments import local_store
from engine.shards.deployments.deployment import Deployment


def find_deployment(
    location: str, token: str | None = None, via: Mapping[str, str] | None = None
) -> Deployment | None:
    """Return the sharded store in a folder or a cluster file; None if the store is not sharded.
    Raises EngineError."""
    if has_cluster_file(location):
        from engine.kv.cluster_file import read_cluster_file
        from engine.kv.hosts.keys import client_keys
        from engine.shards.deployments.host_deployment import HostDeployment

        if not (file := read_cluster_file(location)).is_sharded:
            return None
        return HostDeployment(file, {"token": client_keys(file, token), "via": via})
    return local_store.LocalDeployment(location) if local_store.is_sharded(location) else None


def open_deployment(
    location: str, token: str | None = None, via: Mapping[str, str] | None = None
) -> Deployment:
    """Return the sharded store at `location`: a folder, a cluster file, or the comma-separated
    client endpoints of one group or of the controller. Raises EngineError if there is no sharded
    store."""
    if deployment := find_deployment(location, token, via):
        return deployment
    if "://" in location:
        from engine.shards.deployments.endpoint_deployment import EndpointDeployment

        return EndpointDeployment(location, {"token": token, "via": via})
    if has_cluster_file(location):
        raise RefusedError(f"{location} describes a store of one group, which is not sharded.")
    local_store.group_numbers(location)  # raises NotFoundError without a store
    raise RefusedError(
        f"{location} is a store of one group, which is not sharded: `engine shards up --groups 2` "
        "adds groups."
    )
