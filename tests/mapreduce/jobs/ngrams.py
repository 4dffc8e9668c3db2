"""Count the sequences of three words, also where they go on in the next line."""

import re

from engine.mapreduce import Job, main


class NGrams(Job):
    records = "files"
    options = {"n": 3}

    def map(self, document, text):
        n = self.settings["n"]
        words = re.findall(r"\w+", text.lower())
        for start in range(len(words) - n + 1):
            yield tuple(words[start : start + n]), 1

    def combine(self, ngram, counts):
        yield ngram, sum(counts)

    reduce = combine

    def line(self, ngram, count):
        return f"{' '.join(ngram)} {count}"


if __name__ == "__main__":
    raise SystemExit(main(NGrams))
