"""The everyday jobs, as users of engine write them."""

import re
from itertools import pairwise

from engine.mapreduce import Job, Sum, find_words

find_letters = re.compile("[A-Za-z]+").findall


class Words(Job):
    reduce = Sum()

    def map(self, document, line):
        for word in find_words(line):
            yield word, 1


class WordsByPattern(Words):
    def map(self, document, line):
        for word in find_letters(line):
            yield word, 1


class Bigrams(Words):
    def map(self, document, line):
        for first, second in pairwise(find_words(line)):
            yield f"{first} {second}", 1


class Cities(Job):
    records = "csv"
    reduce = Sum()

    def map(self, document, row):
        yield row["city"], int(row["amount"])


class CitiesInBatches(Job):
    records = "csv"
    batch_columns = {"city": str, "amount": int}  # noqa: RUF012
    reduce = Sum()

    def map_batch(self, document, batch):
        yield batch["city"], batch["amount"]


class Filter(Job):
    records = output_format = "jsonl"

    def map(self, document, order):
        if order["amount"] >= 7500:
            yield None, order
