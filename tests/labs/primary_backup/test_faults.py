"""The primary/backup store on real processes that crash, pause and lose messages.

The lab's own tests are in `tests/labs/primary_backup/test_pbservice.py`, whose helpers are used
here too. This file has what needs our own servers: death at a failpoint of the server loop, a copy
so large that a server can die during it, and random faults with a check of the whole history.

Except for the random faults, the view service takes no silent server for dead. Its view changes
only when the test restarts a server, so these tests hold under any schedule.
"""

from __future__ import annotations

import random
import threading
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic_ns

import pytest
from lab_runner import PATIENT_SERVER
from labs.primary_backup.adapter_pbservice import SERVERS, OurServers, make
from labs.primary_backup.test_pbservice import (
    appenders,
    check_appends,
    pings,
    running,
    settled,
    view_is,
)
from support import WATCHDOG, ci_or_full, eventually

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.labs.primary_backup.client import Store
from engine.labs.primary_backup.messages import APPEND, GET, PUT, VALUE_CHARACTERS_MAX
from engine.testing.chaos.failpoints import FailpointControl
from engine.testing.simulations.primary_backup.simulation import ValueModel
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.message_faults import (
    LABRPC_UNRELIABLE,
    LABS_2012,
    NO_FAULTS,
    MessageFaults,
)
from engine.verify.history import History, Operation
from engine.verify.linearizable import find_nonlinearizable_key

pytestmark = pytest.mark.processes


@pytest.fixture
def servers(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OurServers]:
    has_timeouts = request.node.get_closest_marker("real_timeouts")
    program = "engine_cmd.main" if has_timeouts else PATIENT_SERVER
    with make(tmp_path, zlib.crc32(request.node.name.encode()), program) as made:
        yield made


def dies(servers: OurServers, name: str) -> None:
    """Wait until the process has killed itself."""
    node = servers.cluster.node(name)
    eventually(lambda: not node.running, description=f"{name} to die")
    assert node.process.returncode == -9, node.stderr_text()


def add_backup(servers: OurServers) -> None:
    """Start `s2`, and wait until the primary `s1` knows its backup."""
    servers.start("s2")
    eventually(lambda: servers.requests("s1", "s2"), description="the copy to begin")


def await_copy(servers: OurServers, primary: str, backup: str) -> None:
    """Wait until the backup has all data: a primary that knows it answers no write before."""
    with servers.clerk("settler") as clerk:
        clerk.put("settled", backup)
    assert servers.view()[1:] == (primary, backup)


def restart(servers: OurServers, name: str) -> None:
    servers.kill(name)
    servers.start(name)


# --- failpoints ----------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(ci_or_full(1, 10)))
@pytest.mark.parametrize("point", ["drained", "stepped", "sent", "turned"])
def test_server_killed_at_loop_failpoint(
    servers: OurServers, tmp_path: Path, point: str, seed: int
) -> None:
    """A server dies at a failpoint as primary, then as backup, and at last takes over.

    Of the appends of three clients nothing is lost or repeated.
    """
    rng = random.Random(f"{point}/{seed}")
    done = [0, 0, 0]

    def go_on() -> None:
        enough = min(done) + 5
        eventually(lambda: min(done) >= enough, description="clients to go on")

    points = [str(tmp_path / f"points-{run}") for run in range(2)]
    with (
        FailpointControl(points[0], create=True) as one,
        FailpointControl(points[1], create=True) as two,
    ):
        servers.start("s1", kill_at=[f"@{one.path}"])
        view_is(servers, "s1", "")
        add_backup(servers)
        await_copy(servers, "s1", "s2")
        with running(*appenders(servers, "k", done)):
            for control, next_points in ((one, [f"@{two.path}"]), (two, [])):
                control.arm([f"{point}:{rng.randrange(200, 300)}"])
                dies(servers, "s1")
                servers.start("s1", kill_at=next_points)
                await_copy(servers, "s2", "s1")
                go_on()
            restart(servers, "s2")
            await_copy(servers, "s1", "s2")
            go_on()
    with servers.clerk("last") as clerk:
        check_appends(clerk.get("k"), done)


# --- acknowledged views --------------------------------------------------------------------------


def test_primary_serves_after_view_service_acknowledged_it(servers: OurServers) -> None:
    """Otherwise its death would make the write unreachable, because no server would be promoted.

    Its pings are delayed, so for a while it knows the new view, but has no acknowledgement.
    """
    proxy = servers.cluster.proxy
    servers.start("s1")
    with servers.clerk("c1") as clerk:
        clerk.put("a", "1")
        proxy.delay("s1", "views", "request", 0.25)
        add_backup(servers)
        clerk.put("a", "2")
        servers.cut("s1", "views")
        servers.kill("s1")
        servers.heal()
        servers.start("s1")
        view_is(servers, "s2", "s1")
        assert clerk.get("a") == "2"


# --- copies in chunks ----------------------------------------------------------------------------


def test_large_table_is_copied_to_backup(servers: OurServers) -> None:
    """A new backup receives tens of megabytes, and the primary dies right after the copy.

    Then the next new backup dies during its copy, and the one after that takes over.
    """
    rng, proxy = random.Random(1), servers.cluster.proxy
    values = {
        f"key {n}": rng.randbytes(VALUE_CHARACTERS_MAX // 2).hex()
        for n in range(ci_or_full(24, 90))
    }
    values["wide"] = "".join(rng.choices("aé€😀", k=VALUE_CHARACTERS_MAX))
    servers.start("s1")
    with servers.clerk("c1") as clerk:
        for key, value in values.items():
            clerk.put(key, value)
        add_backup(servers)
        await_copy(servers, "s1", "s2")
        proxy.drop_reply("s2", "s1", hide_exit_seconds=0)  # the next copy stops after one chunk
        restart(servers, "s1")
        proxy.await_dropped_reply(WATCHDOG)
        servers.kill("s1")
        servers.heal()
        servers.start("s1")
        assert {key: clerk.get(key) for key in values} == values
        clerk.append("more", "1")
        clerk.append("more", "2")
        restart(servers, "s2")
        assert {key: clerk.get(key) for key in values} == values
        assert clerk.get("more") == "12"


# --- random faults -------------------------------------------------------------------------------

KEYS = ("x", "y")
TIMEOUT = 0.25
"""Shorter than the view service's timeout: some outcomes must stay unknown."""
MESSAGE_FAULTS = MessageFaults(0.1, 0.1, 0.2, 0.2, (0, 15 * MILLISECOND), (0, 15 * MILLISECOND))
"""Loss, duplication, and enough delay for reordering."""


class Clients:
    """Three clients with short timeouts that write unique values and record a history.

    A store connection with an unknown outcome is not used again; the client gets a new one.
    """

    def __init__(self, servers: OurServers, seed: int) -> None:
        self.servers, self.seed = servers, seed
        self.history = History()
        self.answered = self.unknown = 0
        self.never: set[str] = set()
        """Writes that were certainly not executed."""
        self._lock = threading.Lock()

    def __call__(self, number: int) -> Callable[[threading.Event], None]:
        def client(stop: threading.Event) -> None:
            rng = random.Random(f"{self.seed}/{number}")
            count = 0
            while not stop.is_set():
                with self.servers.clerk(f"c{number}", TIMEOUT) as clerk:
                    outcome_known = True
                    while outcome_known and not stop.is_set():
                        count += 1
                        kind = rng.choice((GET, APPEND, APPEND, GET, PUT))
                        argument = "" if kind == GET else f"<{number}.{count}>"
                        outcome_known = self.execute(
                            clerk.store, number, kind, rng.choice(KEYS), argument
                        )
                        stop.wait(0.005)

        return client

    def execute(self, store: Store, number: int, kind: str, key: str, argument: str = "") -> bool:
        """Run one operation, and return whether its outcome is known."""
        with self._lock:
            self.history.call(monotonic_ns(), number, kind, key, argument)
        try:
            result = store.get(key) if kind == GET else None
            if kind != GET:
                (store.put if kind == PUT else store.append)(key, argument)
        except (OutcomeUnknown, ConnectionFailed) as error:
            with self._lock:
                self.history.abandon(number)
                self.unknown += isinstance(error, OutcomeUnknown)
                if isinstance(error, ConnectionFailed) and kind != GET:
                    self.never.add(argument)
            return False
        with self._lock:
            self.history.finish(monotonic_ns(), number, result)
            self.answered += 1
        return True

    def check(self) -> None:
        operations = with_outcomes(self.history.operations())
        assert find_nonlinearizable_key(operations, ValueModel()) is None, f"seed {self.seed}"
        read = "".join(o.result or "" for o in operations if o.kind == GET and o.returned)
        assert not [argument for argument in self.never if argument in read], f"seed {self.seed}"


def with_outcomes(operations: list[Operation]) -> list[Operation]:
    """Return an equivalent history without unknown outcomes.

    Every written value is unique. So a write whose value was read took effect before that read
    returned. A write whose value was never read can be left out: until the next put, no client read
    the key. Otherwise the search for an order would try every subset of these writes.
    """
    gets = [o for o in operations if o.kind == GET and o.returned is not None]
    known = []
    for operation in operations:
        if operation.returned is None:
            reads = [o.returned for o in gets if operation.argument in (o.result or "")]
            if operation.kind == GET or not reads:
                continue
            operation = operation._replace(returned=min(reads))
        known.append(operation)
    return known


class RandomFaults:
    """Injects one fault at a time, and only while two servers have all the data."""

    def __init__(self, servers: OurServers, rng: random.Random) -> None:
        self.servers, self.rng = servers, rng

    def inject(self) -> None:
        proxy = self.servers.cluster.proxy
        primary, backup = settled(self.servers)
        destination = self.rng.choice(("*", *SERVERS))
        proxy.set_message_faults(
            "*",
            destination,
            self.rng.choice((MESSAGE_FAULTS, LABS_2012, LABRPC_UNRELIABLE, NO_FAULTS)),
        )
        name = self.rng.choice((primary, backup, *SERVERS))
        self.rng.choice((self.kill, self.restart, self.pause, self.cut, self.cut))(name)
        if self.rng.random() < 0.5:
            proxy.set_message_faults("*", "*", NO_FAULTS)

    def kill(self, name: str) -> None:
        """Kill a server, and restart it after the view service has noticed."""
        self.servers.kill(name)
        self.wait()
        settled(self.servers)
        self.servers.start(name)

    def restart(self, name: str) -> None:
        """Restart a server, without its data, before the view service notices."""
        restart(self.servers, name)

    def pause(self, name: str) -> None:
        name = self.rng.choice((name, name, "views"))
        with self.servers.cluster.paused(name):
            self.wait()

    def cut(self, name: str) -> None:
        other = self.rng.choice([n for n in ("*", "views", "c0", *SERVERS) if n != name])
        for one, two in self.rng.choice(([(name, other)], [(other, name)], [(name, other)] * 2)):
            self.servers.cut(one, two)
        self.wait()
        self.servers.heal()

    def wait(self) -> None:
        """Wait for some ping intervals: sometimes long enough for a server to be dead."""
        pings(self.servers, "*", self.rng.choice((3, 10, 30)))


@pytest.mark.real_timeouts
@pytest.mark.parametrize("seed", range(ci_or_full(1, 40)))
def test_histories_under_faults_are_linearizable(
    servers: OurServers, request: pytest.FixtureRequest, seed: int
) -> None:
    """The history, with its unknown outcomes, is linearizable."""
    faults = RandomFaults(servers, random.Random(seed))
    for name in SERVERS:
        servers.start(name)
    clients = Clients(servers, seed)
    request.addfinalizer(clients.check)
    with running(*map(clients, range(3))):
        for _ in range(ci_or_full(4, 10)):
            faults.inject()
        servers.cluster.proxy.set_message_faults("*", "*", NO_FAULTS)
        primary, backup = settled(servers)
        # Paused, then killed: the outcome of requests in its sockets stays unknown.
        before = clients.unknown
        servers.pause(primary)
        eventually(lambda: clients.unknown > before, description="client timeouts")
        servers.kill(primary)
        settled(servers, backup)
        enough = clients.answered + 30
        eventually(lambda: clients.answered >= enough, description="clients to go on")
    with servers.clerk("last") as clerk:
        for key in KEYS:
            assert clients.execute(clerk.store, 3, GET, key)
