"""The settings of fsspec that a program has made in its own process, which its workers need too."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from engine.mapreduce.request import NotForWorkers


def fsspec_variables() -> dict[str, str]:
    """Return `fsspec.config.conf` as variables of the environment, as far as JSON can hold it."""
    found = {}
    for protocol, options in getattr(sys.modules.get("fsspec.config"), "conf", {}).items():
        import json  # fsspec has imported it

        try:
            found[f"FSSPEC_{protocol.upper()}"] = json.dumps(options)
        except (TypeError, ValueError):
            continue
    return found


def check_file_systems(inputs: Iterable[str]) -> None:
    """Raise NotForWorkers if only this process can read one of the inputs."""
    if (fsspec := sys.modules.get("fsspec")) is None:
        return
    for protocol in sorted({name.partition("://")[0] for name in inputs if "://" in name}):
        is_own = protocol in fsspec.registry and protocol not in fsspec.available_protocols()
        is_sent = (
            protocol not in fsspec.config.conf or f"FSSPEC_{protocol.upper()}" in fsspec_variables()
        )
        if protocol == "memory" or is_own or not is_sent:
            raise NotForWorkers(
                f"has inputs in {protocol}://, which only this process has; copy them to files"
            )
