"""Inspection of this process's open files and connections, to find those that a forked child cannot
safely share with it."""

from __future__ import annotations

import fcntl
import os
import socket
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from engine.record import Record
from engine.runtime.system import descendants_of, open_descriptors, path_of
from engine.runtime.workers.child_streams import is_file
from engine.runtime.workers.memory_map import MemoryMap


class Descriptor(Record):
    """An open file, pipe or socket."""

    number: int
    mode: int
    flags: int
    path: str

    @property
    def is_read_file(self) -> bool:
        """Return whether this descriptor is a regular file that is open only for reading."""
        return stat.S_ISREG(self.mode) and self.flags & os.O_ACCMODE == os.O_RDONLY

    @property
    def is_written_file(self) -> bool:
        """Return whether this descriptor is a regular file that is open for writing."""
        return stat.S_ISREG(self.mode) and not self.is_read_file

    @property
    def link(self) -> str:
        """Return a path that opens the same file, even after it was renamed or deleted."""
        return f"/proc/self/fd/{self.number}"

    def can_be_copied(self) -> bool:
        """Return whether a forked child can use this descriptor without disturbing other processes.
        That holds for a character device, a folder, and a read-only file that the child can open
        again."""
        if self.is_read_file:
            return os.access(self.link, os.R_OK)
        return stat.S_ISCHR(self.mode) or stat.S_ISDIR(self.mode)

    def position(self) -> int:
        """Return this descriptor's current file offset; 0 if it has none, like a pipe, or has been
        closed."""
        try:
            return os.lseek(self.number, 0, os.SEEK_CUR)
        except OSError:
            return 0


def list_descriptors() -> list[Descriptor]:
    """Return the descriptors of this process, without the standard streams and their duplicates."""
    streams = {0, 1, 2, *(one.fileno() for one in (sys.stdout, sys.stderr) if is_file(one))}
    found = []
    with suppress(FileNotFoundError):  # the system does not list descriptors
        for number in sorted(open_descriptors()):
            with suppress(OSError):  # another thread has closed it
                flags = fcntl.fcntl(number, fcntl.F_GETFL)
                found.append(Descriptor(number, os.fstat(number).st_mode, flags, path_of(number)))
    of_streams = {(one.path, one.flags) for one in found if one.number in streams}
    return [
        one
        for one in found
        if one.number not in streams
        and (one.is_read_file or (one.path, one.flags) not in of_streams)
    ]


def reopen(descriptor: Descriptor, position: int) -> None:
    """Reopen a read-only file under the same descriptor number and seek to `position`, so that its
    offset is not shared with other processes. Raises OSError."""
    own = os.open(descriptor.link, os.O_RDONLY)
    try:
        os.lseek(own, position, os.SEEK_SET)
        os.dup2(own, descriptor.number, os.get_inheritable(descriptor.number))
    finally:
        os.close(own)


def exclusive_descriptors(descriptors: list[Descriptor]) -> dict[int, str]:
    """Find the descriptors that forked workers must not share, because one worker could read data
    meant for another. Return a description of each, by descriptor number.

    These are connections to servers, pipes to child processes, and files that are both read and
    written at their current offset.
    """
    return (
        _connections(one for one in descriptors if stat.S_ISSOCK(one.mode))
        | _pipes_to_children([one for one in descriptors if stat.S_ISFIFO(one.mode)])
        | _updated_files(one for one in descriptors if one.is_written_file)
    )


def _connections(sockets: Iterable[Descriptor]) -> dict[int, str]:
    own_ports, connected = set(), []
    for descriptor in sockets:
        # With this type, a default timeout does not change the mode of the descriptor.
        try:
            probe = socket.socket(type=socket.SOCK_NONBLOCK, fileno=descriptor.number)
        except OSError:  # another thread has closed it
            continue
        try:
            if probe.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                own_ports.add(_port(probe.getsockname()))
            elif probe.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM:
                connected.append((descriptor, probe.getsockname(), probe.getpeername()))
        except OSError:  # it is not connected
            continue
        finally:
            probe.detach()
    return {
        descriptor.number: f"a connection to {_address_text(peer)}"
        for descriptor, own, peer in connected
        if _leads_to_server(own, peer, own_ports)
    }


def _leads_to_server(own: Any, peer: Any, own_ports: set[object]) -> bool:
    """Return whether a socket with the local address `own` and the remote address `peer` is a
    client's connection to a server in another process."""
    is_pair, is_accepted = not peer, _port(own) in own_ports
    is_on_same_host = not isinstance(peer, tuple) or peer[0] == own[0]
    is_to_itself = is_on_same_host and _port(peer) in own_ports  # as in a Jupyter kernel
    return not (is_pair or is_accepted or is_to_itself)


def _port(address: object) -> object:
    return address[1] if isinstance(address, tuple) else address


def _address_text(address: object) -> str:
    return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)


def _pipes_to_children(pipes: list[Descriptor]) -> dict[int, str]:
    if not pipes:
        return {}
    readers = {}
    for pid in descendants_of(os.getpid()):
        with suppress(OSError):  # it has ended
            readers[os.readlink(f"/proc/{pid}/fd/0")] = pid
    return {
        pipe.number: f"a pipe to the process {readers[pipe.path]}"
        for pipe in pipes
        if pipe.path in readers
    }


def _updated_files(files: Iterable[Descriptor]) -> dict[int, str]:
    # Databases and mappings name the offset of each access, and so do not use the position.
    return {
        file.number: f"the file {file.path}"
        for file in files
        if file.flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR
        and file.position()
        and not MemoryMap().has_file(file.path)
    }
