"""Leader's side of pub/sub delivery. Each gateway with subscribers long-polls the leader for
published messages, with a `FEED` request (see `requests`)."""

from __future__ import annotations

from collections.abc import Container

import msgpack  # type: ignore[import-untyped]

from engine.kv.commands import OK
from engine.kv.server.published import PublishedMessages
from engine.redis.executor.requests import REPORTED, Request
from engine.redis.executor.subscribers import Subscribers
from engine.sansio import Link, Nanos


class Feeds:
    """Pending long polls for published messages (`FEED` requests), at most one per gateway."""

    def __init__(self, published: PublishedMessages) -> None:
        self._published, self.subscribers = published, Subscribers()
        self.waiting: dict[Link, Request] = {}

    def add(self, request: Request, applied_index: int) -> bool:
        """Handle a gateway's poll for published messages. If it can be answered now, set
        `request.answer` and return True. Otherwise keep it until there are messages, and return
        False."""
        earlier = self.waiting.pop(request.link, None)
        is_repeated = earlier is not None and earlier.number == request.number
        reported = int.from_bytes(request.scripts.get(REPORTED, b"")[:8])
        if not self.subscribers.renew(request.link, reported, request.renewed_at):
            index = request.sequence - 1 if request.sequence else applied_index
            request.answer = msgpack.packb((OK, (index, True, (), False)))
        elif request.sequence and self._has_news(request):
            self._answer(request)
        elif is_repeated or not request.sequence:
            # A gateway that is still ahead has followed another log: a deposed leader has stepped
            # down by now.
            is_complete = request.sequence <= applied_index + 1
            request.answer = msgpack.packb((OK, (applied_index, is_complete, (), True)))
        else:
            self.waiting[request.link] = request
        return bool(request.answer)

    def renew(self, link: Link, numbers: Container[int], now: Nanos, index: int) -> list[Request]:
        """Handle a gateway's probe for the frames with these numbers, when the entries up to
        `index` are applied. If its poll is among them, answer that and return it in a list."""
        self.subscribers.renew(link, 0, now)
        poll = self.waiting.get(link)
        if poll is None or poll.number not in numbers:
            return []
        poll.renewed_at = now
        return [poll] if self.add(poll, index) else []

    def forget(self, link: Link) -> None:
        self.waiting.pop(link, None)
        self.subscribers.forget(link)

    def take_answered(self) -> list[Request]:
        """Remove and return the waiting polls for which messages have been published, with their
        answers set."""
        answered = [request for request in self.waiting.values() if self._has_news(request)]
        for request in answered:
            self._answer(self.waiting.pop(request.link))
        return answered

    def _has_news(self, request: Request) -> bool:
        return request.sequence <= max(self._published.last_index, self._published.complete_after)

    def _answer(self, request: Request) -> None:
        after, complete_after = request.sequence - 1, self._published.complete_after
        index, messages = self._published.after(max(after, complete_after))
        request.answer = msgpack.packb((OK, (index, after >= complete_after, messages, True)))
