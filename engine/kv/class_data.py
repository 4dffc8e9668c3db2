"""Markers that identify the data of a replicated class (`engine.replicated`), so that the key/value
store can refuse to serve it.

    03 "class" JSON  log entry that binds a group to a class; it precedes all commands
    07 …             first chunk of a snapshot: the same binding. A restored backup lacks it
    08 …             next chunks: the object's state. The chunks of an empty store follow

`engine.replicated.state_machine` defines their contents.
"""

from __future__ import annotations

from engine.errors import RefusedError

CLASS_ENTRY = b"\x03class"
BINDING_CHUNK, OBJECT_CHUNK = b"\x07", b"\x08"
HALTED = "halted"
"""Name of the status value that is 1 after the replicas of a class were found to have different
states."""
NO_SNAPSHOTS = "snapshots_blocked"
"""Name of the status value that is 1 while a replicated class has state that a snapshot would lose,
so that no snapshot is taken."""


def not_a_store(subject: str = "This replica") -> RefusedError:
    """Return the error for finding the data of a replicated class instead of a key/value store."""
    return RefusedError(
        f"{subject} holds a replicated class, not a key/value store: start it with `engine raft "
        "up CLASS`, or with `engine kv serve --class CLASS`."
    )


def not_a_class(subject: str = "This replica") -> RefusedError:
    """Return the error for finding the data of a key/value store instead of a replicated class."""
    return RefusedError(
        f"{subject} holds a key/value store, not a replicated class: name another folder."
    )
