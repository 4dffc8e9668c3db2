"""Collocations with NLTK: `nltk_collocations.py OUT FILE...`.

All pairs are ranked by log-likelihood in memory. Only the first ones are written, for the check.
"""

import re
import sys
from itertools import islice
from pathlib import Path

from nltk import BigramAssocMeasures, BigramCollocationFinder

out, *files = map(Path, sys.argv[1:])
paragraphs = (part for file in files for part in re.split(r"\n\s*\n", file.read_text()))
finder = BigramCollocationFinder.from_documents(re.findall(r"\w+", part) for part in paragraphs)
ranked = finder.score_ngrams(BigramAssocMeasures.likelihood_ratio)
likely = (row for row in ranked if finder.score_ngram(BigramAssocMeasures.pmi, *row[0]) >= 0)
out.write_text("".join(f"{' '.join(pair)},{score}\n" for pair, score in islice(likely, 1000)))
