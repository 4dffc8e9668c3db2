"""Query 1 of TPC-H in batches, with exact decimals, as a user of engine writes it."""

from datetime import date
from decimal import Decimal

import pyarrow as pa
import pyarrow.compute as pc

from engine.mapreduce import Aggregate, Count, Job, Mean, Sum


class PricingSummary(Job):
    records = "parquet"
    parquet_columns = (
        *("l_returnflag", "l_linestatus", "l_shipdate"),
        *("l_quantity", "l_extendedprice", "l_discount", "l_tax"),
    )
    reduce = Aggregate(Sum(), Sum(), Sum(), Sum(), Mean(), Mean(), Mean(), Count())

    def map_batch(self, document, batch):
        rows = batch.filter(pc.less_equal(batch["l_shipdate"], date(1998, 9, 2)))
        quantity, price, discount = rows["l_quantity"], rows["l_extendedprice"], rows["l_discount"]
        net = pc.multiply(price, pc.subtract(Decimal(1), discount))
        # Arrow refuses a product whose type would have more than 38 digits.
        charge = pc.multiply(net, pc.add(Decimal(1), rows["l_tax"]).cast(pa.decimal128(5, 2)))
        keys = rows["l_returnflag"], rows["l_linestatus"]
        yield keys, (quantity, price, net, charge, quantity, price, discount, 1)

    def line(self, key, values):
        means = (f"{float(mean):.6f}" for mean in values[4:7])
        return " ".join(map(str, (*key, *values[:4], *means, values[7])))
