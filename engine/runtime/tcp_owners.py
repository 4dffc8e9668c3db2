"""The accounts that own the two ends of TCP connections within this machine.

Linux reports them through sock_diag(7), which finds one socket in a hash table. It knows only the
sockets of the caller's network namespace, and no owner of a socket that its program has closed.
Other systems, and some sandboxes, report nothing.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from functools import cache

from engine.record import Record
from engine.runtime.system import IS_LINUX

Address = tuple[str, int]

_SOCK_DIAG, _BY_FAMILY = 4, 20
_REQUEST, _DUMP = 0x1, 0x300
_ESTABLISHED, _FIN_WAIT_1, _FIN_WAIT_2 = 1, 4, 5
_LOOPBACK_INTERFACE = 1
_NO_COOKIE = b"\xff" * 8
_ALL_IDS = 2**32 - 1
_HEADER = struct.Struct("IHHII")
"""Layout of a netlink message's header: length, kind, flags, sequence number and sender."""
_QUERY = struct.Struct("BB2xI36sI8s")
"""Layout of `inet_diag_req_v2`: family, protocol, mask of states, `_ENDS`, interface, cookie."""
_REPLY = struct.Struct("BB2x36s24xII")
"""Layout of `inet_diag_msg`: family, state, `_ENDS`, user ID and inode."""
_ENDS = struct.Struct("!HH16s16s")
"""Layout of a socket's local and remote port, and of its local and remote host."""


class _Socket(Record):
    """A socket as the kernel reports it. `owner` is None unless a program has it open."""

    state: int
    local: Address
    remote: Address
    owner: int | None


@cache
def can_tell_accounts() -> bool:
    """Return whether this process can tell its own account's connections from all others."""
    if not IS_LINUX:
        return False
    try:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            found = _find(probe.getsockname(), ("0.0.0.0", 0))
        return found is not None and found.owner == os.geteuid() and not _is_ambiguous(found.owner)
    except OSError:
        return False


def _is_ambiguous(account: int) -> bool:
    """Return whether a user ID also stands for the accounts that this user namespace does not map.
    Raises OSError."""
    with open("/proc/sys/kernel/overflowuid", "rb") as file:
        if account != int(file.read()):
            return False
    with open("/proc/self/uid_map", "rb") as file:
        return sum([int(line.split()[2]) for line in file]) < _ALL_IDS


def peer_account(accepted: socket.socket) -> int | None:
    """Return the user ID of the client of an accepted connection, or None if it cannot be told."""
    if not can_tell_accounts():
        return None
    try:
        account = _connected_owner(accepted.getpeername()[:2], accepted.getsockname()[:2])
        accepted.getpeername()  # fails after a reset, which frees the client's port for any account
    except OSError:
        return None
    return account


def foreign_clients(address: Address) -> list[int | None] | None:
    """Return the user ID, or None for an unknown one, of each client at `address` that is not of
    the server's account. Return None if no server is seen there. This reads all TCP sockets."""
    if not can_tell_accounts():
        return None
    anywhere = "::" if ":" in address[0] else "0.0.0.0", 0
    try:
        if (server := _find(address, anywhere)) is None:
            return None
        accounts = []
        for end in list(_query(address, anywhere, _DUMP)):
            if end.local != server.local or end.owner is None:
                continue
            account = _connected_owner(end.remote, end.local)
            # A client that has left in the meantime has no owner either.
            if account != server.owner and _find(end.local, end.remote) == end:
                accounts.append(account)
    except OSError:
        return None
    return accounts


def account_name(account: int | None) -> str:
    """Return the name of a user ID for messages, or its number if it has no name."""
    import pwd

    try:
        return "unknown" if account is None else pwd.getpwuid(account).pw_name
    except KeyError:
        return str(account)


def _connected_owner(local: Address, remote: Address) -> int | None:
    # Without such a connection, the kernel reports a socket that listens at `local`.
    found = _find(local, remote)
    is_connected = found is not None and found.state in (_ESTABLISHED, _FIN_WAIT_1, _FIN_WAIT_2)
    return found.owner if found is not None and is_connected else None


def _find(local: Address, remote: Address) -> _Socket | None:
    found = list(_query(local, remote, 0))
    return found[0] if found else None


def _query(local: Address, remote: Address, flags: int) -> Iterator[_Socket]:
    """Yield the socket with these addresses or, with `_DUMP`, all established ones at the port of
    `local`. Raises OSError."""
    family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
    hosts = [socket.inet_pton(family, host) for host, _ in (local, remote)]
    ends = _ENDS.pack(local[1], remote[1], *hosts)
    states = 1 << _ESTABLISHED
    query = _QUERY.pack(family, socket.IPPROTO_TCP, states, ends, _LOOPBACK_INTERFACE, _NO_COOKIE)
    header = _HEADER.pack(_HEADER.size + len(query), _BY_FAMILY, _REQUEST | flags, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as kernel:
        kernel.send(header + query)
        while True:
            replies, offset = kernel.recv(1 << 15, socket.MSG_DONTWAIT), 0
            while offset < len(replies):
                size, kind = _HEADER.unpack_from(replies, offset)[:2]
                if kind != _BY_FAMILY:  # the end of the list, or no such socket
                    return
                yield _parse_socket(replies, offset + _HEADER.size)
                offset += size + -size % 4
            if not flags:
                return


def _parse_socket(replies: bytes, offset: int) -> _Socket:
    family, state, ends, account, inode = _REPLY.unpack_from(replies, offset)
    local_port, remote_port, *hosts = _ENDS.unpack(ends)
    size = 4 if family == socket.AF_INET else 16
    local, remote = [socket.inet_ntop(family, host[:size]) for host in hosts]
    # A closed socket has no inode, and the user ID of root.
    return _Socket(state, (local, local_port), (remote, remote_port), account if inode else None)
