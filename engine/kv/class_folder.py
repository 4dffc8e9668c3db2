"""File `class`, which marks the folder of a replica as that of a replicated class.

It has the JSON of the group's binding (`engine.kv.class_data`), so that other code is refused
before it starts. It is empty while any class may take the data over, as in a restored backup.
"""

from __future__ import annotations

import os

from engine.kv.class_data import not_a_store

CLASS_FILE = "class"


def has_class_file(folder: str) -> bool:
    """Return whether the folder of a replica is marked as that of a replicated class."""
    return os.path.lexists(os.path.join(folder, CLASS_FILE))


def class_folders(cluster: str) -> list[str]:
    """Return the marked folders of the replicas in the folder of a cluster, if there is one."""
    try:
        folders = [os.path.join(cluster, name) for name in os.listdir(cluster) if name.isdecimal()]
    except OSError:
        return []
    return sorted(filter(has_class_file, folders))


def refuse_class_folder(cluster: str) -> None:
    """Raise RefusedError if the folder of a cluster holds a replicated class."""
    if class_folders(cluster):
        raise not_a_store(cluster)
