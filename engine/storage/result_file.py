"""`ResultFile`: the one rule for every file that a command writes at a path which the user names.

* An input is never replaced, under whatever name.
* A file of another kind is replaced only with `--force`. An empty file has no kind.
* Devices and pipes are written to, and never replaced or removed. So are files that are named by a
  descriptor, such as /dev/stdout.
* A symbolic link stays, and the file that it leads to is replaced.
"""

from __future__ import annotations

import os
import stat
import sys

from engine.errors import EngineError, RefusedError, UsageError
from engine.record import Record
from engine.static_typing import Callable, Iterable, Iterator, Self
from engine.storage.files import make_directories, sync_directory, write_all, write_atomically

_HEAD_BYTES = 1 << 16


class ResultExists(RefusedError):
    """Error for a result that only `--force` would replace. The command has changed nothing."""


def existing_file(name: str, kind: FileKind | None = None) -> ResultExists:
    """Return the error for an existing file that only `--force` would replace."""
    other = f" and is not {kind.name}" if kind else ""
    return ResultExists(f"{name} exists{other}: name another file, or replace it with --force.")


def replaced_input(flag: str, path: str, name: str) -> UsageError:
    """Return the error for a result at `path` that would replace a file of the input `name`."""
    return UsageError(f"{flag} {path} would replace an input ({name}): name another file.")


class FileKind(Record):
    """A kind of file that a command writes."""

    name: str
    """Name in messages, such as "an export"."""
    matches: Callable[[bytes], object]
    """Function that recognises an earlier file of this kind by its first bytes."""
    is_private: bool = False
    """True if the file has users' records, so that only its owner may read it."""


def kind_with_heads(name: str, *heads: str, is_private: bool = False) -> FileKind:
    """Return the kind of the files that begin with one of `heads`."""
    starts = tuple(head.encode() for head in heads)
    return FileKind(name, lambda head: head.startswith(starts), is_private)


class ResultFile:
    """A path at which the rule lets a command write. Create it before the work begins.

    The constructor changes nothing. It raises UsageError for an input or an unusable path, and
    ResultExists if `force` is needed. `flag` names the option in messages. Without a `kind`, any
    file that is not empty needs `force`. Standard input always counts as one of the `inputs`.
    """

    def __init__(
        self,
        flag: str,
        path: str,
        kind: FileKind | None = None,
        *,
        inputs: Iterable[str] = (),
        force: bool = False,
        makes_folder: bool = False,
    ) -> None:
        if "://" in path:  # the message leaves it out, since it may have a password
            raise UsageError(f"{flag} cannot be a URL: give the name of a local file.")
        if not os.path.basename(path) or os.path.isdir(path):
            raise UsageError(f"{flag} {path}: give the name of a local file.")
        self.name, self._flag, self._kind, self._force = path, flag, kind, force
        self.path = os.path.realpath(path)
        """Absolute path of the file, which stays valid if the working directory changes."""
        self.shown = os.path.abspath(path)
        self.descriptor = _descriptor_of(path)
        try:
            self._status = self._find()
        except OSError as error:
            raise self._unwritable(error.strerror) from None
        found = self._status
        self.is_stream = found is not None and (
            self.descriptor is not None or not stat.S_ISREG(found.st_mode)
        )
        self.folder = None if self.is_stream else os.path.dirname(self.path)
        """Folder in which a draft for `publish` must be; None for any."""
        has_content = found is not None and found.st_size > 0 and not self.is_stream
        self.is_foreign = has_content and not self._is_own_kind()
        """True if there is a file that only `force` replaces."""
        self._has_earlier = has_content and not self.is_foreign
        self.check_inputs(inputs)
        if self.is_foreign and not force:
            raise existing_file(path, kind)
        self._check_access(makes_folder)

    def _find(self) -> os.stat_result | None:
        try:
            return os.stat(self.path if self.descriptor is None else self.descriptor)
        except FileNotFoundError:
            return None

    def _is_own_kind(self) -> bool:
        try:
            with open(self.path, "rb") as file:
                return bool(self._kind and self._kind.matches(file.read(_HEAD_BYTES)))
        except OSError:
            return False

    def _unwritable(self, reason: str | None) -> UsageError:
        return UsageError(
            f"{self._flag} {self.name} cannot be written ({reason}): name another file."
        )

    def _check_access(self, makes_folder: bool) -> None:
        if (folder := self.folder) is None:
            if self.descriptor is None and not os.access(self.path, os.W_OK):
                raise self._unwritable("Permission denied")
            return
        while makes_folder and not os.path.lexists(folder):
            folder = os.path.dirname(folder)
        if not os.path.isdir(folder):
            raise UsageError(
                f"{self._flag} {self.name}: there is no folder {folder}; make it first."
            )
        if not os.access(folder, os.W_OK | os.X_OK):
            raise self._unwritable(f"no permission to write in {folder}")

    def check_inputs(self, names: Iterable[str]) -> None:
        """Raise UsageError if this is one of the files `names`, or a file of another kind in one
        of the folders or patterns `names`."""
        found = self._status
        if found is None or stat.S_ISCHR(found.st_mode) or stat.S_ISSOCK(found.st_mode):
            return  # what is written to a terminal or a socket is not read back
        for name in ("-", *names):
            if _is_same(0 if name == "-" else name, found) or (
                self.is_foreign and any(paths_to(self.path, name))
            ):
                shown = "standard input" if name == "-" else name
                raise replaced_input(self._flag, self.name, shown)

    def remove(self) -> None:
        """Remove the file if it is of this kind, so that a run that fails or is killed leaves no
        page with the verdict of another."""
        if not self.is_stream and os.path.isfile(self.path) and self._is_own_kind():
            try:
                os.unlink(self.path)
            except OSError as error:
                raise self._unwritable(error.strerror) from None

    def without_earlier(self) -> EarlierPage:
        """Do as `remove`, and return a context that puts the page back after a `ResultExists`,
        since the run that it describes then still stands."""
        content = b""
        if self._has_earlier:
            with open(self.path, "rb") as file:
                content = file.read()
        self.remove()
        return EarlierPage(self, content)

    def mode(self, default: int) -> int:
        """Return the permissions for the new file: private ones if its kind needs them, else those
        of the file that it replaces, else `default`."""
        if self._kind and self._kind.is_private:
            return 0o600
        return default if self._status is None else self._status.st_mode & 0o777

    def open_stream(self) -> int:
        """Return a new descriptor for writing to the device or pipe. Raises OSError."""
        if self.descriptor is None:
            return os.open(self.path, os.O_WRONLY | os.O_CLOEXEC)
        return os.dup(self.descriptor)  # opening its path would write from the file's beginning

    def write(self, data: bytes | Iterator[bytes], *, mode: int = 0o666) -> None:
        """Write the whole content; a regular file is replaced atomically. Raises EngineError."""
        try:
            if self.folder is not None:
                make_directories(self.folder)
                can_sync = os.access(self.folder, os.R_OK)
                write_atomically(self.path, data, mode=self.mode(mode), sync=can_sync)
                return
            descriptor = self.open_stream()
            try:
                for chunk in (data,) if isinstance(data, bytes) else data:
                    write_all(descriptor, chunk)
            finally:
                os.close(descriptor)
        except BrokenPipeError:
            raise
        except OSError as error:
            raise EngineError(f"{self.name} cannot be written: {error.strerror}.") from None

    def publish(self, draft: str) -> None:
        """Give the result the content of the finished and synced file `draft`, which is below
        `folder`. Raises EngineError or OSError."""
        if self.folder is None:
            with open(draft, "rb") as file:
                self.write(iter(lambda: file.read(1 << 20), b""))
            return
        if self._force or self._status is not None:
            os.rename(draft, self.path)
        else:
            try:
                os.link(draft, self.path)  # another command may have been faster
            except FileExistsError:
                raise existing_file(self.name) from None
        sync_directory(self.folder)


class EarlierPage:
    """A page that `ResultFile.without_earlier` has removed."""

    def __init__(self, file: ResultFile, content: bytes) -> None:
        self._file, self._content = file, content

    def put_back(self) -> bool:
        """Write the page again. Return False if there was none."""
        if self._content:
            self._file.write(self._content)
        return bool(self._content)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, ResultExists):
            self.put_back()


def paths_to(target: str, name: str) -> Iterator[str]:
    """Yield the paths by which the input `name`, a file, folder or pattern, leads to the existing
    file `target`. Links of both kinds count."""
    try:
        status = os.stat(target)
    except OSError:
        return
    pending, seen = [name], set()
    if not os.path.lexists(name) and not {*"*?["}.isdisjoint(name):
        from glob import glob

        pending = glob(name, recursive=True)
    while pending:
        if _is_same(path := pending.pop(), status):
            yield path
        elif os.path.isdir(path) and (folder := os.path.realpath(path)) not in seen:
            seen.add(folder)
            try:
                with os.scandir(path) as entries:
                    pending += (
                        entry.path
                        for entry in entries
                        if not entry.is_file(follow_symlinks=False)
                        or entry.inode() == status.st_ino
                    )
            except OSError:
                continue  # the command cannot read it either


def module_files() -> Iterator[str]:
    """Yield the files of all imported modules, which are inputs once a user's class is loaded."""
    for module in list(sys.modules.values()):
        if isinstance(path := getattr(module, "__dict__", {}).get("__file__"), str):
            yield path


def _is_same(file: str | int, status: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(file), status)
    except OSError, ValueError:
        return False


def _descriptor_of(path: str) -> int | None:
    """Return the descriptor of this process that a path such as /dev/stdout names, or None."""
    own = os.path.realpath("/dev/fd")
    for _ in range(40):  # the limit of Linux for a chain of links
        folder, name = os.path.split(path)
        is_number = name.isascii() and name.isdecimal() and len(name) < 9
        if is_number and os.path.realpath(folder) == own:
            return int(name)
        if not os.path.islink(path):
            break
        path = os.path.join(folder, os.readlink(path))
    return None
