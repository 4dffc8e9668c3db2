"""The five words of each text with the largest TF-IDF; --set texts=N is the number of texts."""

import re
from collections import Counter
from heapq import nlargest
from math import log

from engine.mapreduce import Job, Pipeline, main


class Weights(Job):
    """Step 1, grouped by word: the TF-IDF of the word in each text."""

    records = "files"
    options = {"texts": 1}

    def map(self, document, text):
        words = re.findall(r"\w+", text.lower())
        for word, count in Counter(words).items():
            yield word, (document, count / len(words))

    def reduce(self, word, found):
        idf = log(self.settings["texts"] / len(found))
        for document, tf in found:
            yield document, (tf * idf, word)


class Largest(Job):
    """Step 2, grouped by text: its five words with the largest weights."""

    def reduce(self, document, weights):
        yield document, " ".join(word for _, word in nlargest(5, weights))


class Keywords(Pipeline):
    steps = [Weights, Largest]


if __name__ == "__main__":
    raise SystemExit(main(Keywords))
