"""Chooses which requests of a user's program get a fault.

Requests are grouped by site: their operation and key prefix, which approximate the line of the
program that sent them (`Request.site`). A site gets each applicable kind of fault within its first
requests, and after that at growing intervals. So a short program meets all faults, a rare request
gets as many as a frequent one, and a long program makes progress.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Sequence
from math import inf
from random import Random

from engine.record import Record
from engine.testing.chaos.client_faults.requests import GRANT, RENEW, Request

LOST_REPLY, LOST_REQUEST, RESET = "lost-reply", "lost-request", "resets:clients"
OUTAGE_AFTER, OUTAGE_BEFORE = "outage:after", "outage:before"
END_WATCH, LATE_WRITE, PAUSE = "end-watch", "late-write", "pause-program"
KILL_BEFORE, KILL_AFTER = "kill-program:before", "kill-program:after"


class Frequency(Record):
    """Priority and limits of one kind of fault.

    Requests are grouped by site, which is their operation and key prefix. About `skipped` requests
    of a site pass before the fault first occurs there. `site_max` and `run_max` limit how often a
    slow fault occurs at one site and in the whole run. Among the faults that are due and have hit
    the site least often, one with the lowest `rank` is chosen.
    """

    rank: int
    skipped: int = 0
    site_max: float = inf
    run_max: float = inf


FREQUENCIES = {
    LOST_REPLY: Frequency(2),
    LOST_REQUEST: Frequency(2),
    RESET: Frequency(3),
    OUTAGE_AFTER: Frequency(0, run_max=1),
    OUTAGE_BEFORE: Frequency(3, skipped=4, site_max=1, run_max=3),
    END_WATCH: Frequency(2),
    LATE_WRITE: Frequency(1, site_max=3, run_max=6),
    PAUSE: Frequency(3, skipped=3, site_max=1, run_max=3),
    KILL_BEFORE: Frequency(2, site_max=2, run_max=20),
    KILL_AFTER: Frequency(2, site_max=2, run_max=20),
}
SITES_MAX = 32
"""Maximum number of sites (pairs of operation and key prefix) that are told apart. Requests of
further sites are grouped by their operation alone."""
RESERVED_REQUESTS = 30
"""Number of requests, from the program's first lease on, that are reserved for a `late-write`
fault. Most other faults are suspended meanwhile, because they would keep the program from reaching
the work that it does under its lock."""
GROWTH, GROWTH_STEPS_MAX = 3, 6


class Site:
    """Fault counters and random generator for the requests with one operation and key prefix.

    Each site has its own, so that its faults do not depend on how threads interleave their
    requests.
    """

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.hits: Counter[str] = Counter()
        self.to_skip: dict[str, int] = {}
        self.was_just_hit = False


class Aim:
    """Chooses the fault, if any, for each request of a program.

    Faults of the enabled `kinds` are drawn from the seed. `armed` lists one-time faults as (kind,
    key prefix): each hits the next request that it applies to and that has a key with this prefix.
    """

    def __init__(self, seed: int) -> None:
        self.kinds: Collection[str] = ()
        self.armed: list[tuple[str, bytes]] = []
        self._seed = seed
        self._sites: dict[Hashable, Site] = {}
        self._hits: Counter[str] = Counter()
        self._requests_since_lease = 0
        self._pipeline_hits = self._pipelines_to_spare = 0

    def has(self, kind: str) -> bool:
        return kind in self.kinds or any(kind == armed for armed, _ in self.armed)

    def choose(self, request: Request, fitting: Sequence[str]) -> str:
        """Return the kind of fault that a request gets, or "" for none. `fitting` lists the kinds
        that apply to the request."""
        for kind, prefix in self.armed:
            if kind in fitting and any(
                key.startswith(prefix) for key in request.keys or [request.key]
            ):
                self.armed.remove((kind, prefix))
                return kind
        if not request.is_pipelined:
            self._pipelines_to_spare -= 1
        elif self._pipelines_to_spare > 0:  # else a long pipeline would never get through
            return ""
        if self._is_reserved(request):
            allowed = [LATE_WRITE, OUTAGE_AFTER]
            if request.lease_use == RENEW:
                allowed.append(PAUSE)
            fitting = [kind for kind in fitting if kind in allowed]
        site = self._site_of(request)
        due = [kind for kind in fitting if kind in self.kinds and self._count_down(site, kind)]
        if LOST_REPLY in due and site.hits[LOST_REQUEST] and not site.hits[LOST_REPLY]:
            # Hit the retry too, because it may be the last request of its site.
            due = [LOST_REPLY]
        elif site.was_just_hit or not due:
            # Spare the request after a fault, so that the program's retry succeeds.
            site.was_just_hit = False
            return ""
        site.rng.shuffle(due)
        kind = min(due, key=lambda one: (site.hits[one], FREQUENCIES[one].rank))
        site.hits[kind] += 1
        self._hits[kind] += 1
        if request.is_pipelined:
            self._pipeline_hits += 1
            self._pipelines_to_spare = self._pipeline_hits
        distance = GROWTH ** min(site.hits[kind], GROWTH_STEPS_MAX)
        site.to_skip[kind], site.was_just_hit = site.rng.randint(distance, 2 * distance), True
        return kind

    def _is_reserved(self, request: Request) -> bool:
        if LATE_WRITE not in self.kinds or self._hits[LATE_WRITE] or self._hits[PAUSE]:
            return False
        if self._requests_since_lease or request.lease_use == GRANT:
            self._requests_since_lease += 1
        return 0 < self._requests_since_lease <= RESERVED_REQUESTS

    def _site_of(self, request: Request) -> Site:
        name = request.site
        if name not in self._sites and len(self._sites) >= SITES_MAX:
            name = request.name, b""
        if name not in self._sites:
            self._sites[name] = Site(Random(f"{self._seed}/{name}"))
        return self._sites[name]

    def _count_down(self, site: Site, kind: str) -> bool:
        """Count one more request towards the next fault of this kind, and return whether that fault
        is due and still within its limits. `site` has the counters for requests with the same
        operation and key prefix."""
        _, skipped, site_max, run_max = FREQUENCIES[kind]
        if kind not in site.to_skip:
            site.to_skip[kind] = site.rng.randint(skipped, skipped + skipped // 2)
        site.to_skip[kind] -= 1
        return site.to_skip[kind] < 0 and site.hits[kind] < site_max and self._hits[kind] < run_max
