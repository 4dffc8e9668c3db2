"""The jobs of the benchmark `tables`, as users of engine write them."""

import pyarrow as pa

from engine.mapreduce import Job


class Convert(Job):
    records, output_format = "csv", "parquet"
    batch_columns = {  # noqa: RUF012
        **dict.fromkeys(["l_orderkey", "l_partkey", "l_suppkey"], int),
        "l_linenumber": pa.int32(),
        **dict.fromkeys(
            ["l_quantity", "l_extendedprice", "l_discount", "l_tax"], pa.decimal128(15, 2)
        ),
        **dict.fromkeys(["l_returnflag", "l_linestatus"], str),
        **dict.fromkeys(["l_shipdate", "l_commitdate", "l_receiptdate"], pa.date32()),
        **dict.fromkeys(["l_shipinstruct", "l_shipmode", "l_comment"], str),
    }

    def map_batch(self, document, batch):
        yield None, batch


class Filter(Job):
    records = output_format = "parquet"

    def map_batch(self, document, batch):
        import pyarrow.compute as pc

        yield None, batch.filter(pc.less(batch["l_shipdate"], batch["l_commitdate"]))
