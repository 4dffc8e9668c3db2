"""Download the tarball of an npm package from the registry that this machine is configured for.

npm itself need not be installed: `npm_config` finds the registry, and the tarball comes over HTTP.
Where that fails and npm is installed, `npm pack` is run, which can log in to private registries.
Either way the tarball must match the integrity value in the catalogue, and the one that the
registry publishes.
"""

from __future__ import annotations

import os

from engine.bounded_input import parse_json
from engine.corpora import download, integrity
from engine.corpora.catalogue import Edition
from engine.corpora.download import SourceUnavailable
from engine.corpora.npm_config import registry, run_npm

TARBALL_BYTES_MAX = 64 << 20
METADATA_BYTES_MAX = 8 << 20
PACK_OPTIONS = ("--silent", "--fetch-retries=0", "--fetch-timeout=5000")
"""Options for `npm pack` that make it fail quickly. With its default timeouts and retries, npm
takes minutes to give up without a network."""


class WrongIntegrity(Exception):
    """The tarball does not match an integrity value; it was not unpacked."""


def tarball(edition: Edition) -> tuple[bytes, str]:
    """Return the verified tarball of the edition's package, and a description of its origin.

    Raises SourceUnavailable if no registry is configured or it cannot be reached, and
    WrongIntegrity.
    """
    base, configured = registry()
    if not base:
        raise SourceUnavailable("npm's configuration names no registry")
    package = f"{edition.package}@{edition.package_version}"
    origin = f"{package} from {download.without_credentials(base)} ({configured})"
    published = ""
    try:
        data, published = _download(base, edition)
    except SourceUnavailable as error:
        data = _pack(base, package)
        if not data:
            raise SourceUnavailable(f"npm registry ({configured}): {error}") from error
        origin = f"{package} by npm pack"
    _verify(data, package, edition.integrity, "the catalogue has")
    if published:
        _verify(data, package, published, f"{download.without_credentials(base)} publishes")
    return data, origin


def _download(base: str, edition: Edition) -> tuple[bytes, str]:
    """Download the edition's npm package from the registry at `base`. Return the tarball, and the
    integrity value that the registry publishes for it, or "" if there is none."""
    name = edition.package
    usual = f"{base}/{name}/-/{name}-{edition.package_version}.tgz"
    url, published = _published(base, edition)
    # A mirror's metadata may name the registry that they were copied from: try the mirror first.
    if not url.startswith(f"{base}/"):
        try:
            return download.get(usual, limit=TARBALL_BYTES_MAX), published
        except download.Missing:
            if not url:
                raise
    return download.get(url, limit=TARBALL_BYTES_MAX), published


def _published(base: str, edition: Edition) -> tuple[str, str]:
    """Ask the registry at `base` about the edition's npm package. Return the URL and the integrity
    value of its tarball, each "" if the registry publishes none."""
    name, version = edition.package, edition.package_version
    try:
        metadata = parse_json(download.get(f"{base}/{name}", limit=METADATA_BYTES_MAX))
        dist = metadata["versions"][version]["dist"]
        url, value = str(dist["tarball"]), str(dist.get("integrity") or "")
        shasum = str(dist.get("shasum") or "")
    except download.Missing, ValueError, KeyError, TypeError, AttributeError:
        return "", ""  # a plain folder of tarballs: the catalogue's integrity value decides
    if not integrity.strongest_hashes(value)[0]:
        value = integrity.from_shasum(shasum) if shasum else ""
    return url, value


def _pack(base: str, package: str) -> bytes:
    """Download a package by running `npm pack`, and return the tarball, or b"" if that fails."""
    import tempfile

    with tempfile.TemporaryDirectory(prefix="engine-npm-") as folder:
        run_npm("pack", package, *PACK_OPTIONS, folder=folder, registry_url=base)
        packed = [name for name in os.listdir(folder) if name.endswith(".tgz")]
        if len(packed) != 1:
            return b""
        with open(os.path.join(folder, packed[0]), "rb") as file:
            return file.read(TARBALL_BYTES_MAX)


def _verify(data: bytes, package: str, expected: str, source: str) -> None:
    """Raise WrongIntegrity if the tarball does not match the expected integrity value."""
    found = integrity.mismatch(data, expected)
    if found:
        raise WrongIntegrity(f"the tarball of {package} has {found}, {source} {expected}")
