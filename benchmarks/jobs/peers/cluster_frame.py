"""Word count with Spark's DataFrame functions on a cluster. Arguments: MASTER OUTPUT INPUT…"""

import sys

from pyspark.sql import SparkSession
from pyspark.sql.functions import col, concat_ws, explode, lit, regexp_extract_all


def main(master: str, output: str, *inputs: str) -> None:
    builder = SparkSession.builder.master(master).config("spark.ui.enabled", "false")
    session = builder.config("spark.driver.host", "127.0.0.1").getOrCreate()
    words = regexp_extract_all(col("value"), lit(r"\p{L}+"), lit(0))
    counts = session.read.text(list(inputs)).select(explode(words).alias("word")).groupBy("word")
    counts.count().select(concat_ws(" ", "word", "count")).write.text(output)
    session.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
