"""Sort numbers, one a line."""

from engine.mapreduce import Job, main


class Sort(Job):
    total_order = True

    def map(self, document, line):
        yield int(line), None

    def reduce(self, number, copies):
        for _ in copies:
            yield number, None

    def line(self, number, _):
        return str(number)


if __name__ == "__main__":
    raise SystemExit(main(Sort))
