"""Jobs with aggregations, batches, loops and later joins, or without `reduce`, over orders."""

import os
import signal
import time
from contextlib import suppress

from engine.mapreduce import (
    CountDistinct,
    Job,
    JoinJob,
    Loop,
    Mean,
    Pipeline,
    Sum,
    Top,
)


class Large(Job):
    records = "csv"

    def map(self, document, row):
        if float(row["amount"]) > 0:
            self.increment("large")
            yield None, row | ({"note": row["id"]} if row["id"] == "7000" else {})


class Totals(Job):
    records = "csv"
    reduce = Sum()

    def map(self, document, row):
        yield row["city"], float(row["amount"])


class Means(Totals):
    reduce = Mean()


class Largest(Totals):
    reduce = Top(3)


class Customers(Totals):
    reduce = CountDistinct()


class BatchTotals(Job):
    """Sums each batch in floating point, so the output changes if the batches' limits do."""

    records = "auto"
    batch_columns = {"city": str, "amount": float}
    reduce = Sum()

    def map_batch(self, document, batch):
        import pyarrow

        table = pyarrow.table(batch).group_by("city", use_threads=False)
        sums = table.aggregate([("amount", "sum")])
        yield sums["city"], sums["amount_sum"]


class Tables(Job):
    """Has a column only in its late batches. If the file `victim` exists, one kills its worker."""

    records = "auto"

    def map_batch(self, document, batch):
        ids = batch["id"].cast("int32")
        if 7000 in ids.to_pylist() and os.path.exists("victim"):
            with suppress(FileNotFoundError):  # a backup attempt was faster
                os.remove("victim")
            os.kill(os.getpid(), signal.SIGKILL)
        late = {"amount": batch["amount"].cast("float32")} if ids[0].as_py() > 8000 else {}
        yield None, {"id": ids, "city": batch["city"].dictionary_encode()} | late


class Gated(Totals):
    """Notes each key with its pid in the folder `gates`, and waits for the file `open`."""

    options = {"gates": ""}

    def reduce(self, city, amounts):
        if gates := self.settings["gates"]:
            open(f"{gates}/{os.getpid()} {city}", "w").close()
            while not os.path.exists(f"{gates}/open"):
                time.sleep(0.02)
        self.increment("cities")
        yield city, sum(amounts)


class Overall(Job):
    records = "csv"
    side_result = True
    reduce = Sum()

    def map(self, document, row):
        self.increment("orders")
        yield "all", abs(float(row["amount"]))


class Shares(Totals):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.total = self.result_of(Overall)["all"]

    def map(self, document, row):
        yield row["city"], abs(float(row["amount"])) / self.total


class Halve(Job):
    options = {"calls": ""}

    def map(self, city, share):
        if city == "city0" and (path := self.settings["calls"]):
            with open(path, "a") as calls:
                calls.write("h")
            if os.path.getsize(path) == 2:  # the second round kills the program that waits for it
                with open(f"{path}.pid") as file:
                    os.kill(int(file.read()), signal.SIGKILL)
        self.increment("halved", 1)
        yield city, share / 2


class Halving(Loop):
    steps = [Halve]
    rounds = 2


class Countries(JoinJob):
    left_input = "cities.csv"
    records = "csv"

    def map_left(self, row):
        yield row["city"], row["country"]

    def map_right(self, city, share):
        yield city, share

    def join(self, city, country, share):
        yield city, (country, share, self.counters_of(Overall)["orders"])


class Report(Pipeline):
    steps = [Overall, Shares, Halving, Countries]
