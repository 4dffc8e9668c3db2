"""A job on Spark's RDDs with local[N]: combined in each partition, then `reduceByKey`.

usage: job_spark.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from operator import add
from typing import Any

from job_tasks import map_and_combine, reduce_to_lines
from pyspark import SparkConf, SparkContext


def map_files(job: str, files: Iterable[tuple[str, str]]) -> Iterator[tuple[str, list[Any]]]:
    return map_and_combine(job, ((os.path.basename(url), text.split("\n")) for url, text in files))


def main(job: str, workers: str, output: str, *inputs: str) -> None:
    os.environ |= {"SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_PYTHON": sys.executable}
    settings = {
        "spark.master": f"local[{workers}]",
        "spark.app.name": job,
        "spark.driver.host": "127.0.0.1",
        "spark.ui.enabled": "false",
        "spark.local.dir": os.path.dirname(output),
        "spark.log.level": "ERROR",
        "spark.driver.memory": "4g",
        "spark.python.worker.memory": "4g",
    }
    with SparkContext(conf=SparkConf().setAll(list(settings.items()))) as context:
        files = context.wholeTextFiles(",".join(inputs), int(workers))
        groups = files.mapPartitions(partial(map_files, job)).reduceByKey(add, int(workers))
        groups.mapPartitions(partial(reduce_to_lines, job)).saveAsTextFile(output)


if __name__ == "__main__":
    main(*sys.argv[1:])
