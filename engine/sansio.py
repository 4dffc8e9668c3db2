"""Sans-I/O interface of all services: protocol core, server loop, environment.

A *core* is the protocol logic. Events go in through `step`, and `ready` returns, as plain data, the
actions to carry out. A core has no clock, socket, file, thread or global random generator, so tests
can drive it through millions of orderings. A *server* (`engine.sansio_server`) owns a core and
an *environment*; `run_once` polls all events that have arrived, steps the core once and carries out
its actions. The environment is real (`engine.runtime`) or simulated (`engine.testing.simulator`).
Both run the same loop, and only the waiting between two iterations differs::

    while core.outcome is None:
        environment.wait(server.run_once())

Rules

* `step` never raises for anything a peer can send; an exception is a bug and the process exits.
* A core is deterministic: the same recovered state, settings, seed and events give the same
  `Ready`, under any PYTHONHASHSEED.
* The writes of one `Ready` form a group. Core and environment both number these groups 1, 2, 3 …,
  and call the number a *ticket*. `Synced(n)` says that every group up to n survives power loss.
* Messages that depend on a write wait in `Ready.sends_after_sync` until that write, and every one
  before it, is durable. A `Job` that depends on a write is started only after its `Synced`.
* Work that takes over 5 ms is a `Job`, and its result arrives as `JobFinished`.
* Messages, records and jobs are typed `object` here, since each service has its own: the code that
  receives one narrows it with `isinstance` or `type(message) is`, which the type checker follows.
* A client works the same way: `engine.rpc.RetryingCall` is a core that runs until it has an
  outcome, in the same loop and in the same environments.

The types are tuples with names (`engine.record`): a program with sixty of them starts 27 ms sooner
than with dataclasses, which matters for a small job.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from engine.arguments import as_seconds
from engine.record import Record
from engine.static_typing import Protocol

Nanos = int
"""A time or duration in integer nanoseconds. Times come from the monotonic clock, never from the
wall clock."""

Int64 = int
"""An integer that is known to fit into 64 bits. Compiled modules store it as a C integer."""

SECOND: Nanos = 1_000_000_000
NEVER: Nanos = 1 << 62
"""A time later than any real one, for deadlines that never come."""


def to_nanos(seconds: float, name: str = "timeout") -> Nanos:
    """Convert a timeout in seconds to nanoseconds, clamped to the range from 0 to about 70 years.
    Raises UsageError if it is not a duration."""
    return int(min(max(as_seconds(seconds, name), 0) * SECOND, NEVER // 2))


POLL_FRAMES_MAX = 4096
"""Maximum number of network messages that one iteration of the event loop reads: enough to batch,
few enough to take less than 10 ms."""
POLL_BYTES_MAX = 16 << 20


def earliest(*times: Nanos | None) -> Nanos | None:
    """Return the earliest of these times; None stands for never."""
    first = None
    for time in times:  # a third of the time of `min` with a comprehension
        if time is not None and (first is None or time < first):
            first = time
    return first


class Link(Record):
    """Identity of the peer at the other end of a connection, as authenticated by the endpoint.

    A peer that connected to us is (role, node, incarnation), as proven in the handshake. A server
    that we connect to is `peer(address)`: the core names the address, and the environment connects
    to it.
    """

    role: str
    node: int = 0
    incarnation: int = 0
    principal: str = ""


PEER = "peer"


def peer(address: str) -> Link:
    """Return the link to the server at this address; the environment connects on the first send."""
    return Link(PEER, 0, 0, address)


def control(address: str) -> Link:
    """Return the link of the *control connection* to the server at this address: a second
    connection, for small messages that must not wait behind large ones.

    Replies arrive as from `peer(address)`, and no `LinkChanged` reports this connection. If it is
    not open, the latest message is sent once it is.
    """
    return Link(PEER, 1, 0, address)


# --- events --------------------------------------------------------------------------------------


class Received(Record):
    """A message from a peer."""

    link: Link
    message: object


class RequestBatch(Record):
    """Event with all client requests of one loop iteration that the listener has left undecoded, so
    that they can be processed in bulk. Each is a pair of the client's link and the message body."""

    requests: tuple[tuple[Link, bytes], ...]


class Synced(Record):
    """Event: the groups of writes with the numbers up to `ticket` are durable, and so survive power
    loss."""

    ticket: int


class JobFinished(Record):
    """A `Job` finished; `error` is "" on success."""

    job: int
    result: object = None
    error: str = ""


class LinkChanged(Record):
    """A peer connected or disconnected. This is a hint: it may be late, wrong or missing. Messages
    sent before a peer connected are lost, so the protocol logic should send them again now."""

    link: Link
    up: bool


class ProcessExited(Record):
    """Event: a worker process has exited. `code` is its exit code, or the negated number of the
    signal that killed it."""

    process: int
    code: int


class ProgressChanged(Record):
    """Event: a worker's progress counters in shared memory have changed since they were last read.

    `position` holds the current counters (see `engine.runtime.workers.progress_pages`).
    """

    process: int
    position: tuple[int, ...]


class LoopStalled(Record):
    """The loop runs `delay` later than requested: the process was stopped or got no CPU time.

    It is the first event of its iteration. Messages of peers may have arrived meanwhile without
    being read, so the core must not count this time towards any timeout.
    """

    delay: Nanos


Event = (
    Received
    | RequestBatch
    | Synced
    | JobFinished
    | LinkChanged
    | ProcessExited
    | ProgressChanged
    | LoopStalled
)


# --- actions -------------------------------------------------------------------------------------


class Send(Record):
    """A message for the peer at the other end of `link`."""

    link: Link
    message: object


class Write(Record):
    """A record to append to the journal or log of the service."""

    record: object


class Job(Record):
    """Request to the environment to do long work in the background. `work` describes it as plain
    data, in a form that the service defines. The result arrives as `JobFinished` with the same
    `number`."""

    number: int
    work: object


class ApplyRange(Record):
    """Committed entries `after` + 1 … `last`, to be applied to the state machine. With
    `from_snapshot` the state machine is first replaced by the snapshot that ends with entry
    `after`."""

    after: int
    last: int
    from_snapshot: bool = False


class ReadState(Record):
    """Read request for which the leader has confirmed its leadership (Raft's ReadIndex). It can be
    executed once all log entries up to `last` are applied."""

    context: int
    last: int


class Ready(Record):
    """The actions that a service's protocol logic (its core) requests after handling events, to be
    carried out in the order of the fields. `sends_after_sync` are sent only once all writes so far
    are durable."""

    writes: tuple[Write, ...] = ()
    sends: tuple[Send, ...] = ()
    sends_after_sync: tuple[Send, ...] = ()
    jobs: tuple[Job, ...] = ()
    wake_at: Nanos | None = None
    applies: tuple[ApplyRange, ...] = ()
    reads: tuple[ReadState, ...] = ()
    results: tuple[object, ...] = ()
    """Results of operations that the server loop itself, and not a peer, has requested from the
    protocol logic, such as a proposal to Raft."""


def only_sends(sends: tuple[Send, ...], wake_at: Nanos | None) -> Ready:
    """Return `Ready(sends=sends, wake_at=wake_at)`, several times faster."""
    return Ready((), sends, (), (), wake_at, (), (), ())


class Core(Protocol):
    """Protocol logic without I/O; `ready` returns pending actions, `check` asserts invariants."""

    def step(self, now: Nanos, events: Sequence[Event]) -> None: ...
    def ready(self) -> Ready: ...
    def check(self) -> None: ...


class Environment(Protocol):
    """Everything outside the protocol: clock, network, disk, background work."""

    def now(self) -> Nanos: ...

    def poll(self, frames: int, size: int) -> list[Event]:
        """Return the events that have arrived, without blocking. `frames` and `size` limit how many
        messages and about how many bytes are read."""

    def send(self, sends: Iterable[Send]) -> None:
        """Send messages without blocking: a message for a full connection is lost."""

    def write(self, writes: Sequence[Write]) -> int:
        """Start writing a group of records, and return the group's number, its ticket. A `Synced`
        event later reports the ticket as durable; groups become durable in order."""

    def start(self, job: Job) -> None:
        """Start a job; `JobFinished` follows, unless the documentation of the job says
        otherwise."""

    def crash_point(self, name: str) -> None:
        """Mark a point at which a test may crash the process. In production it does nothing.

        `Server.iterate` passes the points `drained`, `stepped`, `written`, `sent` and `turned`, in
        this order.
        """
