"""`--out s3://BUCKET/DIR` and other URLs of fsspec: uploads the files of a job, the manifest last.

An object store cannot rename atomically. So an upload begins by writing `_uploading.json`, which
has the new manifest and the names of the files that it replaces. While that file exists, the output
is incomplete, and a later job knows which files it may delete.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from engine.errors import ConnectionFailed, EngineError, NotFoundError, RefusedError, UsageError
from engine.mapreduce.inputs.input_files import UPLOADING, is_url, public_name
from engine.mapreduce.inputs.listing import find_inputs, inside_output
from engine.mapreduce.inputs.remote.program_settings import shows_credentials
from engine.mapreduce.inputs.remote.remote_requests import check_bucket, is_s3, open_system
from engine.mapreduce.inputs.remote.url_names import canonical_url
from engine.mapreduce.outputs.output_committer import (
    BESIDE,
    JOB,
    MANIFESTS,
    STEPS,
    listed_outputs,
    manifest_bytes,
    manifest_name,
    parse_manifest,
    path_beside,
)
from engine.mapreduce.outputs.output_flags import MANIFEST_KIND
from engine.mapreduce.outputs.output_formats import format_of_manifest
from engine.mapreduce.outputs.output_reader import read_records
from engine.mapreduce.request import Request
from engine.mapreduce.sinks.sink import SinkState
from engine.storage.result_file import existing_file


class RemoteSink:
    """Uploads a job's output to a folder at a URL, such as `s3://bucket/out`, and reads it back. It
    implements `engine.mapreduce.sinks.sink.Sink` with fsspec."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.name = self.identity = public_name(url).rstrip("/")
        self._names: set[str] = set()
        """Entries of the folder at the last `inspect`."""
        self.work_folders: set[str] = set()
        """Which of the folders `.job` and `.steps` the last `inspect` has found at the URL. A job
        on Spark creates them there."""
        self._manifests: dict[str, dict[str, Any]] = {}
        """The manifests that the last `inspect` has found, by file name. One that lies beside the
        folder has the key `BESIDE`."""
        with self._explain_errors():
            self._system, path = self._open()
        self._folder = path.rstrip("/")

    def _open(self) -> tuple[Any, str]:
        scheme, where = self._url.partition("://")[0], f"--out {self.name}"
        if scheme in ("http", "https") or "::" in scheme:
            raise UsageError(f"{where}: this cannot be written; name a folder, such as s3://a/b.")
        if not self._url.partition("://")[2].strip("/") or any(c in self.name for c in "*?["):
            raise UsageError(f"{where}: name one folder, such as {scheme}://bucket/folder.")
        return open_system(self._url, "written")

    def prepare(self, request: Request) -> Request:
        """Check that `--manifest` suits the URL and that no input lies inside it, and return the
        request unchanged. Raises UsageError or ResultExists."""
        if request.manifest == BESIDE and "/" not in self._folder:
            raise UsageError(
                f"--manifest {BESIDE}: {self.name} has no parent; name a folder in it."
            )
        self._check_outside(request.inputs)
        if request.manifest == BESIDE and not request.force:
            self._check_beside()
        return request

    def _check_beside(self) -> None:
        """Raise ResultExists if another file is in the place of the manifest beside the folder."""
        with (
            self._explain_errors(),
            suppress(FileNotFoundError, PermissionError),
            self._system.open(self._path(BESIDE), "rb") as file,
        ):
            if (head := file.read(1 << 16)) and not MANIFEST_KIND.matches(head):
                raise existing_file(path_beside(self.name), MANIFEST_KIND)

    def _check_outside(self, inputs: tuple[str, ...]) -> None:
        """Raise UsageError if one of the job's input files lies inside the output folder."""
        inside = canonical_url(self.name) + "/"
        starts = {name: re.split(r"[*?[]", canonical_url(public_name(name)))[0] for name in inputs}
        near = [
            name
            for name, start in starts.items()
            if is_url(name) and (start.startswith(inside) or inside.startswith(start))
        ]
        if not near or not self.inspect().has_data:
            return
        for entry in find_inputs(near):
            if canonical_url(entry.path).startswith(inside):
                raise inside_output(entry.path, self.name)

    def inspect(self) -> SinkState:
        """List the folder, and return its manifest and whether it has data. Raises RefusedError if
        it has files but no manifest of engine."""
        with self._explain_errors():
            names, self._manifests = self._list(), {}
            self.work_folders, self._names = names & {JOB, STEPS}, names - {JOB, STEPS}
            for name in (UPLOADING, *MANIFESTS):
                if name in self._names:
                    self._read_manifest(name)
            if self._names and self._manifests.keys() <= {UPLOADING} and "/" in self._folder:
                with suppress(FileNotFoundError, PermissionError):
                    self._read_manifest(BESIDE)
        if self._names and not self._manifests:
            raise RefusedError(
                f"{self.name} is not empty and is not the output of a job, so it is not changed; "
                "name another --out."
            )
        manifest = next(iter(self._manifests.values()), None)
        complete = manifest is not None and UPLOADING not in self._manifests
        return SinkState(manifest, complete, bool(self._names))

    def _read_manifest(self, name: str) -> None:
        with self._system.open(self._path(name), "rb") as file:
            found = parse_manifest(file)
        # A manifest beside a folder outlives it.
        if found is not None and (name != BESIDE or listed_outputs(found) <= self._names):
            self._manifests[name] = found

    def _list(self) -> set[str]:
        try:
            entries = self._system.ls(self._folder, detail=True)
        except FileNotFoundError as error:
            # A request for the bucket itself needs more rights than the upload.
            check_bucket(self._url, error)
            return set()
        own = [one for one in entries if one["name"] == self._folder and one["type"] == "file"]
        if own and (own[0]["size"] or not is_s3(self._url)):  # an empty object marks a folder
            raise RefusedError(f"{self.name} exists and is not a folder; name another --out.")
        paths = {one["name"].rstrip("/") for one in entries} - {self._folder}
        return {path.rpartition("/")[2] for path in paths}

    def load(self, folder: str, manifest: dict[str, Any]) -> None:
        """Upload the output files in the local directory `folder`, and replace those of an earlier
        job, if any."""
        paths = {name: os.path.join(folder, name) for name in listed_outputs(manifest)}
        self._replace_files(paths, manifest, self._system.put_file)

    def adopt(self, urls: dict[str, str], manifest: dict[str, Any]) -> None:
        """Publish files that are on the server already, by moving or copying them into the folder.

        `urls` maps the final name of each file to its current URL. The files of an earlier job are
        replaced.
        """
        # S3 has no rename, and its server makes the copy.
        self._replace_files(
            urls, manifest, self._system.cp_file if is_s3(self._url) else self._system.mv
        )

    def _replace_files(
        self, sources: dict[str, str], manifest: dict[str, Any], place: Callable[[str, str], object]
    ) -> None:
        system, new = self._system, listed_outputs(manifest)
        old: set[str] = set()
        for found in self._manifests.values():
            old |= listed_outputs(found) | listed_outputs({"files": found.get("replaces", ())})
        stale = sorted((old & self._names) - new)
        announcement = manifest | {"replaces": [{"name": name} for name in stale]}
        self.make_folder("")
        with self._explain_errors():
            system.pipe_file(self._path(UPLOADING), manifest_bytes(announcement))
            for name in [*(self._manifests.keys() - {UPLOADING}), *stale]:
                system.rm_file(self._path(name))
            for name in sorted(new):
                place(sources[name], self._path(name))
            self.write_manifest(manifest)
            system.rm_file(self._path(UPLOADING))

    def write_manifest(self, manifest: dict[str, Any]) -> None:
        """Write or replace the manifest."""
        name = BESIDE if manifest.get("manifest") == BESIDE else manifest_name(manifest)
        with self._explain_errors():
            self._system.pipe_file(self._path(name), manifest_bytes(manifest))

    def make_folder(self, name: str) -> None:
        """Create the subfolder `name`, or with "" the output folder itself. On S3, which has no
        real folders, do nothing."""
        with self._explain_errors():
            if not is_s3(self._url):  # on S3, this would create a bucket
                self._system.makedirs(self._path(name).rstrip("/"), exist_ok=True)

    def remove(self, name: str) -> None:
        """Delete the file or subfolder `name` if it exists. With "", delete the whole output
        folder."""
        with self._explain_errors(), suppress(FileNotFoundError):
            self._system.rm(self._path(name).rstrip("/"), recursive=True)

    def read_files(self) -> Iterator[tuple[str, Iterator[Any]]]:
        """Yield the URL of each file with its records."""
        state = self.inspect()
        if state.manifest is None or not state.complete:
            raise NotFoundError(f"{self.name} holds no complete output of a job.")
        for entry in state.manifest["files"]:
            yield f"{self.name}/{entry['name']}", self._read_file(state.manifest, entry["name"])

    def _read_file(self, manifest: dict[str, Any], name: str) -> Iterator[Any]:
        with self._explain_errors(), self._system.open(self._path(name), "rb") as file:
            yield from read_records(format_of_manifest(manifest), file)

    def _path(self, name: str) -> str:
        return path_beside(self._folder) if name == BESIDE else f"{self._folder}/{name}"

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        """Convert the errors of fsspec's drivers, which share no class, to one sentence."""
        try:
            yield
        except EngineError:
            raise
        except Exception as error:
            kind = type(error).__name__
            has_secret = public_name(self._url) != self._url  # the error may repeat the secret
            has_secret |= shows_credentials(str(error))
            reason = "" if has_secret else " ".join(str(error).split()).rstrip(".")[:200]
            text = f"{self.name} cannot be accessed ({reason or kind})"
            if isinstance(error, PermissionError) or "Credentials" in kind:
                raise RefusedError(f"{text}; check the credentials.") from None
            raise ConnectionFailed(f"{text}; check the URL and the server.") from None
