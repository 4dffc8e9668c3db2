"""Start of a sharded store on this machine. The controller and each group are started if they are
intact; for the others, the problem is reported."""

from __future__ import annotations

from collections.abc import Iterable

from engine.errors import (
    ConnectionFailed,
    EngineError,
    NotFoundError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
)
from engine.kv.admin.supervisor import replace_advice
from engine.kv.cluster_config import create_directory, has_log, lost_data, read_cluster
from engine.kv.part_list import JOINING, NEW, READY, REMOVED, Part, edit_parts
from engine.kv.sharding import ShardConfiguration
from engine.kv.store_parts import CONTROLLER, part_name
from engine.shards.admin.overview import refusal_text, survey
from engine.shards.deployments import local_store
from engine.shards.deployments.store_folders import (
    folder_problem,
    group_numbers,
    has_cluster,
    is_partly_restored,
    is_sharded,
    list_parts,
    part_folder,
)
from engine.shards.deployments.store_process import StoreProcess
from engine.terminal import quote_path

GROUPS = 2
CONTROLLERS_MAX = 3


class StoreStart:
    """Start of the groups and the shard controller of a sharded store in a folder.

    `replica_count` is the number of replicas for new groups. `flags_of` returns additional `engine
    kv up` flags for a group or the controller. If `parent` is a pid, everything stops when that
    process exits.
    """

    def __init__(
        self, folder: str, replica_count: int, flags_of: local_store.FlagsOf, parent: int
    ) -> None:
        self._folder, self._replica_count = folder, replica_count
        self._flags_of, self._parent = flags_of, parent
        self._store = local_store.LocalDeployment(folder)
        self.processes: dict[int, StoreProcess] = {}
        """Processes of the groups and the controller that are serving, by number."""
        self.problems: dict[int, EngineError] = {}
        """Error of each group, or of the controller, that failed to start or does not work, by
        number."""

    def run(
        self, group_count: int | None, shard_count: int | None, default_shards: int
    ) -> ShardConfiguration | None:
        """Start the store, first creating it or further groups if they are missing. Return the
        newest configuration; None if neither the controller nor a group knows one.

        Raises EngineError if nothing could be started, or if a new store could not be started
        completely. Whatever this call has started is then stopped again.
        """
        folder = self._folder
        if is_partly_restored(folder):
            raise ConnectionFailed(
                f"{folder} has no cluster.json, since a restore was interrupted: restore into a "
                "new folder."
            )
        local_store.check_running_releases(folder)
        if not is_sharded(folder):
            self._enter_new_store(group_count, shard_count or default_shards)
        elif group_count is not None and group_count < (count := len(group_numbers(folder))):
            raise UsageError(
                f"{folder} has {count} groups: let one leave with `engine shards leave`."
            )
        try:
            self._start_existing()
            configuration = None
            if CONTROLLER in self.processes:
                configuration = self._set_up(group_count or 0, shard_count, default_shards)
            return self._check_groups(configuration)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the groups and the controller that this object started.

        All are signalled at the same time, because a Redis gateway that stops may still need the
        other groups, to confirm that popped elements have reached their clients.
        """
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            process.wait()

    def errors(self, configuration: ShardConfiguration | None) -> list[EngineError]:
        """Return the errors of the groups and the controller that failed to start. Groups that have
        left and hold no shard are ignored."""
        unneeded = self._unneeded(configuration)
        return [error for part, error in sorted(self.problems.items()) if part not in unneeded]

    def warnings(self, configuration: ShardConfiguration | None) -> list[str]:
        """Return warnings about problems that do not stop the store: a group that has left and did
        not start, or a single replica that has lost its data."""
        paths = {part: part_folder(self._folder, part) for part in self.processes}
        return [
            f"Group {group} has left and does not run: remove it with `engine shards remove "
            f"{group:d} --cluster {quote_path(self._folder)}`."
            for group in self._unneeded(configuration)
        ] + [
            f"Replica {replica.id} of {part_name(part)} is not started, since {loss}: put it back, "
            f"or {replace_advice(path, replica.id)}."
            for part, path in paths.items()
            for replica in read_cluster(path)[0]
            if (loss := lost_data(replica))
        ]

    def _unneeded(self, configuration: ShardConfiguration | None) -> list[int]:
        """Return the groups whose failure to start does not matter, because they have left the
        configuration and hold no shard."""
        if configuration is None:
            return []
        others = {CONTROLLER, *configuration.groups, *local_store.unfinished_groups(self._folder)}
        left = sorted(self.problems.keys() - others)
        faults = survey(self._store).faults if left else {}
        return [group for group in left if group not in faults]

    def _enter_new_store(self, group_count: int | None, shard_count: int) -> None:
        """Write `parts.json`, the list of the groups and the controller, for a store that is new or
        not sharded yet."""
        folder, new = self._folder, Part(NEW, replicas=self._replica_count)
        exists = has_cluster(folder)
        groups = range(1, (group_count or (1 if exists else GROUPS)) + 1)
        for part in (*groups, CONTROLLER):
            self._flags_of(part)  # refuses invalid flags before anything is written
        replicas = read_cluster(folder)[0] if exists else []
        first = Part(JOINING, replicas[0].sockets) if any(map(has_log, replicas)) else new
        create_directory(folder)
        with edit_parts(folder, shard_count) as parts:
            if not parts:
                parts |= {**dict.fromkeys((CONTROLLER, *groups), new), 1: first}

    def _start_existing(self) -> None:
        """Start the controller and the groups that have joined or begun to join. In a store that is
        still being set up, start the new groups too."""
        folder = self._folder
        if local_store.has_unverified_parts(folder):
            self._start([CONTROLLER])
            if CONTROLLER in self.processes:
                try:
                    local_store.verify_folders(folder)
                except EngineError as error:
                    self.problems[CONTROLLER] = error
                    self.processes.pop(CONTROLLER).stop()
        parts = list_parts(folder)
        skipped = (REMOVED,) if self._is_new() else (REMOVED, NEW)
        self._start([number for number, part in parts.items() if part.state not in skipped])
        self._check_started()

    def _is_new(self) -> bool:
        return list_parts(self._folder)[CONTROLLER].state in (NEW, JOINING)

    def _check_started(self) -> None:
        if self.problems and (not self.processes or self._is_new()):
            raise self.problems[min(self.problems, key=lambda part: (part == CONTROLLER, part))]

    def _start(self, numbers: Iterable[int]) -> None:
        """Start the groups or the controller with these numbers, skipping any that were tried
        before, and wait until each one serves or has failed."""
        folder, parts = self._folder, list_parts(self._folder)
        flags = {n: self._flags_of(n) for n in numbers if n not in self.processes | self.problems}
        started = []
        for part in flags:
            count = parts[part].replicas or self._replica_count
            count = min(count, CONTROLLERS_MAX) if part == CONTROLLER else count
            try:
                if problem := folder_problem(folder, part):
                    raise RefusedError(problem)
                path = part_folder(folder, part)
                self.processes[part] = StoreProcess(path, count, flags[part], self._parent)
                started.append(part)
            except EngineError as error:
                self.problems[part] = error
        for part in started:
            try:
                self.processes[part].wait_until_serving(part_name(part).capitalize())
            except ConnectionFailed as error:
                self.problems[part] = error
                self.processes.pop(part).stop()

    def _set_up(
        self, group_count: int, shard_count: int | None, default_shards: int
    ) -> ShardConfiguration | None:
        """Add groups until the store has `group_count`, start the new ones and let them join.
        Return the newest configuration.

        If the controller or a new group does not answer, record that in `problems` and return None,
        so that the existing groups can still serve. In a store that is being created, raise the
        error instead.
        """
        folder = self._folder
        try:
            for _ in range(group_count - len(group_numbers(folder))):
                local_store.reserve_group(folder, self._replica_count, self._flags_of)
            self._start(local_store.unfinished_groups(folder))
            return local_store.set_up_sharding(folder, shard_count, default_shards)
        except (ConnectionFailed, OutcomeUnknown, NotFoundError) as error:
            if list_parts(folder)[1].state not in (READY, REMOVED):
                raise
            text = f"The shard controller or a new group does not answer: {error}"
            self.problems[CONTROLLER] = ConnectionFailed(text)
            return None

    def _check_groups(self, configuration: ShardConfiguration | None) -> ShardConfiguration | None:
        """Add to `problems` the groups that the controller refuses, and the groups that are in the
        configuration but were not started, for example because their folder is missing. Return the
        newest configuration."""
        known = [] if configuration is None else [configuration]
        for group, report in self._store.group_reports().items():
            if report is not None:
                known += [report.configuration] if report.configuration else []
                if report.refusal:
                    self.problems.setdefault(group, RefusedError(refusal_text(group, report)))
        newest = max(known, key=lambda one: one.number, default=None)
        if newest is None:
            return None
        for group in newest.groups.keys() - self.processes.keys():
            self.problems.setdefault(group, RefusedError(self._store.known_problem(group)))
        return newest
