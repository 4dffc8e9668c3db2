"""Golden scripts for the view service; `scenario_runner` has their format.

A view is printed whenever the service advances to it: number, primary, backup. Commands:

    NAME pings NUMBER           ping once, and print the response; `known`: the last known number
    rounds N NAME=NUMBER…       let each ping every interval, N times, without output
    NAME starts                 restart a server: as a new incarnation, which knows no view
    NAME copy N                 deliver its N-th ping again
    get                         request the view as a client
    tick SECONDS                advance the time
    sleeps SECONDS              advance the time while the service is paused
    state                       print whether the view is acknowledged, and its backup ready
"""

from __future__ import annotations

import random
from pathlib import Path

from scenario_runner import STEPS_MAX, check_golden, find_command, scenarios, stall_events

from engine.labs.views.messages import PING_INTERVAL, GetView, Ping, View
from engine.labs.views.view_service import Config, ViewService
from engine.sansio import SECOND, Event, Link, Received


class Views:
    """The view service, and the servers that ping it."""

    def __init__(self) -> None:
        self.now = 0
        self.service = ViewService(Config(), random.Random(1))
        self.wake_at: int | None = None
        self.shown = 0
        self.incarnations: dict[str, int] = {}
        self.known_views: dict[str, int] = {}
        self.pings: dict[str, list[Ping]] = {}
        self.response: View | None = None

    def run(self, line: str) -> list[str]:
        words = line.split()
        if len(words) > 1 and words[1] in ("pings", "starts", "copy"):
            words[:2] = words[1], words[0]
        lines: list[str] = find_command(self, words[0])(*words[1:])
        return lines

    def run_once(self, *events: Event) -> list[str]:
        """Let the service handle events, and return what changed."""
        self.service.step(self.now, [*stall_events(self.now, self.wake_at), *events])
        self.service.check()
        ready = self.service.ready()
        self.wake_at = ready.wake_at
        for send in ready.sends:
            assert isinstance(send.message, View)
            self.response = send.message
        if self.service.number == self.shown:
            return []
        assert self.service.number == self.shown + 1
        self.shown += 1
        return [f"view {self.shown}: {self.members(self.service.primary, self.service.backup)}"]

    def members(self, *names: str) -> str:
        return " ".join(name or "-" for name in names)

    def send(self, ping: Ping) -> list[str]:
        lines = self.run_once(Received(Link("server", 1), ping))
        assert self.response is not None
        assert self.response.request_id == ping.request_id
        self.known_views[ping.server] = self.response.number
        return lines

    def ping(self, name: str, number: str) -> list[str]:
        self.now += 1
        view_number = self.known_views.get(name, 0) if number == "known" else int(number)
        ping = Ping(self.now, name, self.incarnations.setdefault(name, 1), view_number)
        self.pings.setdefault(name, []).append(ping)
        return self.send(ping)

    # --- commands --------------------------------------------------------------------------------

    def do_pings(self, name: str, number: str) -> list[str]:
        lines = self.ping(name, number)
        assert self.response is not None
        members = self.members(self.response.primary, self.response.backup)
        return [*lines, f"{name} receives {self.response.number}: {members}"]

    def do_rounds(self, count: str, *pings: str) -> list[str]:
        lines = []
        for _ in range(int(count)):
            lines += self.do_tick(str(PING_INTERVAL / SECOND))
            for ping in pings:
                lines += self.ping(*ping.split("="))
        return lines

    def do_starts(self, name: str) -> list[str]:
        self.incarnations[name] += 1
        self.known_views[name] = 0
        return []

    def do_copy(self, name: str, number: str) -> list[str]:
        return self.send(self.pings[name][int(number) - 1])

    def do_get(self) -> list[str]:
        lines = self.run_once(Received(Link("client", 2), GetView(7)))
        assert self.response is not None
        members = self.members(self.response.primary, self.response.backup)
        return [*lines, f"response {self.response.number}: {members}"]

    def do_tick(self, seconds: str) -> list[str]:
        lines, end = [], self.now + round(float(seconds) * SECOND)
        for _ in range(STEPS_MAX):
            if self.wake_at is None or self.wake_at > end:
                self.now = max(self.now, end)
                return lines
            self.now = max(self.now + 1, self.wake_at)
            lines += self.run_once()
        raise AssertionError("it never ends")

    def do_sleeps(self, seconds: str) -> list[str]:
        self.now += int(float(seconds) * SECOND)
        return []

    def do_state(self) -> list[str]:
        service = self.service
        acknowledged = "acknowledged" if service.acknowledged else "not acknowledged"
        ready = "ready" if service.ready_backup else "not ready"
        return [f"view {service.number} is {acknowledged}, its backup is {ready}"]


@scenarios(__file__, at_least=15)
def test_scenario_gives_expected_output(path: Path) -> None:
    check_golden(path, Views())
