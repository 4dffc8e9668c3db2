"""Integrity values of npm packages, checked by the rules of W3C's Subresource Integrity.

A value holds one or more hashes, separated by spaces: `sha512-BASE64 sha1-BASE64`. Only those of
the strongest known algorithm count, and one of them must match. Registries also publish SHA-1,
which the W3C's rules leave out; it is the weakest one here.
"""

from __future__ import annotations

ALGORITHMS = ("sha512", "sha384", "sha256", "sha1")
"""The known algorithms, strongest first."""


def strongest_hashes(integrity: str) -> tuple[str, frozenset[str]]:
    """Return the strongest known algorithm that an integrity value uses, and the value's base64
    hashes for that algorithm. The algorithm is "" if the value uses no known one."""
    found: dict[str, set[str]] = {}
    for item in integrity.split():
        algorithm, _, value = item.partition("?")[0].partition("-")
        found.setdefault(algorithm.lower(), set()).add(value.replace("-", "+").replace("_", "/"))
    for algorithm in ALGORITHMS:
        if algorithm in found:
            return algorithm, frozenset(found[algorithm])
    return "", frozenset()


def compute(data: bytes, algorithm: str) -> str:
    """Hash `data` with `algorithm`, and return the result as an integrity value, such as
    `sha512-BASE64`."""
    import base64
    import hashlib

    digest = hashlib.new(algorithm, data, usedforsecurity=False).digest()
    return f"{algorithm}-{base64.b64encode(digest).decode()}"


def from_shasum(shasum: str) -> str:
    """Return the integrity value for npm's old field `shasum`, a SHA-1 in hexadecimal digits."""
    import base64

    try:
        return "sha1-" + base64.b64encode(bytes.fromhex(shasum)).decode()
    except ValueError:
        return "sha1-invalid"  # it matches nothing


def mismatch(data: bytes, integrity: str) -> str:
    """Check `data` against an integrity value. Return "" if it matches, and otherwise the integrity
    value that `data` really has.

    A value without a known algorithm never matches.
    """
    algorithm, hashes = strongest_hashes(integrity)
    found = compute(data, algorithm or ALGORITHMS[0])
    return "" if found.partition("-")[2] in hashes else found
