"""Cells that each kind of session runs. They expect `ON`, which has arguments for `run`."""

from mapreduce.loading import portable

VALUES = """
import os
import pandas as pd
from engine.mapreduce import Job, run
from engine.mapreduce.spark.session import shared_session
if os.path.exists("."):
    rate = pd.Series([1.5])
else:
    rate = pd.Series([0.0])
stock = pd.Series({"a": 1, "b": 2, "total": 3})
total = stock.pop("total")
drawn = pd.Series(range(10**5)).sample(1)
fee = pd.Series([5])
pd.DataFrame({"tax": [7]}).to_csv("taxes.csv")
taxes = pd.read_csv("taxes.csv")
os.remove("taxes.csv")
class Values(Job):
    records = "auto"
    def map(self, document, row):
        yield row["city"], tuple(float(one.sum()) for one in (rate, stock, drawn, fee, taxes.tax))
"""
FAILING = """
1 / 0
fee = pd.Series([999])
"""
CHECK = """
found = list(run(Values, pd.DataFrame({"city": ["Oslo"]}), reducers=1, **ON))
assert found == [("Oslo", (1.5, 3, drawn.sum(), 5, 7))], found
"""
MISLEADING = VALUES, FAILING, CHECK
"""Cells whose text misleads about their values. `FAILING` raises ZeroDivisionError."""


def portable_cell(folder):
    """Return a cell that runs the suite `portable` in a namespace like that of Livy."""
    folder.mkdir()
    portable.prepare(folder)
    suite = portable.SOURCE + portable.calls(folder, "on=ON['on'], conf=ON.get('conf')")
    return f"with shared_session(): exec({suite!r}, dict(ON=ON))"
