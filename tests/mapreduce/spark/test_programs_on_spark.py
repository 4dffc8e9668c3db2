"""The whole table of programs in a classic session: each gives the inline result, or has a message.

CI runs one program of each kind with Spark Connect, in `test_deployments.py`.
"""

import pytest
from mapreduce.loading.program_table import PROGRAMS
from mapreduce.spark.spark_cluster import SparkCluster
from mapreduce.spark.table_programs import check_program, run_programs
from support import in_soak

pytestmark = [pytest.mark.processes, in_soak]


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """The folder of each program, after it has run."""
    cluster = SparkCluster(tmp_path_factory.mktemp("cluster"), has_extras=True)
    try:
        cluster.start(workers=1)
        settings = cluster.settings()
        builder = f"SparkSession.builder.master({cluster.address!r}).config(map={settings!r})"
        return run_programs(PROGRAMS, cluster, builder, tmp_path_factory)
    finally:
        cluster.close()


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_on_spark(folders, tmp_path, name):
    check_program(name, folders[name], tmp_path)
