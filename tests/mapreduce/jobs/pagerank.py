"""PageRank of the pages in lines `FROM TO`, until no rank changes by more than `tolerance`."""

from math import fsum

from engine.mapreduce import Job, Loop, Pipeline, Sum, main

DAMPING = 0.85


class Links(Job):
    """page -> (rank, links). The mean of the ranks is 1."""

    def map(self, document, line):
        source, target = line.split()
        yield source, target
        yield target, None

    def reduce(self, page, targets):
        self.increment("pages")
        yield page, (1.0, [target for target in targets if target is not None])


class Unlinked(Job):
    """The rank of the pages without links, which all pages share."""

    side_result = True
    reduce = Sum()

    def map(self, page, state):
        rank, links = state
        if not links:
            yield "rank", rank


class Spread(Job):
    options = {"tolerance": 1e-9}

    def map(self, page, state):
        rank, links = state
        yield page, state
        for target in links:
            yield target, rank / len(links)

    def reduce(self, page, values):
        ((before, links),) = [value for value in values if isinstance(value, tuple)]
        shared = self.result_of(Unlinked).get("rank", 0) / self.counters_of(Links)["pages"]
        received = fsum(value for value in values if isinstance(value, float))
        rank = 1 - DAMPING + DAMPING * (received + shared)
        if abs(rank - before) > self.settings["tolerance"]:
            self.increment("changes")
        yield page, (rank, links)


class Rounds(Loop):
    steps = [Unlinked, Spread]

    def until(self):
        return "changes" not in self.counters_of(Spread)


class Ranks(Job):
    def map(self, page, state):
        yield page, state[0] / self.counters_of(Links)["pages"]


class PageRank(Pipeline):
    steps = [Links, Rounds, Ranks]


if __name__ == "__main__":
    raise SystemExit(main(PageRank))
