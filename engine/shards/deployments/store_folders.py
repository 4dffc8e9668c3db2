"""Folders of a sharded store on this machine, and checks that each one holds the right data.

    DIR/                group 1: a store of `engine kv up`
      shards/
        parts.json      the list of groups and their states (`engine.kv.part_list`)
        controllers/    the store of the shard controller
        2/ 3/ …         the other groups
        supervisor/     lock, log and record of the process that restarts parts

Each group and the controller (the *parts* of the store) is a store of its own, with its own
supervisor. So an unsharded store can become sharded without being moved, and clients keep using the
same folder name.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from engine.errors import EngineError, NotFoundError
from engine.kv.admin.supervisor_record import RECORD_FILE
from engine.kv.cluster_config import (
    DirectoryIdentity,
    ReplicaInfo,
    check_copy,
    further_groups,
    has_log,
    is_marked_as_sharded,
    lost_data,
    read_cluster,
)
from engine.kv.part_list import (
    JOINING,
    NEW,
    READY,
    REMOVED,
    UNVERIFIED,
    Part,
    edit_parts,
    part_list_path,
    read_part_list,
)
from engine.kv.sharding import GroupEndpoints
from engine.kv.socket_directory import SPARE
from engine.kv.store_parts import CONTROLLER, part_name
from engine.terminal import quote_path

CONTROLLERS = "controllers"


def controllers_folder(folder: str) -> str:
    return os.path.join(folder, "shards", CONTROLLERS)


def supervisor_folder(folder: str) -> str:
    return os.path.join(folder, "shards", "supervisor")


def group_folder(folder: str, group: int) -> str:
    """Return the folder of a group."""
    return folder if group == 1 else os.path.join(folder, "shards", str(group))


def part_folder(folder: str, part: int) -> str:
    """Return the folder of a group or of the controller."""
    return controllers_folder(folder) if part == CONTROLLER else group_folder(folder, part)


def has_cluster(path: str) -> bool:
    return os.path.exists(os.path.join(path, "cluster.json"))


def locate_part(path: str) -> tuple[str, int] | None:
    """If `path` is the folder of a group or of a shard controller, return the folder of the whole
    store and the group's number (or `CONTROLLER`); otherwise None. This works even if some of the
    store's folders are empty."""
    parent, name = os.path.split(os.path.abspath(path))
    store, shards = os.path.split(parent)
    is_part_name = name == CONTROLLERS or (name.isdecimal() and int(name) > 1)
    if shards == "shards" and is_part_name and _has_parts(store):
        return store, CONTROLLER if name == CONTROLLERS else int(name)
    return (path, 1) if _has_parts(path) else None


def _has_parts(folder: str) -> bool:
    """Return whether a folder contains any files of a sharded store, other than those of an
    interrupted restore."""
    return not is_partly_restored(folder) and (
        os.path.exists(part_list_path(folder))
        or has_cluster(controllers_folder(folder))
        or _has_marked_group(folder)
    )


def _has_marked_group(folder: str) -> bool:
    # A folder with parts of its own is another store, which happens to be named like a group.
    return is_marked_as_sharded(folder) or any(
        is_marked_as_sharded(path) and not os.path.isdir(os.path.join(path, "shards"))
        for path in further_groups(folder).values()
    )


def is_sharded(folder: str) -> bool:
    """Return whether a folder is that of a whole sharded store."""
    return locate_part(folder) == (folder, 1)


def is_partly_restored(folder: str) -> bool:
    """Return whether a restore into this folder was interrupted: group 1 has never been started,
    and it lacks `cluster.json`, which a restore writes last."""
    if has_cluster(folder) or not is_marked_as_sharded(folder):
        return False
    has_run = any(name.endswith(".log") for name in os.listdir(folder))
    return not has_run and not os.path.exists(part_list_path(folder))


def list_parts(folder: str) -> dict[int, Part]:
    """Return the state of the controller and of each group of a sharded store, by ascending number.
    Groups that have a folder but are missing from `parts.json` are included. Raises EngineError."""
    has_served = _has_marked_group(folder) or is_marked_as_sharded(controllers_folder(folder))
    unlisted = Part(UNVERIFIED if has_served else NEW)
    found = dict.fromkeys((CONTROLLER, 1, *further_groups(folder)), unlisted)
    return dict(sorted((found | read_part_list(folder).parts).items()))


def group_numbers(folder: str) -> list[int]:
    """Return the numbers of the groups of the store in `folder`, except removed ones; [1] for an
    unsharded store. Raises NotFoundError if there is no store."""
    if is_sharded(folder):
        parts = list_parts(folder).items()
        return [number for number, part in parts if number != CONTROLLER and part.state != REMOVED]
    if not has_cluster(folder):
        raise NotFoundError(
            f"{folder} has no store: create one with `engine shards up --dir {quote_path(folder)}`."
        )
    return [1]


def record_part(folder: str, part: int, state: str = READY) -> None:
    """Record in `parts.json` that the current folder of a group or of the controller holds its real
    data, so that any other data in that place is refused later. Raises EngineError."""
    sockets = read_cluster(part_folder(folder, part))[0][0].sockets
    with edit_parts(folder) as parts:
        parts[part] = Part(state, sockets)


# --- checks ---------------------------------------------------------------------------------------


def folder_problem(folder: str, part: int) -> str:
    """Return an error message with a remedy if the folder of a group or of the controller must not
    be started; "" if it is intact. Raises EngineError if `parts.json` is damaged."""
    path, parts = part_folder(folder, part), list_parts(folder)
    parts.setdefault(part, Part(UNVERIFIED))
    if parts[part].state == REMOVED:
        return f"Group {part} was removed from {folder}: `engine shards join` creates a new group."
    try:
        fault = _find_fault(folder, part, parts)
        if not fault:
            check_copy(path)
            return ""
    except EngineError as error:
        return str(error)
    moves = {owner: at for owner, at in misplaced_parts(folder).items() if part in (owner, at)}
    advice = move_back(folder, moves) if moves else remedy(folder, part)
    return f"The folder of {part_name(part)}, {path}, {fault}: {advice}."


def misplaced_parts(folder: str) -> dict[int, int]:
    """Find the groups, or the controller, whose data lies in the folder of another one. Return a
    map from the number of each to the number whose folder holds its data. Raises EngineError if
    `parts.json` is damaged."""
    parts = list_parts(folder)
    owners = {}
    for place in parts:
        with suppress(EngineError):  # `folder_problem` reports it
            owners[place] = _data_owner(folder, place, parts)
    return {
        owner: place
        for place, owner in owners.items()
        if owner is not None and owner in parts and parts[owner].state not in (NEW, REMOVED)
        if owners.get(owner) != owner
    }


def move_back(folder: str, misplaced: Mapping[int, int]) -> str:
    """Return instructions for the operator to move data that lies in the wrong group's folder back.
    `misplaced` is a result of `misplaced_parts`."""
    moves = [
        f"of {part_name(part)} from {part_folder(folder, place)} to {part_folder(folder, part)}"
        for part, place in sorted(misplaced.items())
    ]
    return f"move back the files {', and those '.join(moves)}"


def remedy(folder: str, part: int) -> str:
    """Return advice for the operator when the folder of a group or of the controller is lost."""
    if part == CONTROLLER:
        command = f"engine shards rebuild-controller --cluster {quote_path(folder)}"
        return f"put the right one back, or run `{command}`"
    return (
        f"put the right one back, or run `engine shards restore FILE --group {part:d} --cluster "
        f"{quote_path(folder)}`; if the group holds no shards, run `engine shards remove {part:d} "
        f"--cluster {quote_path(folder)}`"
    )


def _find_fault(folder: str, part: int, parts: Mapping[int, Part]) -> str:
    """Return what is wrong with the folder of a group or of the controller, as words that continue
    "The folder …", such as "is missing". Return "" if nothing is wrong."""
    path, state = part_folder(folder, part), parts[part].state
    is_marked = is_marked_as_sharded(path)
    if state == NEW:
        return "has a part of another store" if is_marked else ""
    if not os.path.isdir(path):
        return "is missing"
    if not has_cluster(path):
        return "has no cluster.json" if _has_files(path) else "is empty"
    if (owner := _data_owner(folder, part, parts)) != part:
        name = "another store, or data that was replaced" if owner is None else part_name(owner)
        return f"has the data of {name}"
    if not is_marked and state != JOINING:
        return "has a store that is not sharded"
    replicas, _ = read_cluster(path)
    lost = [replica for replica in replicas if lost_data(replica)]
    if not any(map(has_log, replicas)):
        return "has lost the data of all replicas"
    if 2 * len(lost) >= len(replicas):
        return f"has lost the data of {len(lost)} of {len(replicas)} replicas"
    return ""


def _data_owner(folder: str, place: int, parts: Mapping[int, Part]) -> int | None:
    """Return the number of the group or controller whose data lies in the folder meant for number
    `place`. Return None if the data belongs to another store, or has been replaced. Raises
    EngineError if the folder has no readable cluster.json."""
    replicas, home = read_cluster(part_folder(folder, place))
    for part in (place, *parts):
        if parts[part].sockets and replicas[0].has_used(parts[part].sockets):
            return part
    if parts[place].sockets:
        return None
    former = None if place == 1 else _former_part(home)
    return place if former is None else former


def _has_files(path: str) -> bool:
    """Return whether a folder contains any real files. Those that a newly formatted volume or a
    refused start leaves behind, such as `lost+found` and `up.log`, do not count."""
    try:
        names = set(os.listdir(path))
        return bool(
            names - {"shards", "lock", "up.log", "up.log.1", "lost+found", SPARE, RECORD_FILE}
        )
    except OSError:
        return True


def _former_part(home: DirectoryIdentity | None) -> int | None:
    """Return the group number, or `CONTROLLER`, that a folder was used for at its last start,
    judging by the path that it had then (`home`). Return None if that path is unknown or was not
    inside `shards/`, as is the case for group 1."""
    parent, name = os.path.split(home.path if home else "")
    if os.path.basename(parent) != "shards":
        return None
    return int(name) if name.isdecimal() else {CONTROLLERS: CONTROLLER}.get(name)


# --- unverified folders ---------------------------------------------------------------------------


def restart_set_up(folder: str) -> bool:
    """Reset all groups to the state `NEW` in the store's list of groups, so that an interrupted
    set-up, which left the controller without a configuration, starts over. If one of them has
    already been converted into a group of a sharded store, change nothing. Return whether they were
    reset."""
    if _has_marked_group(folder):
        return False
    with edit_parts(folder) as parts:
        parts |= dict.fromkeys(list_parts(folder), Part(NEW))
    record_part(folder, CONTROLLER, JOINING)
    return True


def verify_parts(folder: str, known: Mapping[int, GroupEndpoints], configuration: int) -> bool:
    """Add missing entries to `parts.json`, the store's list of groups, from the shard controller's
    records: `known` has all groups that have ever joined, and `configuration` is the number of the
    newest configuration.

    Return False, and change nothing, if the controller seems to belong to another store:
    `parts.json` does not list the controller, and the controller knows none of the groups in the
    folder.
    """
    listed = list_parts(folder)
    sockets = {group: _socket_folder(endpoints) for group, endpoints in known.items()}
    present = {group: _first_replica(group_folder(folder, group)) for group in listed if group}
    marked = [one for n, one in present.items() if is_marked_as_sharded(group_folder(folder, n))]
    if listed[CONTROLLER].state == UNVERIFIED:
        if any(marked) and not any(
            one.has_used(name) for one in marked if one for name in sockets.values()
        ):
            return False
        record_part(folder, CONTROLLER)
    with edit_parts(folder) as parts:
        for group in (present.keys() | known.keys()) - parts.keys():
            path, replica = group_folder(folder, group), present.get(group)
            is_marked = is_marked_as_sharded(path)
            if group in known:
                # Release 0.2 marked a group after it had joined.
                is_own = replica is not None and replica.has_used(sockets[group])
                is_joining = is_own and not is_marked and (group > 1 or configuration == 0)
                parts[group] = Part(JOINING if is_joining else READY, sockets[group])
            elif replica and is_marked and _was_started_here(path):
                parts[group] = Part(READY, replica.sockets)
            else:
                parts[group] = Part(NEW)
    return True


def _socket_folder(endpoints: GroupEndpoints) -> str:
    return os.path.dirname(endpoints.clients[0].removeprefix("ipc://"))


def _first_replica(path: str) -> ReplicaInfo | None:
    with suppress(EngineError):  # `folder_problem` reports it
        return read_cluster(path)[0][0]
    return None


def _was_started_here(path: str) -> bool:
    home = read_cluster(path)[1]
    return home is not None and home.path == os.path.abspath(path)
