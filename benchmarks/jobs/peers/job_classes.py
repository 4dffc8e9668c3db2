"""The functions of `job_functions.py` as jobs of engine."""

import job_functions

from engine.mapreduce import Job


class Index(Job):
    """Inverted index: each word with the number and the names of its documents."""

    map = staticmethod(job_functions.index_map)
    combine = staticmethod(job_functions.index_combine)
    reduce = staticmethod(job_functions.index_reduce)


class Ngrams(Job):
    """How often each sequence of three words occurs."""

    map = staticmethod(job_functions.trigram_map)
    combine = staticmethod(job_functions.add_counts)
    reduce = staticmethod(job_functions.add_counts)
