"""The clients of the smaller services refuse a wrong argument before they connect."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

from engine.errors import UsageError
from engine.kv.sharding import GroupEndpoints
from engine.labs.locks.client import Locks
from engine.labs.primary_backup.client import Store
from engine.labs.views.client import Views
from engine.replica.client import AdminClient, CommandClient
from engine.shards.controller import ShardController

ADDRESS = "ipc:///none"
GOOD = {
    "GroupEndpoints": GroupEndpoints((), ()),
    "str": ADDRESS,
    "int": 1,
    "bytes": b"",
    "Mapping": {},
    "Collection": [1],
}
"""Valid arguments by the beginning of their annotation; any other one is a list of addresses."""


def wrong_calls(function: Any) -> list[dict[str, Any]]:
    """Return arguments for a function, each time with another parameter of a wrong type."""
    parameters = dict(inspect.signature(function).parameters)
    names = [*parameters, "timeout", "token", "via"] if "options" in parameters else parameters
    parameters.pop("options", None)
    valid = {
        name: GOOD.get(one.annotation.partition("[")[0], [ADDRESS])
        for name, one in parameters.items()
        if one.default is one.empty
    }
    return [valid | {name: object()} for name in names if name != "options"]


@pytest.mark.parametrize("kind", [Locks, Store, Views, AdminClient, CommandClient, ShardController])
def test_every_parameter_refuses_another_type(kind: Any) -> None:
    with kind(ADDRESS if kind in (Store, Views, AdminClient) else [ADDRESS], timeout=0) as client:
        methods = [
            getattr(client, name)
            for name in vars(kind)
            if name[0] != "_" and inspect.isfunction(vars(kind)[name])
        ]
        for function in (kind, *methods):
            for arguments in wrong_calls(function):
                with pytest.raises(UsageError, match="must be"):
                    function(**arguments)
