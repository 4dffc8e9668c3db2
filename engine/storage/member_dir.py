"""Data directory of one member of a replicated service, used by one process at a time.

    DIR/            mode 0700, locked (`lock`, see `engine.storage.files.DirectoryLock`)
      member        the member's ID
      log/          segments and snapshots
      forced        exists after `--force-new-cluster`
      former-ID/    data directory of the member as it was before that

Grammar of `member`: one JSON object, `{"version": VERSION, "member": NUMBER}`, and a newline. The
version is 1 at first, and rises before the log gets entries of a higher format level.
Worked example: `{"version": 1, "member": 2871983405}`.

The ID is random and drawn when the directory is created. A member that lost its directory gets a
new ID, so that no member votes again after its earlier votes were lost.

`--force-new-cluster` replaces both the ID and the log. It prepares the log in `next-log/`, and
takes effect by writing `forced`, which is like `member` with the previous ID as well: `{"version":
1, "member": 5120449871, "former": 2871983405}`. If a crash interrupts the renaming after that, the
next process that opens the directory completes it.
"""

from __future__ import annotations

import json
import os

from engine.bounded_input import parse_json, read_limited
from engine.errors import RefusedError, UsageError, unreadable_file
from engine.permissions import LOST_AND_FOUND, make_private
from engine.storage.files import (
    DirectoryLock,
    make_directories,
    remove_tree,
    sync_directory,
    write_atomically,
)
from engine.storage.filesystem import LocalDirectory

ID_FILE_BYTES_MAX = 4096
VERSION = 1
VERSION_MAX = 6
"""Highest version of the file `member` that this release can read. It is also the highest format
level of a store that this release supports."""
MEMBER_BITS = 53
"""Number of bits in a member ID: few enough that every JSON parser represents the ID exactly."""
FORCED, NEXT_LOG = "forced", "next-log"


class MemberDirectory:
    """A replica's data directory, opened and locked.

    `member` is the replica's member ID, and `log` the `LocalDirectory` with its log and snapshots.
    `former_member` is the ID that it had before `switch_member`, or 0.
    """

    def __init__(self, path: str) -> None:
        """Open and lock the directory. Raises NotFoundError if it was never created, RefusedError
        if another process uses it, and UsageError if it cannot be read."""
        self.path = os.path.abspath(path)
        self.member, self.version = read_member_file(path)
        self._lock = DirectoryLock(self.path)
        self._member_file = os.path.join(relative_to_cwd(path), "member")
        self.log = LocalDirectory(os.path.join(relative_to_cwd(path), "log"))
        self.former_member = 0
        try:
            if os.path.lexists(os.path.join(self.path, FORCED)):
                self._complete_switch()
        except BaseException:
            self.close()
            raise

    def raise_version(self, version: int) -> None:
        """Write a higher format version into the file `member`, so that releases without that
        version refuse the directory. Raises OSError."""
        _write_ids(self._member_file, version, member=self.member)
        self.version = version

    def begin_next_log(self) -> LocalDirectory:
        """Return an empty directory for the log that `switch_member` installs. Raises OSError."""
        path = os.path.join(self.path, NEXT_LOG)
        remove_tree(path)
        os.mkdir(path, 0o700)
        sync_directory(self.path)
        return LocalDirectory(path)

    def switch_member(self, member: int) -> str:
        """Atomically give the directory the new ID `member`, and install the log from
        `begin_next_log`. The old log must be closed.

        Return the path at which the old ID and log are kept. Raises OSError.
        """
        _write_ids(os.path.join(self.path, FORCED), member=member, former=self.member)
        self._complete_switch()
        return self._former_path

    @property
    def _former_path(self) -> str:
        return os.path.join(self.path, f"former-{self.former_member}")

    def _complete_switch(self) -> None:
        """Finish a change of the member ID that the file `forced` has committed: move the old log
        aside and install the new one. Each step can be repeated after a crash."""
        self.member, self.former_member = _read_forced(os.path.join(self.path, FORCED))
        log, next_log = os.path.join(self.path, "log"), os.path.join(self.path, NEXT_LOG)
        if not os.path.isdir(next_log):
            return
        if os.path.isdir(log):
            create_member_dir(self._former_path, self.former_member)
            former_file = os.path.join(self._former_path, "member")
            _write_ids(former_file, self.version, member=self.former_member)
            os.rename(log, os.path.join(self._former_path, "log"))
            sync_directory(self._former_path)
        _write_ids(self._member_file, self.version, member=self.member)
        os.rename(next_log, log)
        sync_directory(self.path)

    def close(self) -> None:
        """Release the lock."""
        self._lock.close()


def relative_to_cwd(path: str) -> str:
    """Return only the file name if `path` is directly in the working directory, and otherwise its
    absolute path.

    The bare name stays valid if the working directory itself is moved, which may happen to a
    cluster's directory while its replicas run.
    """
    path = os.path.abspath(path)
    try:
        folder, name = os.path.split(path)
        return name if folder == os.getcwd() else path
    except FileNotFoundError:  # the working directory was removed
        return path


def create_member_dir(path: str, member: int = 0) -> int:
    """Create a replica's data directory durably, and return its member ID. An existing data
    directory is left as it is.

    With `member` 0 the ID is random. Pass an ID only for a founding member whose directory has
    never existed. Raises RefusedError if the directory contains other files.
    """
    path = os.path.abspath(path)
    try:
        make_directories(path, 0o700)
        if os.path.lexists(os.path.join(path, "member")):
            return read_member_id(path)
        names = set(os.listdir(path)) - {"lock", "log", LOST_AND_FOUND}
        unfinished = {name for name in names if name.startswith(".member.")}
        if names - unfinished:
            raise RefusedError(f"{path} is not empty: name a new folder.")
        for name in unfinished:  # left by a process that died before the ID was published
            os.unlink(os.path.join(path, name))
        make_private(path)
        os.makedirs(os.path.join(path, "log"), 0o700, exist_ok=True)
        member = member or draw_member_id()
        _write_ids(os.path.join(path, "member"), member=member)
        sync_directory(os.path.dirname(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be created: {error.strerror}.") from None
    return member


def draw_member_id() -> int:
    """Return a random ID for a new member."""
    return (int.from_bytes(os.urandom(8), "little") >> (64 - MEMBER_BITS)) or 1


def _write_ids(path: str, version: int = VERSION, **ids: int) -> None:
    write_atomically(path, json.dumps({"version": version, **ids}).encode() + b"\n", mode=0o600)


def _read_forced(name: str) -> tuple[int, int]:
    """Return the ID and the former ID in a file `forced`. Raises RefusedError, UsageError."""
    try:
        with open(name, "rb") as file:
            content = parse_json(read_limited(file, ID_FILE_BYTES_MAX, name, RefusedError))
        ids = content["member"], content["former"]
        is_valid = content["version"] == VERSION and all(type(n) is int and n > 0 for n in ids)
    except OSError as error:
        raise unreadable_file(name, error, missing=f"{name} is a broken link.") from None
    except ValueError, KeyError, TypeError:
        is_valid = False
    if not is_valid:
        raise RefusedError(
            f"{name} is damaged: delete it, and start the member without --force-new-cluster."
        )
    return ids


def read_member_id(path: str) -> int:
    """Return the ID of the member that a data directory belongs to. Raises NotFoundError if `path`
    is not a data directory."""
    return read_member_file(path)[0]


def read_member_file(path: str) -> tuple[int, int]:
    """Return the ID and the version in the file `member` of a directory."""
    name = os.path.join(path, "member")
    try:
        with open(name, "rb") as file:
            content = parse_json(read_limited(file, ID_FILE_BYTES_MAX, name, RefusedError))
        version, member = content["version"], content["member"]
    except OSError as error:
        missing = f"{path} is not a member's data directory: create one with `init`."
        if os.path.isdir(os.path.join(path, "log")):
            missing = f"{name} is missing: put it back, or replace the member by a new one."
        raise unreadable_file(name, error, missing=missing) from None
    except ValueError, KeyError, TypeError:
        raise RefusedError(
            f"{name} is damaged, so the member's ID is unknown. Remove the member from its "
            "group and add a new one."
        ) from None
    if version not in range(VERSION, VERSION_MAX + 1) or type(member) is not int or member <= 0:
        raise RefusedError(
            f"{name} has version {version!r}, and this release reads versions up to "
            f"{VERSION_MAX}: install the release that wrote it."
        )
    return member, version
