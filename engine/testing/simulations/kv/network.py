"""Network of the simulated stores, with the guarantees that their clients need of a connection."""

from __future__ import annotations

from engine.kv.messages import (
    ClientRequest,
    ClientRequests,
    GetWatchStatus,
    Watch,
    WatchEvents,
    WatchProgress,
    WatchStatus,
)
from engine.sansio import Link
from engine.testing.simulator.cluster import PlannedCluster, Process
from engine.testing.simulator.network import PipeFaults


class StoreNetwork(PlannedCluster):
    """Base class of the simulations that have clients of a store."""

    def send(self, source: Process, link: Link, message: object) -> None:
        """Send a message, without duplicating client requests: a client that is notified of a
        failure relies on there being no other copy. Watch messages use one connection, which is
        ordered."""
        faults = self.network.faults
        if type(message) in (ClientRequest, ClientRequests):
            self.network.faults = faults._replace(duplicate=0.0)
        elif type(message) in (Watch, WatchEvents, GetWatchStatus, WatchStatus, WatchProgress):
            self.network.faults = PipeFaults(delay=faults.delay, loss=faults.loss)
        super().send(source, link, message)
        self.network.faults = faults
