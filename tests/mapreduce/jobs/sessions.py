"""The pages of each visit; a pause of more than 30 minutes ends a visit. Lines: time user page."""

from datetime import datetime, timedelta

from engine.mapreduce import Job, main


class Sessions(Job):
    options = {"minutes": 30}

    def map(self, document, line):
        time, user, page = line.split()
        yield user, (datetime.fromisoformat(time), page)

    def secondary_sort(self, request):
        return request[0]

    def reduce(self, user, requests):
        pause = timedelta(minutes=self.settings["minutes"])
        pages, before = [], None
        for time, page in requests:
            if pages and time - before > pause:
                yield user, " ".join(pages)
                pages = []
            pages.append(page)
            before = time
        yield user, " ".join(pages)


if __name__ == "__main__":
    raise SystemExit(main(Sessions))
