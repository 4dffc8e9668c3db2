"""Runs jobs on URLs in one process of their own, which records its pauses instead of waiting.

fsspec leaves a thread behind that would keep later tests from forking, and it is slow to import.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from ast import literal_eval
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

from mapreduce import input_jobs
from support import import_or_skip

from engine.errors import EngineError
from engine.mapreduce import client
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.execution.task_runner import make_executor
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.inputs.remote import remote_listing, remote_requests
from engine.mapreduce.inputs.remote.remote_files import RemoteFile
from engine.mapreduce.messages import Map, Split
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.planner import make_job_config, make_plan
from engine.mapreduce.progress import PAGE_WORDS

TESTS = str(Path(__file__).parents[1])


class Outcome(NamedTuple):
    """Result or exception of a function of this module that ran in the other process."""

    value: Any
    error: str
    warnings: list[str]
    pauses: list[float]


class JobProcess:
    """Calls the functions below in the working directory of the test."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def call(self, function: str, *arguments: Any, **options: Any) -> Outcome:
        print(ascii((os.getcwd(), function, arguments, options)), file=self._process.stdin)
        return Outcome(*literal_eval(self._process.stdout.readline()))

    def collect(self, *urls: str, **fields: Any) -> Outcome:
        return self.call("collect", *urls, **fields)


def environment(home: Path | str, s3_endpoint: str = "") -> dict[str, str]:
    """Return an environment without proxies and credentials, in which S3 is a server of a test."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("AWS_", "FSSPEC_")) and not name.lower().endswith("_proxy")
    }
    kept |= {"HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    paths = TESTS, f"{TESTS}/shared"
    kept["PYTHONPATH"] = os.pathsep.join([*paths, *filter(None, [kept.get("PYTHONPATH")])])
    if s3_endpoint:
        kept |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "testing")
        kept |= {"AWS_ENDPOINT_URL": s3_endpoint, "AWS_DEFAULT_REGION": "us-east-1"}
        kept["FSSPEC_S3"] = json.dumps({"config_kwargs": {"retries": {"max_attempts": 0}}})
    return kept


@contextmanager
def job_process(home: Path, s3_endpoint: str = "") -> Iterator[JobProcess]:
    import_or_skip("fsspec", "remote")
    command = [sys.executable, "-c", "from mapreduce import remote_jobs; remote_jobs.serve()"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(command, env=environment(home, s3_endpoint), **pipes) as process:
        try:
            yield JobProcess(process)
        finally:
            process.kill()


# --- in the other process ------------------------------------------------------------------------

_warnings: list[str] = []


def serve() -> None:
    for line in sys.stdin:
        folder, function, arguments, options = literal_eval(line)
        os.chdir(folder)
        value, error, pauses = None, "", []
        remote_requests.pause = remote_listing.pause = pauses.append
        _warnings.clear()
        try:
            value = globals()[function](*arguments, **options)
        except (EngineError, AttemptFailed) as raised:
            error = str(raised)
        print(ascii((value, error, _warnings, pauses)), flush=True)


def collect(*urls: str, resume: bool = False, **fields: Any) -> list | None:
    """Return the documents and records that a job gets, unless it has an `out` of its own."""
    request = input_jobs.request(*urls, resume=resume)._replace(**fields)
    _warnings.extend(client.run(request).warnings)
    return None if "out" in fields else input_jobs.collected()


def map_chunks(url: str, *numbers: int) -> None:
    """Map chunks of a file as Spark does, whose tasks have scratch folders of their own."""
    request, output = input_jobs.request(url), OutputDirectory("out")
    output.acquire(force=True, resume=False)
    try:
        plan = make_plan(request, output, False, 1)
        for number in numbers:
            config = make_job_config(plan, output)._replace(scratch=mkdtemp(dir="."))
            page = memoryview(bytearray(8 * PAGE_WORDS)).cast("Q")
            split = Split(*plan.splits[0])._replace(start=number, end=number + 1)
            executor = make_executor(config, page, plan.job)
            with closing(executor._input):
                executor.scan(Map.of(1, 0, split))
    finally:
        output.release()


def kill(*urls: str) -> None:
    input_jobs.leave_killed_job(input_jobs.request(*urls))


def paths(*urls: str) -> list[str]:
    inputs = find_inputs(urls)
    _warnings.extend(inputs.warnings())
    return [entry.path for entry in inputs]


def skipped(*urls: str) -> dict[str, int]:
    return find_inputs(urls).skipped


def read_parts(url: str, *readers: list[tuple[int, int]]) -> list[bytes]:
    """Read (start, size) pairs with one file for each of the `readers`, as attempts of a job do."""
    (entry,), parts = find_inputs([url]), []
    for reader in readers:
        with RemoteFile(entry.source, entry.identity, shared=".") as file:
            for start, size in reader:
                file.seek(start)
                parts.append(file.read(size))
    return parts
