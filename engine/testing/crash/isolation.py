"""Mounts a copy over the user's folder in a private namespace, so that the original stays
untouched.

Where namespaces are forbidden, the folder is renamed for the time of the test instead.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Generator

from engine.errors import RefusedError
from engine.testing.crash.folders import is_within
from engine.testing.crash.system_calls import AT_FDCWD, NUMBERS, call_libc
from engine.testing.crash.tracer import EXECUTE, CallObserver, Observation, StoppedCall

NEW_MOUNTS, NEW_USER = 0x20000, 0x10000000
BIND, ALL_SLAVES = 0x1000, 0x84000
AT_SYMLINK_FOLLOW = 0x400


def unshare(namespace: int) -> None:
    """Enter a new namespace of the given kind. If that is not permitted, first enter a user
    namespace in which the user and group IDs stay the same. Raises OSError."""
    user, group = os.geteuid(), os.getegid()
    try:
        call_libc("unshare", namespace)
    except PermissionError:
        call_libc("unshare", NEW_USER | namespace)
        maps = {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}
        for name, text in maps.items():
            with open(f"/proc/self/{name}", "wb", buffering=0) as file:
                file.write(text.encode())


def mount_privately(copy: str, folder: str) -> None:
    """Let this process and its descendants find `copy` at the path `folder`. Raises OSError."""
    unshare(NEW_MOUNTS)
    # Stop mounts from propagating, or other processes would see the next one.
    call_libc("mount", None, b"/", None, ALL_SLAVES, None)
    call_libc("mount", os.fsencode(copy), os.fsencode(folder), None, BIND, None)


def aside_path(folder: str) -> str:
    """Return the path to which the user's folder is renamed during a test, on systems that forbid
    mount namespaces."""
    parent, name = os.path.split(folder)
    return os.path.join(parent, f".{name}.engine-crash")


def refuse_if_set_aside(folder: str) -> None:
    if os.path.lexists(aside := aside_path(folder)):
        raise RefusedError(
            f"Another crash test has moved your folder to {aside}: wait for its end, or if it was "
            f"killed, remove the copy {folder} and move your folder back."
        )


class MountBorder(CallObserver):
    """Observer that makes renames and hard links work across the mount of `copy` at `folder`.

    The kernel refuses them with EXDEV only because of the test's bind mount. So the observer
    repeats the call itself, on the copy's real path. `copy` is "" if there is no mount, or if the
    copy is on another file system than the user's folder.
    """

    verbs = frozenset(("rename", "link"))

    def __init__(self, folder: str, copy: str = "") -> None:
        self.folder, self._copy = folder, copy

    def observe(self, call: StoppedCall) -> Observation:
        if call.verb in MountBorder.verbs:
            yield from self.execute(call)

    def execute(self, call: StoppedCall) -> Generator[int, int | None, int | None]:
        """Let the traced thread execute a call, and return its result. A rename or link that fails
        only because of the mount is repeated on the copy's real path."""
        result = yield EXECUTE
        if result != -errno.EXDEV or not self._copy or call.verb not in MountBorder.verbs:
            return result
        name, flags = "renameat2", call.number("flags")
        if call.verb == "link":
            name, flags = "linkat", AT_SYMLINK_FOLLOW if flags else 0
        old, new = self._unmounted(call.path()), self._unmounted(call.path("new_"))
        try:
            call_libc("syscall", NUMBERS[name], AT_FDCWD, old, AT_FDCWD, new, flags)
            result = 0
        except OSError as error:
            result = -(error.errno or errno.EXDEV)
        call.set_result(result)
        return result

    def _unmounted(self, path: str) -> bytes:
        path = real_name(path)
        inside = is_within(os.path.dirname(path), self.folder)
        return os.fsencode(self._copy + path.removeprefix(self.folder) if inside else path)


def real_name(path: str) -> str:
    """Resolve the symbolic links of a path, except for its last name."""
    parent, name = os.path.split(path)
    return os.path.normpath(os.path.join(os.path.realpath(parent), name))
