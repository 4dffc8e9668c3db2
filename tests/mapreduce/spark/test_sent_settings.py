"""Spark gets the settings of fsspec only for the protocols that a job uses."""

import json
from types import SimpleNamespace

import pytest
from support import import_or_skip

from engine.mapreduce import Job
from engine.mapreduce.request import Request
from engine.mapreduce.spark.messages import ArchiveFile
from engine.mapreduce.spark.task_sender import TaskSender

PROTOCOLS = ("s3", "s3a", "ftp", "http", "https", "zip", "unknown")


class WithUrl(Job):
    options = {"tables": ["ftp://host/table"]}  # noqa: RUF012


@pytest.mark.parametrize(
    ("fields", "shared", "sent"),
    [
        ({}, "/out", ""),
        ({"inputs": ("a.txt", "s3a://bucket/in")}, "/out", "s3 s3a"),
        ({}, "s3://bucket/out/.job", "s3 s3a"),
        ({"out": "s3://bucket/out"}, "/scratch", ""),
        ({"inputs": ("https://host/get?from=ftp://other",)}, "/out", "http https"),
        ({"options": (("table", "zip://*.csv::ftp://host/a.zip"),)}, "/out", "ftp zip"),
        ({"options": (("table", "unknown://a"), ("word", "ftp"))}, "/out", "unknown"),
        ({"loaded": WithUrl}, "/out", "ftp"),
        ({"loaded": WithUrl, "options": (("tables", "local"),)}, "/out", ""),
    ],
)
def test_submission_has_only_the_settings_that_the_job_needs(monkeypatch, fields, shared, sent):
    conf = import_or_skip("fsspec.config", "remote").conf
    for protocol in PROTOCOLS:
        monkeypatch.setitem(conf, protocol, {"password": f"secret of {protocol}."})
    submissions = []

    def submit(submission, on_status):
        submissions.append(submission)
        return [], None

    folder = SimpleNamespace(
        path=shared, exists=lambda path: "archive" in path, new_path=str, write=lambda *_: None
    )
    request = Request("wordcount", ("a.txt",), "out")._replace(**fields)
    session, archive = SimpleNamespace(submit=submit), ArchiveFile("a", "0", "0")
    TaskSender(session, request, archive, folder).submit("probe", [()])
    [submission] = submissions
    assert {name for name in PROTOCOLS if f"secret of {name}." in repr(submission)} == {
        *sent.split()
    }
    assert all(json.loads(text) == conf[name] for name, text in submission.fsspec_settings.items())
