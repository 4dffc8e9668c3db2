"""Addresses where a server may listen: private ipc sockets, loopback TCP, and TCP with keys.

=========================  ====================================================================
`ipc://*`                  a socket in a new directory that only its owner can enter
`ipc://PATH`               a socket in an existing directory, which must be as private
`tcp://127.0.0.1:PORT`     loopback, PORT may be `*`; needs a token (`engine.wire.token_auth`)
                           or keys. `localhost` means 127.0.0.1 and is never resolved
`tcp://HOST:PORT`          any other address; needs keys (`engine.wire.keyring`) and is encrypted
=========================  ====================================================================

`ipc://@NAME` is refused: for ZeroMQ it is an abstract socket, which has no directory and no
permissions, so every user of the machine could listen there or connect.

HOST is a name (`engine.wire.host_names`) or an IP address, for a server also 0.0.0.0 for all. An
IPv6 address stands in [brackets]. Anything else is refused for servers and clients alike:
unencrypted messages must not leave the machine.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from typing import Any

from engine.errors import RefusedError, UsageError
from engine.permissions import ACCESS, has_trusted_owner, others_may
from engine.runtime.system import IPC_PATH_MAX
from engine.wire import token_auth

SOCKET_NAME_MAX = 16
"""Longest file name of a socket in a directory from `private_address`. The directory's path is
chosen short enough to leave room for it."""

_LOOPBACK = "tcp://127.0.0.1:"


def without_localhost(address: str) -> str:
    """Return an address with 127.0.0.1 in place of `localhost`, which a resolver could map to
    another machine."""
    return re.sub(r"^tcp://localhost:", _LOOPBACK, address, flags=re.IGNORECASE)


def tcp_host(address: str) -> str:
    """Return the host of a TCP address as it is written, or "" for any other address."""
    scheme, _, rest = address.partition("://")
    return rest.rpartition(":")[0] if scheme == "tcp" else ""


def host_name_in(address: str) -> str:
    """Return the host name in a TCP address, or "" if no lookup is needed: for an IP address,
    `localhost` or an ipc address."""
    host = tcp_host(without_localhost(address))
    return "" if re.fullmatch(r"[0-9.]+|\[.*", host) else host


def with_host(address: str, host: str) -> str:
    """Return a TCP address with its host replaced by `host`."""
    return f"tcp://{host}:{address.rpartition(':')[2]}"


def private_address(name: str = "s", *, record: str | None = None) -> str:
    """Create a directory of mode 0700, and return the ipc address of a socket `name` in it. The
    path is short enough to bind.

    If `record` is given, the directory's path is first written to that file, so that it can be
    found even if this process is killed.
    """
    for root in (os.environ.get("TMPDIR"), os.environ.get("XDG_RUNTIME_DIR"), "/tmp"):
        if not (root and os.access(root, os.W_OK)):
            continue
        path = os.path.abspath(os.path.join(root, f"engine-{os.urandom(8).hex()}"))
        # Lists of addresses on a command line use these characters as separators.
        if is_valid_socket_path(f"{path}/{name:{SOCKET_NAME_MAX}}") and not {",", "="} & set(path):
            if record is not None:
                with open(record, "w") as file:
                    file.write(path)
            os.mkdir(path, 0o700)
            return f"ipc://{path}/{name}"
    raise UsageError("No directory for a private socket: set TMPDIR to a short writable path.")


def is_valid_socket_path(path: str) -> bool:
    """Return whether a socket can have this path: short enough, and valid UTF-8 for ZeroMQ."""
    return len(os.fsencode(path)) <= IPC_PATH_MAX and _is_utf8(path)


def check_listen(address: str, token: str | None) -> None:
    """Raise RefusedError or UsageError unless a server may listen at this address. Remove the
    socket file of a server that has died there.

    This does not protect against two servers that check the same path at the same moment; the
    caller's lock on its directory does.
    """
    _check_address(address, token, allow_wildcard=True)
    if not address.startswith("ipc://"):
        return
    path = address.removeprefix("ipc://")
    directory = os.path.dirname(os.path.abspath(path))
    try:
        status = os.stat(directory)
    except OSError as error:
        raise UsageError(f"Cannot listen at {address}: {error.strerror}.") from None
    if os.path.islink(directory):
        raise RefusedError(f"{directory} is a symbolic link, which may change: give its target.")
    if not has_trusted_owner(status) or others_may(status, ACCESS):
        raise RefusedError(
            f"{directory} is open to other users, who could then connect: "
            f"listen in a directory of your own with mode 0700."
        )
    _remove_stale_socket(path)


def _remove_stale_socket(path: str) -> None:
    """Remove the socket file of a server that died; refuse if a running server uses it."""
    if not os.path.lexists(path):
        return
    if not stat.S_ISSOCK(os.lstat(path).st_mode):
        raise RefusedError(f"{path} is a file, not a socket: choose another address.")
    import socket

    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        if probe.connect_ex(path) != errno.ECONNREFUSED:
            raise RefusedError(
                f"{describe_listener(f'ipc://{path}').capitalize()} listens at {path}: stop it "
                "or choose another address."
            )
    os.unlink(path)


def describe_listener(address: str) -> str:
    """Describe the process that listens at a local address, as far as this user can see it."""
    import psutil

    tcp = address.startswith(_LOOPBACK)
    listen_at = address.removeprefix(_LOOPBACK if tcp else "ipc://")
    try:
        for connection in psutil.net_connections("tcp" if tcp else "unix"):
            local: Any = connection.laddr
            if tcp:
                matches = connection.status == psutil.CONN_LISTEN and str(local.port) == listen_at
            else:
                matches = local == listen_at
            if matches and connection.pid:
                command = " ".join(psutil.Process(connection.pid).cmdline())
                return f"process {connection.pid} ({command})"
    except psutil.Error:
        pass  # it has exited, or belongs to another user
    return "another process"


def check_dial(address: str, token: str | None) -> None:
    """Raise RefusedError or UsageError unless a client may connect to this address."""
    _check_address(address, token, allow_wildcard=False)


def _check_address(address: str, token: str | None, *, allow_wildcard: bool) -> None:
    if address.startswith("ipc://"):
        if not _is_utf8(address):
            raise RefusedError(
                f"The socket path in {address!a} is not UTF-8, which ZeroMQ requires: "
                "choose another path, or set TMPDIR."
            )
        path = os.fsencode(address.removeprefix("ipc://"))
        if path.startswith(b"@"):
            raise RefusedError(
                f"{address} is an abstract socket, which is open to every user of this machine: "
                "use ipc:///PATH in a directory of your own with mode 0700."
            )
        if not 0 < len(path) <= IPC_PATH_MAX:
            raise UsageError(
                f"The socket path in {address} has {len(path)} bytes; 1 to {IPC_PATH_MAX} work."
            )
        return
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    if not without_localhost(address).startswith(_LOOPBACK):
        has_keys = token is not None and token_auth.is_keyring_path(token)
        if not (has_keys and address.startswith("tcp://")):
            raise RefusedError(
                f"{address} is not on this machine's loopback: use ipc://PATH or {_LOOPBACK}PORT, "
                "or tcp:// with a folder of keys (`engine keys --help`)."
            )
        _check_host(address, host, listens=allow_wildcard)
    if not (allow_wildcard and port == "*") and not (port.isascii() and port.isdigit()):
        raise UsageError(f"{address} has no port: use {_LOOPBACK}PORT.")
    if port != "*" and not 0 < int(port) < 65536:
        raise UsageError(f"{address}: a port is a number from 1 to 65535.")
    if token is None:
        raise RefusedError(
            f"{address} can be reached by every user of this machine, so it needs a token file."
        )


def _check_host(address: str, host: str, *, listens: bool) -> None:
    """Raise UsageError if the host of a TCP address is invalid. Host names are allowed: they are
    resolved on every connect, which is safe because keys authenticate the server."""
    import ipaddress

    try:
        ip = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        if not re.fullmatch(r"(?![0-9.]+$)[A-Za-z0-9._-]{1,253}", host, re.ASCII):
            raise UsageError(f"{address} does not name a host: use tcp://HOST:PORT.") from None
        return
    if (ip.version == 6) != host.startswith("["):
        raise UsageError(f"{address}: put an IPv6 address, and no other, in [brackets].")
    if ip.is_unspecified and not listens:
        raise UsageError(
            f"{address} is a wildcard address: connect to the one that a server advertises."
        )


def _is_utf8(path: str) -> bool:
    """Return whether a path is valid UTF-8."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True
