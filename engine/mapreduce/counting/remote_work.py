"""Files of `engine count` that are at URLs: the finished table, and the intermediate files of
Spark's executors."""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import BinaryIO

from engine.errors import EngineError, NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.inputs.remote.remote_requests import (
    check_bucket,
    is_s3,
    open_system,
    retry,
    upload_file,
)
from engine.mapreduce.inputs.remote.url_names import canonical_url, is_http

WORK_PREFIX = ".engine-count-"
_REQUEST_BYTES = 16 << 20


def check_url(flag: str, url: str) -> None:
    """Raise UsageError unless files can be written at or below a URL."""
    name = public_name(url)
    if set(name) & set("*?["):
        raise UsageError(f"{flag} {name}: give a name without *, ? and [, which make a pattern.")
    if is_http(url) or not name.partition("://")[2].strip("/"):
        raise UsageError(f"{flag} {name}: this cannot be written; give a URL such as s3://a/b.")
    open_system(url, "written")


def identity_of_result(url: str) -> str:
    """Return the URL of a result in a canonical form without credentials, so that all spellings of
    it compare equal."""
    return canonical_url(public_name(url))


def work_name(result: str | None) -> str:
    """Return the name of a count's remote work folder. It is derived from the URL of the result, so
    that a resume finds it again. Without such a URL, it is random."""
    if result is None:
        return WORK_PREFIX + os.urandom(12).hex()
    return WORK_PREFIX + sha256(os.fsencode(identity_of_result(result))).hexdigest()[:24]


class _RemotePath:
    """A file or a folder at a URL. Methods raise an EngineError if requests keep failing."""

    def __init__(self, url: str) -> None:
        self.url, self.name = url, public_name(url)
        self._system, self._path = open_system(url, "written")

    def kind(self) -> str:
        """Return "file", "directory", or "" if there is neither."""

        def request() -> str:
            try:
                return str(self._system.info(self._path)["type"])
            except FileNotFoundError as error:
                check_bucket(self.url, error)
                return ""

        return retry(self.url, request)

    def _make_folder(self, path: str) -> None:
        if not is_s3(self.url):  # on S3, this would create a bucket
            self._system.makedirs(path, exist_ok=True)

    def _upload(self, local: str, draft_suffix: str) -> None:
        """Upload a local file to this URL, so that it appears there only when it is complete."""
        if is_s3(self.url):  # an upload to S3 is atomic
            upload_file(self.url, self._system, local, self._path)
            return
        parent, _, name = self._path.rpartition("/")
        self._make_folder(parent)
        upload_file(self.url, self._system, local, draft := f"{parent}/.{name}.{draft_suffix}")
        self._system.mv(draft, self._path)

    def _abort_uploads(self, is_folder: bool) -> None:
        """Abort the unfinished multipart uploads that killed processes have left at this path. S3
        keeps storing them, although they appear in no listing."""
        if not is_s3(self.url):
            return
        bucket, _, key = self._path.partition("/")
        call = partial(self._system.call_s3, Bucket=bucket)

        def request() -> None:
            for upload in call("list_multipart_uploads", Prefix=key).get("Uploads", ()):
                if upload["Key"].startswith(f"{key}/") if is_folder else upload["Key"] == key:
                    call("abort_multipart_upload", Key=upload["Key"], UploadId=upload["UploadId"])

        with suppress(EngineError):  # a count does not require the rights for this
            retry(self.url, request, is_optional=True)


class RemoteResult(_RemotePath):
    """The finished table of `engine count`, if `--out` is a URL."""

    def has_bytes_of(self, local: str) -> bool:
        """Return whether the file at this URL has the same bytes as the local file `local`."""

        def compare() -> bool:
            if self._system.size(self._path) != os.path.getsize(local):
                return False
            with open(local, "rb") as ours, self._system.open(self._path, "rb") as theirs:
                blocks = iter(partial(ours.read, _REQUEST_BYTES), b"")
                return all(block == theirs.read(len(block)) for block in blocks)

        return retry(self.url, compare)

    def replace_by(self, local: str) -> None:
        """Upload a file, so that a reader finds the old table or the whole new one."""
        self._abort_uploads(is_folder=False)
        retry(self.url, partial(self._upload, local, "engine-upload"))


class RemoteTaskFile(_RemotePath):
    """An intermediate file at a URL, which one task of a count writes and later tasks read."""

    def download(self, target: BinaryIO, start: int = 0, end: int | None = None) -> None:
        """Download the file, or its bytes from `start` to `end`, into the open file `target`."""
        if end is None:
            end = retry(self.url, partial(self._system.size, self._path))
        for at in range(start, end, _REQUEST_BYTES):
            span = {"start": at, "end": min(at + _REQUEST_BYTES, end)}
            target.write(retry(self.url, partial(self._system.cat_file, self._path, **span)))

    def upload(self, local: str) -> None:
        """Create or replace the file. It is safe if another attempt of the same task does so at the
        same time."""
        retry(self.url, partial(self._upload, local, os.urandom(8).hex()))

    def remove(self) -> None:
        """Delete the file."""
        with suppress(NotFoundError):
            retry(self.url, partial(self._system.rm_file, self._path))


class RemoteWork(_RemotePath):
    """The folder at a URL in which Spark's executors write the files of a count."""

    def make_folder(self, name: str) -> str:
        """Create a subfolder, unless the server has no real folders, and return its URL."""
        retry(self.url, partial(self._make_folder, f"{self._path}/{name}"))
        return f"{self.url}/{name}"

    def remove(self, kept: Container[str] = ()) -> None:
        """Delete the folder, or all of its entries but the `kept` ones."""

        def request() -> None:
            with suppress(FileNotFoundError):
                paths = self._system.ls(self._path, detail=False) if kept else [self._path]
                for path in paths:
                    is_itself = bool(kept) and path.rstrip("/") == self._path
                    if not is_itself and os.path.basename(path.rstrip("/")) not in kept:
                        self._system.rm(path, recursive=True)

        self._abort_uploads(is_folder=True)
        retry(self.url, request)
