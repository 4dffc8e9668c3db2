"""A real Spark cluster with the extra `text` extracts and stems as a local run does."""

import pytest
from mapreduce.orders import files_of
from mapreduce.spark.spark_cluster import SparkCluster
from mapreduce.text.sample_documents import counts_of, one_of_each, wiki, wiki_page, write

from engine.mapreduce import client, count
from engine.mapreduce.request import Request
from engine.mapreduce.spark.session import shared_session

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = SparkCluster(tmp_path_factory.mktemp("cluster"), has_extras=True)
    try:
        cluster.start(workers=1)
        with shared_session():
            yield cluster
    finally:
        cluster.close()


def test_words_and_counts_of_documents_are_those_of_a_local_run(cluster, tmp_path, monkeypatch):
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
    settings = tuple(cluster.settings().items())
    there = client.run(request._replace(out="spark", on=cluster.address, spark_settings=settings))
    assert files_of("spark") == files_of("local")
    assert (there.words, there.warnings) == (20_029, here.warnings)
    assert there.notes["named_documents"] == here.notes["named_documents"]
    assert counts_of(there) == counts_of(here)
    assert counts_of(there)["MediaWiki skipped"] == 200


@pytest.mark.parametrize("forms", [{"stem": "french"}, {"lemmas": {"eaux": "eau"}}], ids=str)
def test_prose_stems_and_lemmas_are_those_of_a_local_run(cluster, forms, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"a.txt": "L’eau bout, les _eaux_ d'ici", "b.txt": "eaux d’ici"})
    options = {"language": "fr", "lower": True, "ngram": "1-2", "stop_words": "french", **forms}
    there = count(
        "in", arrow=True, on=cluster.address, conf=cluster.settings(), reducers=1, **options
    )
    assert there == count("in", arrow=True, **options)
    assert there.to_pylist()[0] | {"per_million": 0} == {
        "word": "eau", "count": 3, "documents": 2, "per_million": 0,
    }  # fmt: skip
