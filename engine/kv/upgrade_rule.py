"""Rule for upgrades: replicas and clients work with those of the release before, and the data of
every release opens after all its replicas were stopped.

These places refuse other mixtures:

* `engine.kv.admin.cluster_control.check_releases`, before a command restarts or adds a replica
* `engine.kv.server.peer_releases`, before a replica opens its data
* `engine.kv.server.level_negotiation`, while replicas run
* `engine.kv.client.member_follower`, in a client
"""

from __future__ import annotations

from engine.errors import RefusedError

PREVIOUS_RELEASE = (0, 5)
PREVIOUS_LEVEL = 5
"""Format level of the previous release. A group below it is new, or has the data of a release
whose replicas must no longer run."""
UNANSWERED_PROBES = 10
"""Number of probes after which a replica counts as too old. Each probe is a message that the
previous release answers, followed by one that every release answers. It counts if only the second
is answered, so a replica that is down or slow is never mistaken for an old one."""


def mixture_error(replica: str) -> RefusedError:
    """Return the error for a running replica of an unsupported release. `replica` begins the
    sentence."""
    previous = ".".join(map(str, PREVIOUS_RELEASE))
    return RefusedError(
        f"{replica} runs a release before {previous}, which cannot work with this one: stop all "
        "replicas of the store, install this release on all their hosts, and start them again."
    )
