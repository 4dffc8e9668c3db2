"""The five words of each text with the largest TF-IDF."""

import re
from collections import Counter
from math import log

from engine.mapreduce import Job, Pipeline, Top, main


class Frequencies(Job):
    """Step 1, grouped by word: its share of each text. It also counts the texts."""

    records = "files"

    def map(self, document, text):
        self.increment("texts")
        words = re.findall(r"\w+", text.lower())
        for word, count in Counter(words).items():
            yield word, (document, count / len(words))

    def reduce(self, word, found):
        for document, tf in found:
            yield document, (word, tf, len(found))


class Largest(Job):
    """Step 2, grouped by text: its five words with the largest weights."""

    reduce = Top(5)

    def map(self, document, found):
        word, tf, texts = found
        yield document, (tf * log(self.counters_of(Frequencies)["texts"] / texts), word)

    def line(self, document, weights):
        return " ".join([document, *(word for _, word in weights)])


class Keywords(Pipeline):
    steps = [Frequencies, Largest]


if __name__ == "__main__":
    raise SystemExit(main(Keywords))
