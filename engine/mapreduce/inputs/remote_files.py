"""Inputs at URLs, through fsspec: lists folders and patterns, and reads files.

The planner lists the files, and workers read them while they download them. A file is identified by
its size and version (ETag or time). Credentials in a URL reach the workers' fsspec and nothing
else: names, messages and the journal have the URL without them.
"""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, TypeVar
from urllib.parse import unquote

from engine.errors import ConnectionFailed, EngineError, JobFailed, NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import (
    HEAD_BYTES,
    Identity,
    InputFile,
    is_hidden_match,
    order_outputs,
    public_name,
    stream_input,
)
from engine.mapreduce.outputs.output_committer import FORMAT, MANIFEST
from engine.storage.files import is_disk_full

ATTEMPTS = 3
"""Attempts of a request whose connection fails."""
SILENCE_SECONDS = 60
"""Timeout of an HTTP server that sends nothing; a download as a whole has none."""
_VERSION_FIELDS = (
    "ETag",
    "etag",
    "generation",
    "Last-Modified",
    "LastModified",
    "mtime",
    "created",
)
"""Entries of fsspec's file information that change with the content; the first one is used."""

_HTTP_HEADERS = {"Accept-Encoding": "identity"}
_PARTIAL_CONTENT = 206
_FIRST_BYTES, _REQUEST_BYTES_MAX = 4 << 20, 16 << 20
"""Sizes of requests to an object store, for a file that is read from its beginning."""
_SKIP_MAX = 1 << 20
"""Reading over this many bytes is cheaper than a new request."""

Info = dict[str, Any]
_Result = TypeVar("_Result")


# --- listing -------------------------------------------------------------------------------------


def find_remote(url: str, warn: Callable[[str], object] = len) -> list[InputFile]:
    """Return the file at a URL, or the files of a folder or pattern, sorted by path."""
    with _explain_errors(url):
        system, path = _open_system(url)
        is_http = _is_http(url)
        # In HTTP, "?" begins the query, and brackets may be a part of the host.
        wildcard = (
            re.search(r"\*", path.partition("?")[0]) if is_http else re.search(r"[*?[]", path)
        )
        if wildcard and (is_http or not system.exists(path)):
            root = path[: path.rfind("/", 0, wildcard.start()) + 1]
            files = _match_pattern(system, root, path.removeprefix(root), is_http)
            if not files:
                raise NotFoundError(f"{public_name(url)}: no file matches this pattern.")
        else:
            info = system.info(path)
            if not _is_folder(url, info):
                return [_make_input(url, info)]
            root = path.rstrip("/") + "/"
            files = _match_pattern(system, root, "**", is_http)
            if not files:
                raise NotFoundError(f"{public_name(url)}: no files in it to read.")
        # fsspec's paths lack the scheme, and the host of some protocols.
        base = url.rstrip("/").removesuffix(path.rstrip("/"))
        manifests = _read_manifests(system, files)
        return [
            _make_input(base + name, system.info(name) if is_http else files[name])
            for name in order_outputs(sorted(files), manifests)
        ]


def _match_pattern(system: Any, root: str, pattern: str, is_http: bool) -> dict[str, Info]:
    """Return the files below `root` that match, or are in a folder that does, by their paths."""
    from fsspec.utils import glob_translate

    matches = re.compile(glob_translate(pattern.rstrip("/"))).match
    files = _list_candidates(system, root, pattern.rstrip("/").split("/"), is_http)

    def is_wanted(relative: str) -> bool:
        parts = relative.split("/")
        found = any(matches("/".join(parts[:count])) for count in range(len(parts), 0, -1))
        return found and not is_hidden_match(relative, pattern)

    return {name: info for name, info in files.items() if is_wanted(name.removeprefix(root))}


def _list_candidates(system: Any, folder: str, parts: list[str], is_http: bool) -> dict[str, Info]:
    """Return the files below a folder, without subfolders in which `parts` cannot match."""
    from fsspec.utils import glob_translate

    is_whole = not parts or parts[0] == "**"
    if is_whole and not is_http:  # one request lists all files of an object store
        found = system.find(folder, detail=True)
        return {name: info for name, info in found.items() if not name.endswith("/")}
    files: dict[str, Info] = {}
    for name, info in _list_folder(system, folder, is_http).items():
        below = name.rstrip("/")
        if info["type"] != "directory":
            files[name] = info
        elif is_whole or re.match(glob_translate(parts[0]), below.removeprefix(folder)):
            files |= _list_candidates(system, f"{below}/", [] if is_whole else parts[1:], is_http)
    return files


def _list_folder(system: Any, folder: str, is_http: bool) -> dict[str, Info]:
    """Return the entries of a folder, without itself and the other links of an index page."""
    try:
        entries = {info["name"]: info for info in system.ls(folder, detail=True)}
    except FileNotFoundError:
        return {}
    other = re.compile(r"[?#]|(^|/)\.\.?(/|$)" if is_http else "^$")
    return {
        name: info
        for name, info in entries.items()
        if name.startswith(folder) and name != folder and not other.search(name[len(folder) :])
    }


def _is_folder(url: str, info: Info) -> bool:
    if not _is_http(url):
        return bool(info["type"] == "directory")
    is_page = info.get("mimetype") == "text/html" and "?" not in url
    return is_page and info.get("url", url).endswith("/")


def _read_manifests(system: Any, files: dict[str, Info]) -> dict[str, dict[str, Any]]:
    """Return the manifests of jobs among the files."""
    manifests = {}
    for name in files:
        if os.path.basename(name) != MANIFEST:
            continue
        if FORMAT.encode() in system.cat_file(name, start=0, end=HEAD_BYTES)[:HEAD_BYTES]:
            manifests[name] = json.loads(system.cat_file(name))
    return manifests


def _make_input(url: str, info: Info) -> InputFile:
    name, identity = public_name(url), _identity(info)
    return InputFile(name, identity, url) if identity else stream_input(name, url)


def _identity(info: Info) -> Identity | None:
    """Return the identity of a file, or None if the server gives no size or no version."""
    version = next((info[field] for field in _VERSION_FIELDS if info.get(field)), None)
    if version is None or info.get("size") is None:
        return None
    return info["size"], int.from_bytes(blake2b(str(version).encode(), digest_size=7).digest()), 0


# --- reading -------------------------------------------------------------------------------------


class RemoteFile(io.RawIOBase):
    """The file at a URL, read while it is downloaded. A broken connection continues where it was.

    Raises JobFailed if the file no longer has its `identity`, and another EngineError if it cannot
    be read.
    """

    def __init__(self, url: str, identity: Identity, scratch: str | None = None) -> None:
        self._url, self._identity, self._size = url, identity, identity[0]
        self._file: Any = None
        """The file of fsspec, except for HTTP."""
        self._stream: Any = None
        """Answer to the last request: the bytes from `_stream_position` to `_stream_end`."""
        with _explain_errors(url):
            self._system, self._path = _open_system(url)
        self._position = self._sought = self._stream_position = self._stream_end = 0
        self._was_broken = False

    def check_unchanged(self) -> None:
        """Raise JobFailed if the file has another size or version now."""
        if _identity(_retry(self._url, lambda: self._system.info(self._path))) != self._identity:
            raise JobFailed(
                f"{public_name(self._url)}: changed while the job ran; "
                "run the job again on files that do not change."
            )

    def has_ranges(self) -> bool:
        """Return whether the server sends parts of the file, so that a seek is cheap."""
        if not _is_http(self._url):
            return True
        _retry(self._url, lambda: self._request(1, 2))
        return self._stream_position == 1

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        position = max(0, (0, self._position, self._size)[whence] + offset)
        if position != self._position:
            self._position = self._sought = position
        return position

    def readinto(self, buffer: Any, /) -> int:
        if (wanted := min(len(buffer), self._size - self._position)) <= 0:
            return 0
        data = _retry(self._url, lambda: self._read(wanted))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _read(self, wanted: int) -> bytes:
        try:
            reach = min(self._stream_end, self._stream_position + _SKIP_MAX)
            if self._stream is None or not self._stream_position <= self._position < reach:
                end = self._position + max(wanted, self._read_ahead())
                self._request(self._position, min(end, self._size))
            if self._was_broken:  # the rest of another version would look like damaged data
                self.check_unchanged()
                self._was_broken = False
            while True:
                skipped = min(self._position - self._stream_position, _SKIP_MAX)
                if not (data := self._stream.read(skipped or wanted)):
                    self.check_unchanged()
                    raise OSError(f"the data ends after {self._stream_position} bytes")
                self._stream_position += len(data)
                if not skipped:
                    return bytes(data)
        except BaseException:
            self._was_broken = True
            self._disconnect()
            raise

    def _read_ahead(self) -> int:
        """Return the size of a request. It is small after a seek, as between columns of Parquet."""
        if self._sought:
            return min((self._position - self._sought) // 4, _REQUEST_BYTES_MAX)
        if _is_http(self._url):
            return self._size
        return min(_FIRST_BYTES + self._position, _REQUEST_BYTES_MAX)

    def _request(self, start: int, end: int) -> None:
        """Open a stream of bytes [start, end), or of all if the server has no ranges."""
        self._disconnect()
        system, path, whole = self._system, self._path, (0, self._size)
        if _is_http(self._url):
            part = {} if (start, end) == whole else {"Range": f"bytes={start}-{end - 1}"}
            headers = _HTTP_HEADERS | part
            self._stream = system.open(path, block_size=0, size=self._size, headers=headers)
            if self._stream.r.status != _PARTIAL_CONTENT:
                start, end = whole
        else:
            if self._file is None or self._was_broken:
                self._file = system.open(path, cache_type="none")
            self._file.seek(start)
            self._stream = io.BytesIO(self._file.read(end - start))
        self._stream_position, self._stream_end = start, end

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()

    def close(self) -> None:
        self._disconnect()
        if self._file is not None:
            self._file.close()
        super().close()


def download(url: str, target: str) -> str:
    """Write the file at a URL to `target`; return a warning, or ""."""
    with _explain_errors(url):
        system, path = _open_system(url)
    _retry(url, lambda: system.get_file(path, target))
    return ""


def _retry(url: str, request: Callable[[], _Result]) -> _Result:
    """Return the result of a request to the file system of a URL."""
    attempts_left = ATTEMPTS
    while True:
        try:
            with _explain_errors(url):
                return request()
        except ConnectionFailed:
            if not (attempts_left := attempts_left - 1):
                raise


# --- file systems and their errors ---------------------------------------------------------------


def _is_http(url: str) -> bool:
    return url.startswith(("http://", "https://"))


def _open_system(url: str) -> tuple[Any, str]:
    """Return the file system of a URL, and its path there. Raises UsageError."""
    name, scheme = public_name(url), url.partition("://")[0]
    if "::" in scheme or re.search(r"::\w+://", url):
        raise UsageError(f"{scheme}://…: chained URLs cannot be read; give the URL of the file.")
    if scheme in ("s3", "s3a") and name != url:
        raise UsageError(
            f"{name}: an S3 URL cannot contain credentials; "
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
        )
    try:
        import fsspec

        if scheme not in fsspec.available_protocols() and scheme not in fsspec.registry:
            raise UsageError(f"{name}: unknown protocol {scheme}; common ones are https and s3.")
        options = _http_options(url) if _is_http(url) else {}
        system, path = fsspec.core.url_to_fs(url, use_listings_cache=False, **options)
    except ImportError as error:
        if error.name == "fsspec" or scheme in ("http", "https", "s3", "s3a"):
            raise UsageError(f"{name} cannot be read without engine[remote]; install it.") from None
        raise UsageError(f"{name} cannot be read without a further package: {error}.") from None
    return system, path


def _http_options(url: str) -> dict[str, Any]:
    from importlib import import_module

    timeout = import_module("aiohttp").ClientTimeout(
        total=None, sock_connect=SILENCE_SECONDS, sock_read=SILENCE_SECONDS
    )
    return {
        "client_kwargs": {"timeout": timeout, "trust_env": True},  # proxies and ~/.netrc
        "headers": _HTTP_HEADERS,
        "encoded": "%" in url.partition("?")[2],  # a signature covers the query as it is written
        "simple_links": False,
    }


@contextmanager
def _explain_errors(url: str) -> Iterator[None]:
    """Convert the errors of fsspec and its drivers, which share no class, to one sentence."""
    try:
        yield
    except EngineError:
        raise
    except Exception as error:
        if isinstance(error, OSError) and is_disk_full(error):
            raise
        # Without the cause, since a traceback would show the credentials in its text.
        raise _explain(url, error) from None


def _explain(url: str, error: BaseException) -> EngineError:
    name = public_name(url)
    if _is_http(url) and isinstance(error, FileNotFoundError) and error.__cause__ is not None:
        error = error.__cause__  # fsspec reports every failure as a missing file
    status = getattr(error, "status", None)
    if status in (404, 410) or isinstance(error, FileNotFoundError):
        return NotFoundError(f"{name}: not found; check the URL.")
    reason = f"HTTP status {status}" if status else _without_secrets(url, error)
    if status in (401, 403) or isinstance(error, PermissionError):
        return NotFoundError(f"{name}: access denied ({reason}); check the credentials.")
    if "Credentials" in type(error).__name__:
        return UsageError(
            f"{name}: no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
            "or FSSPEC_S3_ANON=true for a public bucket."
        )
    return ConnectionFailed(f"{name}: cannot be read ({reason}); check the URL and the server.")


def _without_secrets(url: str, error: BaseException) -> str:
    """Return the text of an error, or its type if the text may contain credentials of the URL."""
    text = " ".join(str(error).split()).rstrip(".")
    password = re.search(r"://[^/:]*:([^@]+)@", url)
    shows_url = url != public_name(url) and ("://" in text or "?" in text or "@" in text)
    if not text or shows_url or (password and unquote(password[1]) in unquote(text)):
        return type(error).__name__
    return text[:200]
