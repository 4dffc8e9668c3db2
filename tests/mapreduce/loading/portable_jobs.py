"""Jobs that must give the same bytes however they are started; see `portable`."""

import ctypes
import os
import random
import sqlite3
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import polars as pl

from engine.mapreduce import CountDistinct, Job, Sum, hook

SQUARES = pl.DataFrame({"n": range(50_000)}).group_by("n").agg(square=pl.col("n").first() ** 2)
"""Computing it starts the threads of Polars."""


class Together(Job):
    """Base of jobs whose workers begin at the same time and note their hooks."""

    options = {"folder": "", "together": 1}  # noqa: RUF012
    split_bytes = 64 << 10

    def __init__(self, **settings):
        super().__init__(**settings)
        self.folder, self.creator = Path(self.settings["folder"]), os.getpid()

    def note(self, event):
        with open(self.folder / f"{type(self).__name__}-{os.getpid()}.hooks", "a") as file:
            file.write(f"{event} ")

    @hook
    def setup(self):
        assert self.creator == os.getpid()
        self.note("setup")
        notes = f"{type(self).__name__}-*.hooks"
        while not self.total_order and len([*self.folder.glob(notes)]) < self.settings["together"]:
            time.sleep(0.01)

    @hook
    def teardown(self):
        self.note("teardown")


class Handles(Together):
    reduce = Sum()

    def __init__(self, **settings):
        super().__init__(**settings)
        self.file, self.position = open(self.folder / "numbers.bin", "rb", buffering=0), 0
        self.base = sqlite3.connect(self.folder / "numbers.db")
        self.pool = ThreadPoolExecutor(1)
        self.pool.submit(int).result()

    def __del__(self):
        self.file.close()
        self.base.close()

    def map(self, document, line):
        self.file.seek(8 * int(line) - self.position, os.SEEK_CUR)
        self.position = 8 * int(line) + 8
        yield "file", int(self.file.read(8))
        yield "sqlite", self.base.execute("select n from t where n = ?", [int(line)]).fetchone()[0]
        yield "pool", self.pool.submit(int, line).result()


class Threads(Together):
    reduce = Sum()

    def __init__(self, **settings):
        super().__init__(**settings)
        self.model = ctypes.CDLL(str(self.folder / "model.so"))
        self.model.threads()

    def map(self, document, line):
        if int(line) % 100 == 0:
            yield "openmp", self.model.threads()
            yield "polars", SQUARES.filter(pl.col("n") == int(line))["square"][0]


class Draws(Together):
    reduce = CountDistinct()

    def __init__(self, **settings):
        super().__init__(**settings)
        self.generator = np.random.default_rng()
        np.random.random()

    def map(self, document, line):
        yield "own", int(self.generator.integers(1 << 62))
        yield "numpy", int(np.random.randint(1 << 62))
        yield "python", random.getrandbits(62)


class Digits(Together):
    reduce = Sum()
    total_order = True

    @hook
    def start_split(self):
        self.counts = Counter()

    def map(self, document, line):
        self.counts[int(line) % 10] += 1
        yield from ()

    @hook
    def end_split(self):
        yield from self.counts.items()
