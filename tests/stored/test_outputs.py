"""Today's code reads the outputs of every release's jobs, also as the input of a job."""

from __future__ import annotations

import pytest
from stored.archives import archives, unpack
from stored.sample_jobs import Read, describe
from support import import_or_skip

from engine.mapreduce import run
from engine.mapreduce.outputs.output_reader import read_output


@pytest.mark.parametrize("name", archives("outputs"))
def test_outputs(name, tmp_path, monkeypatch):
    import_or_skip("pyarrow", "test-extras")
    for folder, records in unpack(name, tmp_path)["outputs"].items():
        assert [*map(describe, read_output(tmp_path / folder))] == records, folder
        if "spreadsheet" not in folder:  # a job sees the protected cells
            form, out = folder.partition("-")[0], tmp_path / f"{folder}.read"
            monkeypatch.setattr(Read, "records", form.replace("text", "lines"))
            run(Read, tmp_path / folder, out=out, output_format="pairs", reducers=1, on="inline")
            assert sorted(read_output(out)) == sorted((text, 1) for text in records), folder
