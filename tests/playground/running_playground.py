"""A running `engine playground`, with an HTTP client for its state and its actions."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import Program, programs
from store_checks import check_logs
from support import WATCHDOG, eventually, is_running


@contextmanager
def playgrounds(folder: Path) -> Iterator[Callable[..., Program]]:
    """Like `programs`, and check at the end that no replica has failed by itself."""
    try:
        with programs(folder) as start:
            yield start
    finally:
        check_logs(*folder.glob("program-*.err"))


class RunningPlayground:
    """Playground that was started with `--json`."""

    def __init__(self, program: Program) -> None:
        self.program = program
        started = program.announcement()
        assert (started["error"], started["pid"]) == (None, program.pid)
        self.address, self.cluster = started["address"], started["cluster"]
        self.folder = Path(started["dir"])
        self.origin, _, self.query = self.address.rpartition("/")

    def request(self, method: str, path: str) -> tuple[int, str]:
        request = urllib.request.Request(self.origin + path + self.query, method=method)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=WATCHDOG) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def status(self) -> Any:
        return json.loads(self.request("GET", "/status.json")[1])

    def act(self, path: str) -> None:
        """Run an action as soon as it applies."""
        eventually(lambda: self.request("POST", path)[0] == 200, description=path)

    def wait_for(self, condition: Callable[[Any], object], description: str) -> Any:
        """Return the first status that meets a condition."""
        return eventually(
            lambda: condition(status := self.status()) and status, description=description
        )

    def check_end(self, end: Callable[[], object]) -> int:
        """Check that `end` leaves no process and no file, and return the exit code."""
        family = self.program.family()
        end()
        code = self.program.wait()
        eventually(lambda: not any(map(is_running, family)), description="the end of all processes")
        assert not self.folder.exists()
        return code
