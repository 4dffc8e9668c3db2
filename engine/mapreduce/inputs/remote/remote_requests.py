"""Opens fsspec's file systems, retries failed requests, and turns their errors into clear messages.

Credentials in a URL are passed only to fsspec. Messages show the URL without them.
"""

from __future__ import annotations

import os
import random
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from hashlib import blake2b
from time import time
from typing import Any
from urllib.parse import unquote

from engine.errors import ConnectionFailed, EngineError, NotFoundError, UsageError
from engine.extras import install_advice
from engine.mapreduce.inputs.input_files import Identity, public_name
from engine.mapreduce.inputs.remote.program_settings import shows_credentials
from engine.mapreduce.inputs.remote.url_names import is_http
from engine.storage.files import is_disk_full
from engine.terminal import print_notice
from engine.waiting import pause

FAILURE_PAUSES = (0.0, 0.5, 1.0)
"""Seconds before each retry of a request whose connection has failed."""
BUSY_PAUSES: tuple[float, ...] = (0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
"""Seconds to wait before each retry if the server is busy or reports an internal error. A longer
`Retry-After` takes precedence."""
RETRY_AFTER_MAX = 600
"""The longest `Retry-After`, in seconds, for which a job waits. If a server asks for more, the job
fails."""
SILENCE_SECONDS = 60
"""A request fails if an HTTP server sends nothing for this many seconds. There is no limit for a
download as a whole."""
_NOTICE_SECONDS = 10
_UPLOAD_PART_BYTES, _UPLOAD_PARTS_MAX = 8 << 20, 10_000
_VERSION_FIELDS = "ETag", "etag", "generation", "Last-Modified", "LastModified", "mtime", "created"
"""The keys of fsspec's file information that can serve as a file's version, because they change
with its content. The first one that is present is used."""

Info = dict[str, Any]
_jitter = random.SystemRandom()  # forked workers must differ, and a job may have seeded `random`


class RequestFailed(ConnectionFailed):
    """Raised for a failed request that may be retried. `pauses` has the seconds to wait before each
    retry, and `retry_after` the wait that the server has asked for."""

    pauses: tuple[float, ...] = ()
    retry_after = 0.0
    status = 0


class MissingBucket(NotFoundError):
    """The bucket of a URL does not exist."""


def identity_of(info: Mapping[str, Any]) -> Identity | None:
    """Return (size, hash of the version, 0) for a remote file, by which a change to it is detected.
    Returns None if the server reports no size or no version."""
    version = next((info[field] for field in _VERSION_FIELDS if info.get(field)), None)
    if version is None or info.get("size") is None:
        return None
    text = str(version).encode(errors="surrogateescape")
    return info["size"], int.from_bytes(blake2b(text, digest_size=7).digest()), 0


# --- file systems --------------------------------------------------------------------------------


def is_s3(url: str) -> bool:
    """Return whether a URL is that of an object or folder in S3."""
    return url.startswith(("s3://", "s3a://"))


def open_system(url: str, access: str = "read") -> tuple[Any, str]:
    """Return the fsspec file system for a URL, and the URL's path in that file system. Raises
    UsageError if the URL is not supported, or needs a package that is not installed."""
    name, scheme = public_name(url), url.partition("://")[0].lower()
    if "::" in scheme or (re.search(r"::\w+://", url) and not is_http(url)):
        raise UsageError(f"{scheme}://…: chained URLs cannot be {access}; give the last one alone.")
    if is_s3(url) and name != url:
        raise UsageError(
            f"{name}: give the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
            "not in the URL."
        )
    try:
        import fsspec

        if scheme not in fsspec.available_protocols() and scheme not in fsspec.registry:
            raise UsageError(f"{name}: unknown protocol {scheme}; common ones are https and s3.")
        driver = fsspec.get_filesystem_class(scheme)  # `url_to_fs` would split a key at "::"
        options = _http_options() if is_http(url) else driver._get_kwargs_from_urls(url)
        return driver(use_listings_cache=False, **options), driver._strip_protocol(url)
    except ImportError as error:
        what = f"{name} cannot be {access} without"
        if error.name == "fsspec" or is_http(url) or is_s3(url):
            raise UsageError(f"{what} support for URLs; {install_advice('remote')}") from None
        raise UsageError(f"{what} a further package: {error}.") from None


def upload_file(url: str, system: Any, local: str, path: str) -> None:
    """Upload the file `local` to `path` on the fsspec file system of `url`. For S3, the size and
    number of concurrent parts are limited, since s3fs would otherwise hold up to 500 MB in memory.
    """
    part_bytes = max(_UPLOAD_PART_BYTES, os.path.getsize(local) // _UPLOAD_PARTS_MAX + 1)
    limits = {"chunksize": part_bytes, "max_concurrency": 4} if is_s3(url) else {}
    system.put_file(local, path, **limits)


def _http_options() -> dict[str, Any]:
    from importlib import import_module

    timeout = import_module("aiohttp").ClientTimeout(
        total=None, sock_connect=SILENCE_SECONDS, sock_read=SILENCE_SECONDS
    )
    # `trust_env` is for proxies and ~/.netrc. aiohttp would decompress a cut body without an error.
    return {"client_kwargs": {"timeout": timeout, "trust_env": True, "auto_decompress": False}}


# --- retries -------------------------------------------------------------------------------------


def retry[Result](url: str, request: Callable[[], Result], *, is_optional: bool = False) -> Result:
    """Call `request` and return its result. After a temporary error, wait and call it again.

    With `is_optional`, it is retried only if the server says that it is busy (status 429 or 503).
    """
    failures = 0
    while True:
        try:
            with explain_errors(url):
                return request()
        except RequestFailed as error:
            if failures >= len(error.pauses) or (is_optional and error.status not in (429, 503)):
                raise
            seconds = max(error.retry_after, error.pauses[failures] * _jitter.uniform(0.8, 1.2))
            if seconds >= _NOTICE_SECONDS:
                notice = f"{public_name(url)}: HTTP status {error.status}; retry in {seconds:.0f} s"
                print_notice(notice)
        pause(seconds)
        failures += 1


def parse_time(text: str | None) -> float | None:
    """Return the time in an HTTP header in seconds since 1970, or None if it is not valid."""
    with suppress(ValueError, OverflowError):
        found = parsedate_to_datetime(text or "")
        return found.replace(tzinfo=found.tzinfo or UTC).timestamp()
    return None


def _retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that the header `Retry-After` asks to wait, or 0. If it holds a date, the
    wait is measured from the server's own `Date` header."""
    text = headers.get("retry-after", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]*)?", text):
        return float(text)
    return max(0, (parse_time(text) or 0) - (parse_time(headers.get("date")) or time()))


# --- errors --------------------------------------------------------------------------------------


def request_failed(
    url: str, reason: str, pauses: tuple[float, ...] = FAILURE_PAUSES, advice: str = ""
) -> RequestFailed:
    """Return the `RequestFailed` error for a URL that cannot be read. `pauses` are the seconds that
    `retry` waits before each further attempt."""
    advice = advice or "check the URL and the server"
    error = RequestFailed(f"{public_name(url)}: cannot be read ({reason}); {advice}.")
    error.pauses = pauses
    return error


def status_error(url: str, status: int, headers: Mapping[str, str]) -> EngineError:
    """Return the error for an HTTP response whose status is not a success. The error says whether,
    and after which pauses, to retry."""
    reason = f"HTTP status {status}"
    if status in (404, 410):
        return NotFoundError(f"{public_name(url)}: not found; check the URL.")
    if status in (401, 403):
        return _access_denied(url, reason)
    if status not in (202, 408, 429) and (status < 500 or status in (501, 505)):
        return request_failed(url, f"{reason}, which is not the file", ())
    seconds, pauses = _retry_after(headers), BUSY_PAUSES
    if status == 202:
        reason += ": the file is not ready"
    if seconds > RETRY_AFTER_MAX:
        reason += f", retry after {seconds:,.0f} s, and the limit is {RETRY_AFTER_MAX} s"
        pauses = ()
    error = request_failed(url, reason, pauses, "check the server, or try again later")
    error.retry_after, error.status = seconds, status
    return error


def s3_reply(error: BaseException | None) -> dict[str, Any]:
    """Return the S3 response that botocore has attached to an exception, or to an exception in its
    chain of causes. Returns {} if there is none."""
    while error is not None and not isinstance(getattr(error, "response", None), dict):
        error = error.__cause__
    return getattr(error, "response", {})


def check_bucket(url: str, error: BaseException) -> None:
    """Raise MissingBucket if S3 has replied that the bucket of a URL does not exist."""
    if s3_reply(error).get("Error", {}).get("Code") == "NoSuchBucket":
        name = public_name(url)
        raise MissingBucket(f"{name}: there is no bucket {name.split('/')[2]}.") from None


@contextmanager
def explain_errors(url: str) -> Iterator[None]:
    """Convert any exception that fsspec or one of its drivers raises in the `with` block to an
    EngineError with a one-sentence message. A full local disk stays an OSError."""
    try:
        yield
    except EngineError:
        raise
    except Exception as error:
        if isinstance(error, OSError) and is_disk_full(error):
            raise
        check_bucket(url, error)
        # Without the cause, since a traceback would show the credentials in its text.
        raise _explain(url, error) from None


def _explain(url: str, error: BaseException) -> EngineError:
    if isinstance(error, FileNotFoundError):
        return status_error(url, 404, {})
    if isinstance(error, PermissionError):
        return _access_denied(url, _without_secrets(url, error))
    if "Credentials" in type(error).__name__:
        return UsageError(
            f"{public_name(url)}: no credentials; set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY, or FSSPEC_S3_ANON=true for a public bucket."
        )
    if type(error).__name__ == "ClientPayloadError":
        return request_failed(url, "the reply is cut")
    reply = s3_reply(error).get("ResponseMetadata", {})
    if (status := reply.get("HTTPStatusCode", 0)) == 429 or status >= 500:
        return status_error(url, status, reply.get("HTTPHeaders", {}))
    return request_failed(url, _without_secrets(url, error))


def _access_denied(url: str, reason: str) -> NotFoundError:
    return NotFoundError(f"{public_name(url)}: access denied ({reason}); check the credentials.")


def _without_secrets(url: str, error: BaseException) -> str:
    """Return the text of an exception, or only the name of its type if the text may contain
    credentials.

    Any text with a query string counts as unsafe, since the server may have redirected to a signed
    URL.
    """
    text = " ".join(str(error).split()).rstrip(".")
    password = re.search(r"://[^/:]*:([^@]+)@", url)
    shows_url = "?" in text or (url != public_name(url) and ("://" in text or "@" in text))
    shows_password = password and unquote(password[1]) in unquote(text)
    if not text or shows_url or shows_password or shows_credentials(text):
        return type(error).__name__
    return text[:200]
