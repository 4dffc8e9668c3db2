"""Permissions of files with secrets or data: which ones are safe, and how to make files private.

A file is safe if only this user and root have access. Its group may have access too if that is a
*private group*: this process is in it, and no other account. Kubernetes gives volumes and secrets
to such a group (`fsGroup`), with root as their owner.
"""

from __future__ import annotations

import os
import stat

from engine.terminal import quote_path

LOST_AND_FOUND = "lost+found"
"""Name of the folder that every new ext4 file system has. The root of a fresh volume counts as
empty despite it."""
ACCESS, WRITE = stat.S_IRWXG | stat.S_IRWXO, stat.S_IWGRP | stat.S_IWOTH


def has_trusted_owner(status: os.stat_result) -> bool:
    """Return whether a file belongs to this user or to root."""
    return status.st_uid in (os.geteuid(), 0)


def others_may(status: os.stat_result, bits: int) -> bool:
    """Return whether a file's mode gives other users any of the permission `bits`, which are
    `ACCESS` or `WRITE`. A group with no members but this user and root does not count as other
    users."""
    granted = status.st_mode & bits
    return bool(granted & stat.S_IRWXO or (granted and not _is_private_group(status.st_gid)))


def _is_private_group(group: int) -> bool:
    import grp
    import pwd

    if group != os.getegid() and group not in os.getgroups():
        return False
    try:
        members = set(grp.getgrgid(group).gr_mem)
    except KeyError:
        members = set()
    accounts = pwd.getpwall()
    members |= {account.pw_name for account in accounts if account.pw_gid == group}
    try:
        own = pwd.getpwuid(os.geteuid())
    except KeyError:  # usual in a container
        return members <= {"root"}
    # A directory service that does not list this account hides the group's members too.
    return own in accounts and members <= {own.pw_name, "root"}


def is_read_only_mount(path: str) -> bool:
    """Return whether no user can change anything at a path, regardless of its mode."""
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def chmod_advice(path: str, mode: int) -> str:
    """Return advice for an error message on how to give a file the safe `mode`, written as for
    chmod (600). On a read-only mount, the advice is how to mount the Kubernetes secret instead."""
    if is_read_only_mount(path):
        return "mount it with the mode 0440 (`defaultMode`) and a group of its own (`fsGroup`)"
    return f"run `chmod {mode:d} {quote_path(path)}`"


def make_private(folder: str) -> None:
    """Set a folder's mode to 0700. Raises OSError.

    A folder that belongs to root, such as the top of a mounted volume, is left as it is if this
    process is not root and other users cannot write to it.
    """
    status = os.stat(folder)
    if os.geteuid() == 0 or status.st_uid != 0 or others_may(status, WRITE):
        os.chmod(folder, 0o700)


def open_private(path: str, flags: int) -> int:
    """Open a file so that only this user can access it, and return the descriptor. An existing file
    of this user gets the mode 0600 too. Pass this function to `open` as `opener`."""
    descriptor = os.open(path, flags, 0o600)
    try:
        status = os.fstat(descriptor)
        is_own_file = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
        if is_own_file and others_may(status, ACCESS):
            os.fchmod(descriptor, 0o600)
    except PermissionError:
        return descriptor  # the file system has no modes
    return descriptor
