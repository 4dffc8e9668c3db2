"""Process that serves the status page of a job; `engine.web.job_server` starts it.

A page that is open in a browser requests `/next.html` in a loop, and the server delays each
response for a moment. So the server knows which pages are open, and exits only when they have
received the final status.
"""

from __future__ import annotations

import gc
import json
import os
import socket
import threading
from collections import deque
from time import monotonic
from typing import Any

from engine.errors import RefusedError
from engine.runtime.child_setup import become_child
from engine.runtime.packets import (
    receive_with_descriptors,
    send_packet,
)
from engine.web.http_server import CONNECTIONS_MAX, HttpServer, Response
from engine.web.job_page import POLICY, has_ended, render_content, render_page

REFRESH_SECONDS = 0.5
RETURN_SECONDS = 5.0
"""A page that sends no further request within this time counts as closed."""
HTML = "text/html; charset=utf-8"


class StatusResponder:
    """The latest status of a job, and the responses made from it; used by several threads."""

    def __init__(self) -> None:
        self.query = ""
        """Query with the server's token, for the links of the page."""
        self._changed = threading.Condition()
        self._data, self._received_at = b"", 0.0
        self._ended = False
        self._held = 0
        """Requests of `/next.html` that have no response yet."""
        self._expected: deque[float] = deque(maxlen=CONNECTIONS_MAX)
        """One deadline for each open browser page that is expected to send another request. After
        its deadline, a page counts as closed."""
        self._last_threads: list[threading.Thread] = []
        """Threads that send the final status."""

    def receive(self, channel: socket.socket) -> bool:
        """Wait for the next status from the job and store it. Return False if the job has closed
        the channel."""
        packet, descriptors = receive_with_descriptors(channel)
        for descriptor in descriptors:
            with os.fdopen(descriptor, "rb") as file:
                file.seek(0)
                data = file.read()
            with self._changed:
                self._data, self._received_at = data, monotonic()
        return bool(packet)

    def _status(self) -> dict[str, Any]:
        """Return the latest status. While the job is running, the time since that status arrived is
        added to its elapsed time, so that the page's clock keeps moving even if a long task keeps
        the job from sending updates."""
        with self._changed:
            data, age = self._data, monotonic() - self._received_at
        status: dict[str, Any] = json.loads(data)
        if not has_ended(status):
            status["seconds"] = round(status["seconds"] + age, 3)
            for span in status["timeline"]:
                if span["outcome"] == "running":
                    span["end"] = status["seconds"]
        return status

    def json_response(self) -> Response:
        """Return the status as JSON."""
        body = json.dumps(self._status(), separators=(",", ":"))
        return Response("application/json", body.encode())

    def page_response(self) -> Response:
        """Return the whole page."""
        status = self._status()
        with self._changed:
            self._responded(status)
        return Response(HTML, render_page(status, live=True, query=self.query), POLICY)

    def next_response(self) -> Response:
        """Answer a browser's request for an update: wait for `REFRESH_SECONDS`, or until the job
        ends, and return the changing parts of the page."""
        with self._changed:
            self._held += 1
            if self._expected:
                self._expected.pop()
            self._changed.wait_for(lambda: self._ended, REFRESH_SECONDS)
        status = self._status()
        body = render_content(status, live=True, query=self.query)
        with self._changed:
            self._held -= 1
            self._responded(status)
        return Response(HTML, body)

    def _responded(self, status: dict[str, Any]) -> None:
        if has_ended(status):
            self._last_threads.append(threading.current_thread())
        else:
            self._expected.append(monotonic() + RETURN_SECONDS)
        self._changed.notify_all()

    def finish(self) -> None:
        """Mark the job as ended, and wait a short time for all open browser pages to fetch its
        final status."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()
            deadline = monotonic() + 2 * RETURN_SECONDS
            while True:
                until = deadline if self._held else min(deadline, max(self._expected, default=0))
                if until <= monotonic():
                    break
                self._changed.wait(until - monotonic())
            threads = list(self._last_threads)
        for thread in threads:
            thread.join(RETURN_SECONDS)


def serve_status(descriptor: int, parent: int | None, port: int) -> None:
    """Serve a job's status page until the job closes the socket `descriptor`. At the start, send
    the job the page's URL, or an error message if the port cannot be used."""
    become_child("engine: status page", parent, None)
    gc.enable()
    channel, responder = socket.socket(fileno=descriptor), StatusResponder()
    paths = {
        "/": responder.page_response,
        "/status.json": responder.json_response,
        "/next.html": responder.next_response,
    }
    if not responder.receive(channel):
        return
    try:
        server = HttpServer(port, paths, is_private=True)
    except RefusedError as error:
        send_packet(channel, str(error).encode())
        return
    responder.query = f"?token={server.token}"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    send_packet(channel, f"{server.address}/{responder.query}".encode())
    while responder.receive(channel):
        pass
    responder.finish()
    os._exit(0)
