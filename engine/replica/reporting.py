"""Reports of a replica process to the outside: HTTP probes and systemd."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from engine.record import Record
from engine.replica.config import ReplicaConfig
from engine.runtime.health import Health
from engine.runtime.probe_server import ProbeServer
from engine.runtime.systemd import SystemdNotifier


class Reporting(Record):
    """Health of the process, with its readers. `probe_address` is "" without probes."""

    health: Health
    systemd: SystemdNotifier
    probe_address: str


@contextmanager
def reporting(config: ReplicaConfig, status: str) -> Iterator[Reporting]:
    """Serve probes and notify systemd while the block runs. At first the process counts as working,
    but as not ready because of `status`. Raises RefusedError if the port cannot be used."""
    health, address = Health(status), ""
    with ExitStack() as resources:
        if config.health is not None:
            probes = ProbeServer(config.health, health, reuse_port=config.health_is_reserved)
            address = resources.enter_context(closing(probes)).address
        yield Reporting(health, resources.enter_context(SystemdNotifier(health)), address)
