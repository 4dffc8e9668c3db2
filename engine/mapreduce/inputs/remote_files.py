"""Inputs at URLs, through fsspec: lists folders and patterns, and downloads files.

Only the planner, or the Spark executor that makes a decoded copy, uses the network; tasks read the
copy. A file is identified by its size and version (ETag or time). Credentials in a URL reach fsspec
and nothing else: names and messages have the URL without them.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any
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
"""Attempts of a download whose connection fails."""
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

Info = dict[str, Any]


# --- listing -------------------------------------------------------------------------------------


def find_remote(url: str) -> list[InputFile]:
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
    return InputFile(name, identity, name, source=url) if identity else stream_input(name, url)


def _identity(info: Info) -> Identity | None:
    """Return the identity of a file, or None if the server gives no size or no version."""
    version = next((info[field] for field in _VERSION_FIELDS if info.get(field)), None)
    if version is None or info.get("size") is None:
        return None
    return info["size"], int.from_bytes(blake2b(str(version).encode(), digest_size=7).digest()), 0


# --- downloads -----------------------------------------------------------------------------------


class _Stopped(Exception):
    """The download is no longer needed."""


def download(
    url: str, identity: Identity | None, target: str, is_stopped: Callable[[], bool] = bool
) -> bool:
    """Write the file at a URL to `target`; return False if it was stopped before the end.

    Raises JobFailed if the file no longer has its `identity`, and another EngineError if it cannot
    be read.
    """
    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            with _explain_errors(url):
                _download_once(url, identity, target, is_stopped)
            break
        except _Stopped:
            return False
        except ConnectionFailed:
            if not attempts_left or is_stopped():
                raise
    return True


def _download_once(
    url: str, identity: Identity | None, target: str, is_stopped: Callable[[], bool]
) -> None:
    system, path = _open_system(url)
    from fsspec.callbacks import Callback

    def check_stopped(*_: Any, **__: Any) -> None:
        if is_stopped():
            raise _Stopped

    try:
        system.get_file(path, target, callback=Callback(hooks={"stop": check_stopped}))
    except OSError as error:
        if not is_disk_full(error):
            raise
        raise JobFailed(
            f"{os.path.dirname(target)}: no space left for the copy of {public_name(url)}; "
            "free some, or name another disk with --scratch."
        ) from error
    if identity is None:
        return
    if _identity(system.info(path)) != identity or os.path.getsize(target) != identity[0]:
        raise JobFailed(
            f"{public_name(url)}: changed while the job ran; "
            "run the job again on files that do not change."
        )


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
        "headers": {"Accept-Encoding": "identity"},
        "encoded": "%" in url.partition("?")[2],  # a signature covers the query as it is written
        "simple_links": False,
    }


@contextmanager
def _explain_errors(url: str) -> Iterator[None]:
    """Convert the errors of fsspec and its drivers, which share no class, to one sentence."""
    try:
        yield
    except (EngineError, _Stopped):
        raise
    except Exception as error:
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
