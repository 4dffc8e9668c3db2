"""Groups of real replicas (`engine kv serve` or `engine raft serve`) behind the fault proxy.

    with ReplicaGroup(folder, 5, seed=7, spares=1, power=True) as group:
        group.kill("n0", power=True)
        group.start("n0")
        group.replace("n1", "n5")

Members are called `n0`, `n1`, …, or have another `prefix` or `names`; their data directories are
on the same disk as `folder`. Admin clients connect to them directly. Traffic between members uses
the proxy, and so do clients that use `via`. The initial members know each other from the start;
`spares` directories exist for members that are added later. A removed member starts over, with a
new ID and an empty directory.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic
from typing import Any

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown
from engine.kv.admin.backup import StoreAdminClient
from engine.raft.membership import LEARNER
from engine.raft.messages import NO_QUORUM
from engine.replica.client import AdminClient
from engine.replica.client_messages import Status
from engine.storage.member_dir import create_member_dir, read_member_id
from engine.testing.chaos.descriptor_exhaustion import DescriptorExhaustion
from engine.testing.chaos.failpoints import FailpointControl
from engine.testing.chaos.instrumented_process import MAX_SECONDS
from engine.testing.chaos.keeper import Keeper
from engine.testing.chaos.power_loss.controller import Loss, PowerLoss
from engine.testing.chaos.process_cluster import Cluster
from engine.testing.chaos.proxy.client import Proxy
from engine.waiting import Deadline

ADMIN_SECONDS = 5.0
PROGRAM = "engine_cmd.main"
LOST_DISK_PROGRAM = "engine.testing.chaos.lost_disk"
MEMBER_CHANGE_SECONDS = 60.0
"""Time limit for a membership change."""
RESPONSE_SECONDS = 20.0
POLL_SECONDS = 0.02
MemberMap = dict[int, tuple[str, bool]]
"""Address for peers, and whether the member votes, by member ID."""


class ReplicaGroup(Closeable):
    """A group of `members` initial voters, and `spares` data directories for members added later.

    `verb` is `kv` or `raft`, and `flags` are passed to every `engine VERB serve`. `program`
    replaces `engine`, with `program_arguments` in front of the verb.

    With `power`, members lose what was not synced when they are killed with `power=True` (see
    `powers`). With `points`, failpoints can be armed while they run (see `controls`). With `trace`,
    their events are written to the files in `traces`.

    No process runs before `start`. The group is a context manager that ends all processes, and is
    not thread-safe. Several groups with different prefixes can share a `cluster`, which then ends
    the processes of all. Without one, the group creates its own `Cluster` from `seed`, `factor`,
    `max_seconds` and `keeper`.
    """

    def __init__(
        self,
        folder: Path,
        members: int,
        *,
        verb: str = "kv",
        seed: int = 0,
        spares: int = 0,
        flags: Sequence[str] = (),
        factor: float = 1,
        power: bool = False,
        points: bool = False,
        trace: bool = False,
        admin_seconds: float = ADMIN_SECONDS,
        program: str = PROGRAM,
        program_arguments: Sequence[str] = (),
        max_seconds: int = MAX_SECONDS,
        keeper: Keeper | None = None,
        cluster: Cluster | None = None,
        prefix: str = "n",
        names: Sequence[str] = (),
    ) -> None:
        self.folder, self.verb, self.flags, self.prefix = folder, verb, tuple(flags), prefix
        self.program, self.program_arguments = program, tuple(program_arguments)
        self.factor = factor
        self.admin_seconds = admin_seconds
        """Timeout of admin clients. They need one because a replica that a request has killed never
        responds."""
        self.powers: dict[str, PowerLoss] = {}
        self.controls: dict[str, FailpointControl] = {}
        self.traces: dict[str, str] = {}
        self.lost_bytes = 0
        """Number of unsynced bytes that were lost in power losses."""
        self.lost_disks: dict[str, int] = {}
        """Members that have lost their disk and are not replaced yet, with their old IDs."""
        self._admin_clients: dict[str, AdminClient] = {}
        self._owns_cluster = cluster is None
        if cluster is None:
            cluster = Cluster(
                folder, seed=seed, factor=factor, max_seconds=max_seconds, keeper=keeper
            )
        self.cluster = cluster
        self.names = list(names) or [f"{prefix}{number}" for number in range(members + spares)]
        self.founders = self.names[:members]
        try:
            self.ids = {name: create_member_dir(str(self.data_dir(name))) for name in self.names}
            self._initial_members = {name: self.ids[name] for name in self.founders}
            for number, name in enumerate(self.names):
                self.cluster.address(name)
                if power:
                    self.powers[name] = PowerLoss(self.data_dir(name), seed * 1000 + number)
                if points:
                    path = str(folder / f"{name}.points")
                    self.controls[name] = FailpointControl(path, create=True)
                if trace:
                    self.traces[name] = str(folder / f"{name}.trace")
        except BaseException:
            self.close()
            raise

    @property
    def proxy(self) -> Proxy:
        return self.cluster.proxy

    def __exit__(self, *error: object) -> None:
        self.close()
        if self._owns_cluster:
            self.cluster.__exit__(*error)

    def close(self) -> None:
        """Kill and reap all processes; a second call does nothing."""
        self.close_admin_connections()
        if self._owns_cluster:
            self.cluster.close()
        for opened in (*self.powers.values(), *self.controls.values()):
            opened.close()

    # --- processes -------------------------------------------------------------------------------

    def data_dir(self, name: str) -> Path:
        return self.folder / name

    def start(self, name: str, *, in_place_of: str = "", **options: Any) -> None:
        """Start or restart a member. The option `flags` adds command-line flags, and other
        `options` are passed to `Cluster.start`.

        `in_place_of` names another member. The process then runs under that member's name and
        addresses, but with the data directory of `name`.
        """
        place = in_place_of or name
        initial_members = self._initial_members.items()
        initial = ",".join(f"{number}={self.cluster.address(n)}" for n, number in initial_members)
        self.close_admin_connections(name)
        options.setdefault("power", self.powers.get(name))
        options.setdefault("program", self.program)
        recovery: tuple[str, ...] = ()
        if name in self.lost_disks:
            others = [self.cluster.address(other) for other in self.names if other != name]
            recovery = self.cluster.address(name), ",".join(others), options["program"]
            options["program"] = LOST_DISK_PROGRAM
        if name in self.controls:
            options["kill_at"] = [*options.get("kill_at", ()), f"@{self.controls[name].path}"]
        extra_flags = options.pop("flags", ())
        if name in self.traces:
            extra_flags = (*extra_flags, "--trace", self.traces[name])
        self.cluster.start(
            place,
            *recovery,
            *self.program_arguments,
            self.verb,
            "serve",
            f"--dir={self.data_dir(name)}",
            f"--initial={initial if self._initial_members.get(name) == self.ids[name] else ''}",
            f"--clients={self.client_address(place)}",
            f"--admin={self.admin_address(place)}",
            *self.flags,
            *extra_flags,
            **options,
        )

    def start_all(self, names: Sequence[str]) -> dict[str, str]:
        """Start members in parallel, and wait until each serves or fails. Return the error message
        of each member that failed, by name."""
        for name in names:
            self.start(name, wait=False)
        failed = {}
        for name in names:
            try:
                self.cluster.await_start(name)
            except ConnectionFailed as error:
                failed[name] = str(error)
        return failed

    def kill(self, *names: str, power: bool = False) -> list[Loss]:
        """Kill members with SIGKILL; with `power`, discard what was not synced, and return the
        losses.

        Members that have already exited are treated in the same way.
        """
        for name in names:
            self.close_admin_connections(name)
            self.cluster.node(name).process.kill()  # kill all before waiting for any
        for name in names:
            self.cluster.kill(name)
        powers = [self.powers[name] for name in names] if power else []
        # A process that was killed before its first instruction has no journal.
        losses = [one.apply() for one in powers if one.process_count]
        self.lost_bytes += sum(loss.bytes_lost for loss in losses)
        return losses

    def running(self) -> list[str]:
        started = filter(self.cluster.was_started, self.names)
        return [name for name in started if self.cluster.node(name).running]

    # --- clients and status ----------------------------------------------------------------------

    def client_address(self, name: str) -> str:
        """Return the address of a member for clients."""
        return f"{self.cluster.address(name)}.c"

    def admin_address(self, name: str) -> str:
        """Return the address of a member for operators."""
        return f"{self.cluster.address(name)}.a"

    def admin_addresses(self) -> list[str]:
        """Return the addresses of the initial members for operators."""
        return [*map(self.admin_address, self.founders)]

    def via(self, client: str) -> dict[str, str]:
        """Return the proxy addresses through which a client of this name reaches all members."""
        addresses = [(name, self.client_address(name)) for name in self.names]
        return {address: self.proxy.link(client, name, address) for name, address in addresses}

    def admin_client(self, name: str) -> AdminClient:
        """Return a member's admin client, which is created on first use and closed when the member
        is killed. Use it from one thread only."""
        if name not in self._admin_clients:
            kind = StoreAdminClient if self.verb == "kv" else AdminClient
            self._admin_clients[name] = kind(self.admin_address(name), timeout=self.admin_seconds)
        return self._admin_clients[name]

    def close_admin_connections(self, *names: str) -> None:
        """Close the admin clients of these members, or of all."""
        for name in names or list(self._admin_clients):
            admin = self._admin_clients.pop(name, None)
            if admin is not None:
                admin.close()

    def status(self, name: str) -> Status | None:
        """Return a member's status; None if it does not respond."""
        try:
            return self.admin_client(name).status()
        except ConnectionFailed, OutcomeUnknown:
            self.close_admin_connections(name)
            return None

    def statuses(self, names: Sequence[str] = ()) -> dict[str, Status]:
        """Return the statuses of these members, by default of all running ones. Members that do not
        respond are left out."""
        statuses = {name: self.status(name) for name in names or self.running()}
        return {name: status for name, status in statuses.items() if status is not None}

    def take_snapshot(self, name: str, notes: list[str]) -> None:
        """Ask a member of a store to take a snapshot. If it does not, append the reason to
        `notes`."""
        admin = self.admin_client(name)
        try:
            if isinstance(admin, StoreAdminClient):
                admin.take_snapshot()
        except EngineError as error:  # there was nothing new, or another snapshot was faster
            notes.append(str(error))
            self.close_admin_connections(name)

    def exhaust_descriptors(self, name: str) -> DescriptorExhaustion:
        """Use up a member's file descriptors with idle connections, until the result is closed.

        Raises EngineError if the member stops answering clients that were connected before.
        """
        self._await_response(name)
        exhaustion = DescriptorExhaustion(
            self.cluster.node(name).process, self.client_address(name).removeprefix("ipc://")
        )
        try:
            exhaustion.open()
            self._await_response(name)
        except BaseException:
            exhaustion.close()
            raise
        return exhaustion

    def _await_response(self, name: str) -> None:
        """Wait until a member responds on its open connection, or has exited. Raises
        EngineError."""
        admin = self.admin_client(name)
        deadline = monotonic() + RESPONSE_SECONDS * self.factor
        while self.cluster.node(name).running:
            try:
                admin.status()
                return
            except EngineError as error:
                if monotonic() > deadline:
                    reason = f"{name} does not answer a connected client: {error}"
                    raise EngineError(reason) from error

    def current_leader(self, among: Sequence[str] = ()) -> str:
        """Return the member that claims to lead with the highest term; "" if none claims to."""
        leaders = [(s.term, name) for name, s in self.statuses(among).items() if s.role == "leader"]
        return max(leaders, default=(0, ""))[1]

    # --- members ---------------------------------------------------------------------------------

    def add(self, name: str) -> None:
        """Add a new member, and return once it votes. Raises EngineError."""
        self.start(name)
        address = self.cluster.address(name)
        self.change_members(lambda members: members.update({self.ids[name]: (address, True)}))
        self._await_membership(self.ids[name], votes=True)

    def remove(self, name: str) -> None:
        """Remove a member and its data directory; its name can be added again. Raises
        EngineError."""
        number = self.ids[name]
        self.change_members(lambda members: members.pop(number, None))
        self._await_membership(number, votes=False)
        self.reset(name)

    def replace(self, name: str, other: str) -> None:
        """Add `other` and remove `name`, which may be dead. Raises EngineError."""
        self.add(other)
        self.remove(name)

    def reset(self, name: str) -> None:
        """Kill a member, remove its data directory, and create a new one for the next use of its
        name."""
        if self.cluster.was_started(name):
            self.kill(name)
        if name in self.powers:
            self.powers[name].mark_durable()
        shutil.rmtree(self.data_dir(name))
        self.ids[name] = create_member_dir(str(self.data_dir(name)))

    def replace_folder(self, name: str, folder: Path) -> None:
        """Replace the data directory of a stopped member by `folder`, and adopt the member ID that
        is stored there."""
        shutil.rmtree(self.data_dir(name))
        self.ids[name] = read_member_id(str(folder.rename(self.data_dir(name))))

    def lose_disks(self, *names: str) -> None:
        """Kill members and remove their data directories.

        Each starts again with a new ID, and the leader replaces the old member by the new one.
        """
        self.kill(*names)
        for name in names:
            self.lost_disks.setdefault(name, self.ids[name])
            self.reset(name)

    def await_disk_recovery(self) -> None:
        """Wait until each member that lost its disk has been replaced by a new voter. Raises
        EngineError after a timeout."""
        for name, old_id in self.lost_disks.items():
            self._await_membership(self.ids[name], votes=True)
            self._await_membership(old_id, votes=False)
        self.lost_disks.clear()

    def change_members(self, change: Callable[[MemberMap], Any]) -> None:
        """Change the membership, and retry while another change is in progress or the leader
        changes."""
        deadline = Deadline(MEMBER_CHANGE_SECONDS * self.factor, POLL_SECONDS)
        while True:
            try:
                self.request_member_change(change)
                return
            except EngineError as error:
                self._retry_until(deadline, f"the members cannot be changed: {error}")

    def request_member_change(self, change: Callable[[MemberMap], Any]) -> None:
        """Request a membership change once.

        Raises RefusedError if the leader refuses, or another EngineError.
        """
        leader = self.current_leader()
        status = self.status(leader) if leader else None
        if status is None:
            raise ConnectionFailed("there is no leader")
        members = {member.id: (member.address, member.role != LEARNER) for member in status.seats}
        change(members)
        request = [(number, *member) for number, member in members.items()]
        try:
            self.admin_client(leader).change_members(request)
        except EngineError:
            self.close_admin_connections(leader)
            raise

    def expect_removal_refused(self, name: str) -> str:
        """Ask the leader to remove a member although that would leave too few running voters, and
        return the text of its refusal.

        Raises EngineError if the leader agrees.
        """
        number = self.ids[name]
        deadline = Deadline(MEMBER_CHANGE_SECONDS * self.factor, POLL_SECONDS)
        while True:
            try:
                self.request_member_change(lambda members: members.pop(number))
            except EngineError as error:
                if NO_QUORUM in str(error):
                    return str(error)
                # The leader has changed, did not respond in time, or is busy with another change.
                self._retry_until(deadline, f"the leader has not refused to remove {name}: {error}")
            except KeyError:
                break  # a request without a response was executed
            else:
                break
        raise EngineError(f"The leader agreed to remove {name}, though too few others run.")

    def _await_membership(self, number: int, *, votes: bool) -> None:
        deadline = Deadline(MEMBER_CHANGE_SECONDS * self.factor, POLL_SECONDS)
        while True:
            leader = self.current_leader()
            status = self.status(leader) if leader else None
            if status is not None and not status.joint:
                roles = {member.id: member.role for member in status.seats}
                if roles.get(number) == "voter" if votes else number not in roles:
                    return
            state = "does not vote" if votes else "is still a member"
            self._retry_until(deadline, f"member {number} {state}")

    def _retry_until(self, deadline: Deadline, reason: str) -> None:
        if not deadline.wait():
            raise EngineError(f"After {deadline.timeout:.0f} s {reason.rstrip('.')}.")
