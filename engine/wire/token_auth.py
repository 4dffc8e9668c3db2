"""Token file that protects a TCP port on loopback, and challenge-response proofs.

A port on loopback is open to every user of the machine, unlike an ipc socket in a private
directory. So a server that listens at one writes 32 random bytes as hex into a file that only its
owner can read, and clients must know them. The token itself is never sent: each side proves its
knowledge with an HMAC-SHA256 over both sides' nonces and the name of its own side, so that a proof
cannot be replayed or reflected (the handshake is described in `engine.wire.endpoint`).
"""

from __future__ import annotations

import os

from engine.bounded_input import read_limited
from engine.errors import RefusedError, unreadable_file
from engine.permissions import ACCESS, chmod_advice, has_trusted_owner, others_may
from engine.text_decoding import decode_text

FILE_BYTES_MAX = 4096
TOKEN_BYTES = 32
NONCE_BYTES = 16


def is_keyring_path(path: str) -> bool:
    """Return whether a path is a key folder (`engine.wire.keyring`) or FOLDER/NAME of a key in it,
    rather than a token file."""
    return os.path.isdir(path) or os.path.isfile(f"{path}.secret")


def make_token(path: str) -> str:
    """Write a new token to `path` (mode 0600, never over an existing file) and return it as hex."""
    token = os.urandom(TOKEN_BYTES).hex()
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise RefusedError(
            f"{path} exists: a token is never overwritten; remove the file or choose another name."
        ) from None
    with open(fd, "wb") as file:
        os.fchmod(fd, 0o600)
        file.write(token.encode() + b"\n")
    return token


def read_token(path: str) -> str:
    """Return the token in `path`, as hex. Raises RefusedError if other users could access the
    file."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        missing = f"There is no token file {path}: give the server's token file."
        name = f"The token file {path}"
        raise unreadable_file(name, error, missing=missing, error_class=RefusedError) from None
    with open(fd, "rb") as file:
        status, text = os.fstat(fd), read_limited(file, FILE_BYTES_MAX, path, RefusedError)
    if not has_trusted_owner(status):
        raise RefusedError(f"The token file {path} belongs to another user, so it is not trusted.")
    if others_may(status, ACCESS):
        advice = chmod_advice(path, 600)
        raise RefusedError(f"The token file {path} is open to other users: {advice}.")
    return _parse_token(text, path)


def _parse_token(text: bytes, path: str) -> str:
    try:
        token = decode_text(text, path).strip()
        if len(bytes.fromhex(token)) == TOKEN_BYTES:
            return token
    except ValueError:
        pass
    raise RefusedError(f"{path} does not hold a token of {2 * TOKEN_BYTES} hex digits.")


def proof(token: str, side: str, dialer_nonce: bytes, listener_nonce: bytes) -> bytes:
    """Return the HMAC with which one side of a handshake proves that it knows the token. `side` is
    "dialer" or "listener"."""
    import hmac  # 3 ms, only needed for TCP

    message = side.encode() + b"\0" + dialer_nonce + listener_nonce
    return hmac.digest(bytes.fromhex(token), message, "sha256")


def proof_matches(given: bytes, expected: bytes) -> bool:
    """Compare two proofs in constant time."""
    import hmac

    return hmac.compare_digest(given, expected)
