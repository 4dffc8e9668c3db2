"""Records the code, options and inputs with which each step of a pipeline ran, so that `--resume`
knows which finished steps it can reuse.

::

    .steps/definition    the name of the pipeline, and the release of engine that runs it
    .steps/N.digest      of the Nth job: its digest, a random word, and a checksum of all sources
    .steps/N.program     JSON of the hash seed and the digests of the variables of that job
    .steps/failed        exists if the pipeline has ended with an error

What a finished step has read (`job_reads`) is in its manifest.

Each execution of a step is a job with its own number N. Its digest includes the record of the job
before it, so running one job again invalidates all later ones.
"""

from __future__ import annotations

import json
import os
import sys
from hashlib import sha256
from itertools import count
from typing import Any

from engine.errors import RefusedError
from engine.mapreduce.fingerprint import changed_variables, seed_reason
from engine.mapreduce.handover import digest_variables, expected_hash_seed
from engine.mapreduce.inputs.input_files import STDIN
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.remote.url_names import is_http
from engine.mapreduce.inputs.spooling import check_stdin_has_data
from engine.mapreduce.job import Job, Pipeline
from engine.mapreduce.job_reads import changed_read
from engine.mapreduce.loading.job_loader import absolute_job_name
from engine.mapreduce.loading.job_sources import source_checksums
from engine.mapreduce.loading.step_digest import step_digest
from engine.mapreduce.other_releases import OTHER_RELEASE, is_own_output, own_release, stdin_is_gone
from engine.mapreduce.request import Request
from engine.mapreduce.step_folder import DEFINITION, StepFolder


class StepRecords:
    """Reads and writes the files in `.steps` that say with which code, options and inputs each step
    ran.

    The constructor raises RefusedError if they belong to another pipeline, or to another release
    whose steps cannot be repeated.
    """

    def __init__(
        self,
        folder: StepFolder,
        request: Request,
        pipeline: type[Pipeline],
        steps: list[type[Job]],
        inputs: InputList,
    ) -> None:
        self._folder = folder
        # Before the first step, which may change values when it runs in this process.
        self._digests = [step_digest(pipeline, step, dict(request.options)) for step in steps]
        self._variables = [digest_variables(request, step) or {} for step in steps]
        self._request, self._steps = request, steps
        self._has_stdin = any(entry.path == STDIN for entry in inputs)
        self.reason = ""
        """Why `begin` has discarded a finished step, as a clause such as "LIMIT has changed"; "" if
        that is unknown."""
        sources = source_checksums(sys.modules[pipeline.__module__])
        self._sources = _digest(sources, sorted(request.options))
        self._chain: dict[int, object] = {0: (request.reducers, request.encoding)}
        release = f" (engine {own_release()})".encode()
        definition = ascii(absolute_job_name(request.app)).encode() + release
        recorded = folder.read(DEFINITION)
        if not recorded.endswith(release):
            if recorded:
                self._check_stdin_is_kept()
            folder.write(DEFINITION, definition)
        elif recorded != definition:
            raise RefusedError(
                f"{os.path.dirname(folder.path)} has the steps of {recorded.decode()}; resume "
                "that, or start over with --force."
            )

    def _may_have_read_stdin(self, manifest: dict[str, Any]) -> bool:
        inputs = manifest["inputs"]  # a digest does not show which inputs the step has read
        is_listed = isinstance(inputs, str) or any(entry["path"] == STDIN for entry in inputs)
        return self._has_stdin and is_listed

    def _check_stdin_is_kept(self) -> None:
        """Raise RefusedError if a finished step of another release has read standard input."""
        for number in count(1):
            if (manifest := self._folder.finished(f"{self._folder.path}/{number}")) is None:
                return
            if self._may_have_read_stdin(manifest):
                raise stdin_is_gone("The pipeline")

    def begin(self, number: int, step: int, inputs: str, manifest: dict[str, Any] | None) -> bool:
        """Prepare to run the pipeline's job `number`, and return whether its existing files can be
        reused. If they cannot, delete them, and record the code, options and inputs with which the
        job will run now.

        `step` is the index of the job's class, `inputs` is the digest of its inputs, and `manifest`
        is that of its output if it has finished.
        """
        name, is_finished = f"{number}.digest", manifest is not None
        digest = _digest(self._chain[number - 1], self._digests[step], inputs)
        record = self._folder.read(name).split()
        # The journal of an unfinished job holds only for the same files and options.
        is_valid = record[:1] == [digest] and (is_finished or record[2:] == [self._sources])
        if manifest and not is_own_output(manifest):
            is_valid, self.reason = False, OTHER_RELEASE
        elif record and manifest is not None:
            self.reason = self._change_since(number, step, manifest, has_same_digest=is_valid)
            is_valid = is_valid and not self.reason
        if not is_valid:
            if manifest and self._may_have_read_stdin(manifest):
                check_stdin_has_data()  # the step's output may be all that is left of the data
            self.discard(number)
            record = [digest, os.urandom(8).hex().encode(), self._sources]
            self._folder.write(name, b" ".join(record))
        if self._request.can_resume and not (is_valid and is_finished):
            program = json.dumps([expected_hash_seed(self._request), self._variables[step]])
            self._folder.write(f"{number}.program", program.encode())
        self._chain[number] = record
        return is_valid

    def _change_since(
        self, number: int, step: int, manifest: dict[str, Any], *, has_same_digest: bool
    ) -> str:
        """Return what has changed since a step finished, among the program's variables, the hash
        seed and what the step has read; "" if none of these has."""
        seed, variables = json.loads(self._folder.read(f"{number}.program"))
        reason = changed_variables(variables, self._variables[step])
        if reason or not has_same_digest:
            return reason
        if seed != expected_hash_seed(self._request):
            reason = seed_reason(self._steps[step])
        return reason or changed_read(manifest.get("reads", ()))

    def discard(self, number: int) -> None:
        """Delete the record of the pipeline's job `number`, and then its output, so that it runs
        again."""
        path = f"{self._folder.path}/{number}"
        self._folder.delete([f"{path}.digest"])
        if not self._folder.starts_over(path):
            self._folder.delete([path])


def inputs_digest(inputs: InputList) -> str:
    """Return a digest that changes if a path among the inputs does, or a file's size, time of
    change or inode. For a file from an HTTP server, only the path and the size count, and for a
    pipe only the path."""
    digest = sha256(ascii(inputs.queries).encode())
    for entry in inputs:
        # The versions that HTTP servers report differ for equal contents.
        version: object = entry.size if is_http(entry.path) else entry.identity
        if entry.is_stream:
            version = ()
        digest.update(ascii((entry.path, version)).encode())
    return digest.hexdigest()


def _digest(*parts: object) -> bytes:
    return sha256(ascii(parts).encode()).hexdigest().encode()
