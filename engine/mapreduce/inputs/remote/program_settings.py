"""Passes the fsspec configuration that the user's program has set in memory on to its workers, and
keeps its credentials out of messages."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

from engine.errors import UsageError
from engine.mapreduce.request import NotForWorkers
from engine.static_typing import Any

_SECRET_NAMES = ("key", "secret", "token", "pass", "auth", "credential", "connection", "cookie")
"""A setting of fsspec counts as a credential if its name contains one of these words."""
_SECRET_LENGTH_MIN = 4


def _configuration() -> dict[str, Any]:
    return getattr(sys.modules.get("fsspec.config"), "conf", {})


def fsspec_settings() -> dict[str, str]:
    """Return the settings of each protocol in `fsspec.config.conf` as JSON. Protocols whose
    settings cannot be converted to JSON are left out."""
    found = {}
    for protocol, options in _configuration().items():
        import json  # fsspec has imported it

        try:
            found[protocol] = json.dumps(options)
        except TypeError, ValueError:
            continue
    return found


def settings_for(texts: Iterable[str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the `fsspec_settings` that the URLs in `texts` need, and the names of the protocols
    whose settings are left out."""
    if not (settings := fsspec_settings()):
        return {}, ()
    import re

    from fsspec import get_filesystem_class

    # Each part of a chain such as zip::s3://… counts, but not a URL in a path or a query.
    scheme = re.compile(r"(?<![\w+./=?&-])[A-Za-z][\w+.-]*(?=://|::)")
    needed = {"file", *(name for text in texts if "://" in text for name in scheme.findall(text))}
    for name in list(needed):
        try:
            aliases = get_filesystem_class(name).protocol  # fsspec applies the settings of all
        except ImportError, ValueError:
            continue
        needed.update([aliases] if isinstance(aliases, str) else aliases)
    sent = {protocol: text for protocol, text in settings.items() if protocol in needed}
    return sent, tuple(sorted(settings.keys() - needed))


class _Withheld:
    """Stand-in for the settings of a protocol, which raises an error when fsspec reads them."""

    def __init__(self, protocol: str) -> None:
        self._url = f"{protocol}://"

    def keys(self) -> None:
        raise UsageError(
            f"The job's code opens {self._url}, whose fsspec settings are not sent to Spark, since "
            "no input, output or option has such a URL; make the URL an option of the job."
        )


def refuse_withheld(protocols: Iterable[str]) -> None:
    """On an executor, make fsspec fail for these protocols unless it has its own settings for them.
    With its defaults instead of the driver's settings, a job might read another server."""
    try:
        from fsspec.config import conf
    except ImportError:
        return
    for protocol in protocols:
        conf.setdefault(protocol, _Withheld(protocol))


def fsspec_variables() -> dict[str, str]:
    """Return this process's fsspec settings as environment variables, such as `FSSPEC_S3`, from
    which fsspec reads them in a worker."""
    return {f"FSSPEC_{protocol.upper()}": text for protocol, text in fsspec_settings().items()}


def shows_credentials(text: str) -> bool:
    """Return whether a text would reveal credentials: it has a URL with a user name, or a secret
    from fsspec's settings."""
    import re

    if re.search(r"://[^/\s]*@", text):
        return True
    words = (word for secret in _secrets(_configuration()) for word in secret.split())
    return any(len(word) >= _SECRET_LENGTH_MIN and word in text for word in words)


def _secrets(value: Any, is_secret: bool = False) -> Iterator[str]:
    if isinstance(value, dict):
        for name, inner in value.items():
            is_named = any(part in str(name).lower() for part in _SECRET_NAMES)
            yield from _secrets(inner, is_secret or is_named)
    elif is_secret and isinstance(value, str):
        yield value


def check_file_systems(inputs: Iterable[str]) -> None:
    """Raise NotForWorkers if an input is on an fsspec file system that a new process could not
    open, such as `memory://`."""
    if (fsspec := sys.modules.get("fsspec")) is None:
        return
    for protocol in sorted({name.partition("://")[0] for name in inputs if "://" in name}):
        is_own = protocol in fsspec.registry and protocol not in fsspec.available_protocols()
        is_sent = protocol not in fsspec.config.conf or protocol in fsspec_settings()
        if protocol == "memory" or is_own or not is_sent:
            raise NotForWorkers(
                f"has inputs in {protocol}://, which only this process has; copy them to files"
            )
