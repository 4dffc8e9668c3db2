"""A failed pipeline whose output is a URL keeps its steps: here, or as on Spark at that URL."""

from pathlib import Path

import pytest
from support import import_or_skip

from engine.errors import JobFailed
from engine.mapreduce import Job, Pipeline, client
from engine.mapreduce.sinks.reading import read_anywhere
from engine.mapreduce.sinks.staging import run_staged


class First(Job):
    def map(self, document, line):
        with open("calls", "a") as file:
            file.write("1")
        yield line, 6


class Divide(Job):
    options = {"by": 0}  # noqa: RUF012

    def map(self, key, number):
        yield key, number // self.settings["by"]


class Both(Pipeline):
    steps = (First, Divide)


def with_steps_at_the_url(request):
    from engine.mapreduce.spark.object_storage import RemoteStepFolder

    client._run_steps(request, lambda step: run_staged(step, client._run_job), RemoteStepFolder)


@pytest.mark.parametrize("run", [client.run, with_steps_at_the_url])
@pytest.mark.parametrize(("resume", "calls"), [(True, "1"), (False, "11")])
def test_steps_are_used_again_only_with_resume(tmp_path, run, resume, calls):
    import_or_skip("fsspec", "remote")
    Path("in.txt").write_text("n\n")
    out = f"local://{tmp_path}/out"
    request = client.Request("steps:Both", ("in.txt",), out, job=Both, on="inline", reducers=1)
    with pytest.raises(JobFailed, match="ZeroDivisionError"):
        run(request)
    run(request._replace(options=(("by", "2"),), resume=resume))
    assert (list(read_anywhere(out)), Path("calls").read_text()) == (["n 3"], calls)
    assert not Path("out/.steps").exists()
