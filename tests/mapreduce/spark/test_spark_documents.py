"""Documents are extracted on a real Spark cluster as they are in a local run."""

import pytest
from mapreduce.orders import files_of
from mapreduce.spark.spark_cluster import SparkCluster
from mapreduce.text.sample_documents import counts_of, one_of_each, wiki, wiki_page, write

from engine.mapreduce import client
from engine.mapreduce.request import Request
from engine.mapreduce.spark.session import shared_session

pytestmark = pytest.mark.processes


def test_words_and_counts_of_documents_are_those_of_a_local_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pages = (wiki_page(str(n), "[[a|page]] " * 100, space=n % 2) for n in range(400))
    others = {
        "large.xml": wiki(*pages),
        "cut.pdf": "%PDF-1.4",
        "a.rtf": r"{\rtf1",
        "a.md": "[a](b)",
    }
    write(one_of_each() | others)
    options = (("extract", "yes"),)
    request = Request("wordcount", ("in",), "local", reducers=2, options=options)
    here = client.run(request._replace(workers=2))
    (tmp_path / "cluster").mkdir()
    cluster = SparkCluster(tmp_path / "cluster", has_extras=True)
    try:
        cluster.start(workers=1)
        settings = tuple(cluster.settings().items())
        with shared_session():
            there = client.run(
                request._replace(out="spark", on=cluster.address, spark_settings=settings)
            )
    finally:
        cluster.close()
    assert files_of("spark") == files_of("local")
    assert (there.words, there.warnings) == (20_029, here.warnings)
    assert there.notes["named_documents"] == here.notes["named_documents"]
    assert counts_of(there) == counts_of(here)
    assert counts_of(there)["MediaWiki skipped"] == 200
