"""The file `class`, which marks a replica's folder as holding a replicated class instead of a
key/value store.

The file contains the JSON that binds the group to its class (`engine.kv.class_data`), so that a
replica with other code is refused before it starts. An empty file means that any class may take
over the data, as after restoring a backup.
"""

from __future__ import annotations

import os

from engine.kv.class_data import not_a_store

CLASS_FILE = "class"


def has_class_file(folder: str) -> bool:
    """Return whether the folder of a replica is marked as that of a replicated class."""
    return os.path.lexists(os.path.join(folder, CLASS_FILE))


def class_folders(cluster: str) -> list[str]:
    """Return the replica folders inside the folder `cluster` that are marked as holding a
    replicated class; [] if `cluster` cannot be listed."""
    try:
        folders = [os.path.join(cluster, name) for name in os.listdir(cluster) if name.isdecimal()]
    except OSError:
        return []
    return sorted(filter(has_class_file, folders))


def refuse_class_folder(cluster: str) -> None:
    """Raise RefusedError if the folder of a cluster holds a replicated class."""
    if class_folders(cluster):
        raise not_a_store(cluster)
