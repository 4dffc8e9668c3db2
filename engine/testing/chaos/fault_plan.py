"""Fault kinds, schedules drawn from a seed, and plan files.

A fault's kind names the action and, after a colon, its target: `pause:leader`. Its random choices
are drawn from the fault's own seed, so they do not depend on the rest of the plan.

Grammar of a plan, version 1: one JSON object. Worked example::

    {"version": 1, "seed": 7, "replicas": 5,
     "accidents": [{"kind": "pause:leader", "seconds": 0.5, "seed": 1234}]}

The plan of a run on a sharded store also has `"sharded": true`.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from engine.bounded_input import parse_json, read_limited
from engine.errors import UsageError, unreadable_file
from engine.record import Record
from engine.text_decoding import decode_text

PLAN_BYTES_MAX = 32 << 20
"""Maximum size of a plan file. The plan of a run that lasts a whole day has about 5 MB."""
VERSION = 1
NO_FAULT = "quiet"
NO_FAULT_PROBABILITY = 1 / 3
"""Probability that a fault is followed by a quiet period. This makes a quarter of all periods in a
schedule quiet."""
SECONDS_MIN = 0.1
SECONDS_MAX = 600.0
"""Maximum duration of one fault: replicas that are cut off for longer show nothing new."""
ALL_TARGETS = ("leader", "one", "minority", "majority", "all")
MINORITY_TARGETS = ("leader", "one", "minority")
GROUP_TARGETS = ("first", "other")


class FaultKind(Record):
    """A kind of fault and its possible targets. `partitions` is True if it keeps some replicas from
    reaching each other."""

    description: str
    targets: tuple[str, ...] = ()
    partitions: bool = False
    store_only: bool = False
    """True if the fault works only with `engine kv serve`, and not with other replicated
    services."""
    sharded: bool = False
    """True if the fault needs a sharded store."""


FAULT_KINDS: dict[str, FaultKind] = {
    NO_FAULT: FaultKind("nothing"),
    "kill": FaultKind("SIGKILL", ALL_TARGETS),
    "power-loss": FaultKind("SIGKILL with a power loss: unsynced data is lost", ALL_TARGETS),
    "kill-recovering": FaultKind("power-loss, repeated during recovery", ("one", "majority")),
    "pause": FaultKind("SIGSTOP for the whole duration", ALL_TARGETS),
    "descriptors": FaultKind(
        "clients use up its file descriptors, so no more can connect", MINORITY_TARGETS
    ),
    "isolate": FaultKind("cut off from all other replicas", ("leader", "one"), partitions=True),
    "split": FaultKind("a minority and a majority cannot reach each other", partitions=True),
    "bridge": FaultKind("two halves that can reach only one replica between them", partitions=True),
    "ring": FaultKind("each reaches a different majority", partitions=True),
    "one-link": FaultKind(
        "two replicas cannot reach each other", ("leader", "one"), partitions=True
    ),
    "one-way": FaultKind("messages pass in only one direction", ("leader", "one"), partitions=True),
    "delay": FaultKind("all messages are delayed by 10 to 100 ms", ("leader", "all")),
    "slow-links": FaultKind(
        "links carry 2 Mbit/s, and large data must not be sent again and again",
        ("clients", "peers"),
        store_only=True,
    ),
    "resets": FaultKind("connections are reset repeatedly", ("peers", "clients", "all")),
    "weather": FaultKind("a tenth of all messages is lost, some are duplicated, all are delayed"),
    "slow-sync": FaultKind("syncs take 50 to 400 ms longer", ("leader", "one", "all")),
    "failing-sync": FaultKind("the next sync fails, and the replica must exit", MINORITY_TARGETS),
    "full-disk": FaultKind("no space left until the fault ends", ALL_TARGETS),
    "full-disk-logs": FaultKind("no space left, not even for stderr", ALL_TARGETS),
    "full-disk-restart": FaultKind(
        "it is killed when no space is left, and starts without any", ALL_TARGETS
    ),
    "flip-log": FaultKind("a bit of the log is flipped while it is down", ("one", "minority")),
    "flip-snapshot": FaultKind(
        "a bit of the snapshots is flipped while it is down", MINORITY_TARGETS
    ),
    "lost-disk": FaultKind(
        "it is killed, and returns with an empty folder", ("one", "minority"), store_only=True
    ),
    "add": FaultKind("a member is added, if there is a spare"),
    "remove": FaultKind("a member is removed, if enough remain", ("leader", "one")),
    "remove-living": FaultKind(
        "a live member is removed while others are dead, or the removal is refused",
        ("one", "minority"),
    ),
    "replace": FaultKind("a dead member is replaced", ("leader", "one")),
    "lead": FaultKind("leadership is transferred three times"),
    "snapshot": FaultKind("a snapshot is taken", ("leader", "all"), store_only=True),
    "move": FaultKind(
        "shards move to another group and back; with `leader`, one of the two leaders fails",
        ("quiet", "leader"),
        store_only=True,
        sharded=True,
    ),
    "cancelled-move": FaultKind(
        "a shard is moved to a group that is down, and the move is called off",
        GROUP_TARGETS,
        store_only=True,
        sharded=True,
    ),
    "missing-group": FaultKind(
        "a group starts with empty folders, and is made a group again",
        GROUP_TARGETS,
        store_only=True,
        sharded=True,
    ),
    "swapped-groups": FaultKind(
        "the two groups start with each other's folders",
        ("leader", "one", "all"),
        store_only=True,
        sharded=True,
    ),
    "lost-controller": FaultKind(
        "the shard controller is lost, and rebuilt from the groups",
        ("quiet", "move", "empty"),
        store_only=True,
        sharded=True,
    ),
}
LINUX_FAULTS = (
    *("power-loss", "kill-recovering", "descriptors", "slow-sync", "failing-sync"),
    *("full-disk", "full-disk-logs", "full-disk-restart"),
)
"""Kinds of faults that need Linux, because they preload a library into a replica or change its
limits while it runs."""


class Fault(Record):
    """A fault: its kind, its duration, and the seed of its random choices."""

    kind: str
    seconds: float
    seed: int

    @property
    def name(self) -> str:
        """The kind without its target."""
        return self.kind.partition(":")[0]

    @property
    def target(self) -> str:
        return self.kind.partition(":")[2]


def check_kind(text: str, *, target_required: bool) -> str:
    """Return the text if it is a fault kind, with a target where one is required.

    Raises UsageError for an unknown kind or target.
    """
    name, _, target = text.partition(":")
    if name not in FAULT_KINDS:
        raise UsageError(f"Unknown fault {name!a}: use one of {', '.join(FAULT_KINDS)}.")
    targets = FAULT_KINDS[name].targets
    if (target and target not in targets) or (target_required and targets and not target):
        what = f"needs a target: {', '.join(targets)}" if targets else "has no target"
        raise UsageError(f"{text!a} is invalid: {name} {what}.")
    return text


def fault_kinds_for(verb: str, *, sharded: bool = False) -> list[str]:
    """Return the kinds of faults, other than `quiet`, that work on replicas of `engine VERB serve`.
    Faults that need a sharded store are included only with `sharded`."""
    kinds = {name: kind for name, kind in FAULT_KINDS.items() if sharded or not kind.sharded}
    names = [name for name, kind in kinds.items() if verb == "kv" or not kind.store_only]
    return [name for name in names if name != NO_FAULT]


def needs_shards(names: Iterable[str]) -> bool:
    """Return whether one of these faults needs a sharded store."""
    return any(FAULT_KINDS[name].sharded for name in names)


def schedule(seed: int, kinds: Sequence[str], max_seconds: float) -> Iterator[Fault]:
    """Yield faults of all these kinds in random order, again and again, without end.

    A fault lasts up to `max_seconds`. A kind that names no target gets a random one each time.
    Quiet periods are inserted at random.
    """
    rng = random.Random(f"nemesis {seed}")

    def new_fault(kind: str) -> Fault:
        targets = FAULT_KINDS[kind].targets if kind in FAULT_KINDS else ()
        kind_and_target = f"{kind}:{rng.choice(targets)}" if targets else kind
        seconds = round(rng.uniform(SECONDS_MIN, max_seconds), 3)
        return Fault(kind_and_target, seconds, rng.getrandbits(32))

    order = list(kinds)
    while True:
        rng.shuffle(order)
        for kind in order:
            yield new_fault(kind)
            if rng.random() < NO_FAULT_PROBABILITY:
                yield new_fault(NO_FAULT)


# --- plans ---------------------------------------------------------------------------------------


class FaultPlan(Record):
    """The faults and the number of replicas of a run, as saved for a replay. Each fault has its own
    seed; `seed` is for the run's other random choices."""

    seed: int
    replicas: int
    faults: tuple[Fault, ...]
    sharded: bool = False


def plan_to_json(
    seed: int, replicas: int, faults: Iterable[Fault], *, sharded: bool = False
) -> str:
    """Return the text of a plan file."""
    rows = [fault._asdict() for fault in faults]
    plan = {"version": VERSION, "seed": seed, "replicas": replicas, "accidents": rows}
    return json.dumps({**plan, "sharded": True} if sharded else plan) + "\n"


def read_plan(path: str) -> FaultPlan:
    """Read a plan file. Raises NotFoundError, or UsageError for an invalid plan."""
    try:
        with open(path, "rb") as file:
            data = parse_json(decode_text(read_limited(file, PLAN_BYTES_MAX, path), path))
    except OSError as error:
        raise unreadable_file(path, error, missing=f"There is no plan {path}.") from None
    except ValueError as error:
        raise UsageError(f"{path} is not a plan: {error}.") from None
    if not isinstance(data, dict) or data.get("version") != VERSION:
        raise UsageError(f"{path} is not a plan of version {VERSION}.")
    seed, replicas, rows = (data.get(name) for name in ("seed", "replicas", "accidents"))
    if not (_is_natural(seed) and _is_natural(replicas) and isinstance(rows, list) and rows):
        raise UsageError(f"{path} is not a plan: it needs seed, replicas and accidents.")
    faults = tuple([_parse_fault(path, number, row) for number, row in enumerate(rows, 1)])
    return FaultPlan(data["seed"], data["replicas"], faults, data.get("sharded") is True)


def _parse_fault(path: str, number: int, row: Any) -> Fault:
    where = f"{path}, fault {number}"
    if not isinstance(row, dict) or row.keys() != {"kind", "seconds", "seed"}:
        raise UsageError(f"{where}: it needs exactly kind, seconds and seed.")
    seconds = row["seconds"]
    if not isinstance(seconds, int | float) or not 0 <= seconds <= SECONDS_MAX:
        raise UsageError(f"{where}: seconds must be 0 to {SECONDS_MAX:.0f}, not {seconds!a}.")
    if not _is_natural(row["seed"]) or not isinstance(row["kind"], str):
        raise UsageError(f"{where}: seed must be a number, and kind a string.")
    try:
        return Fault(check_kind(row["kind"], target_required=True), float(seconds), row["seed"])
    except UsageError as error:
        raise UsageError(f"{where}: {error}") from None


def _is_natural(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0
