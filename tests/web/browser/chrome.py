"""Headless Chromium for tests, controlled through a pair of pipes.

The protocol is Chromium's own (DevTools): JSON messages, each followed by a zero byte. With pipes
it needs no port and no library.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support import IN_CI, WATCHDOG, eventually

PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
FLAGS = (
    "--headless",
    "--no-sandbox",  # root has no sandbox, and the page is trusted
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-sync",
    "--metrics-recording-only",
    "--hide-scrollbars",
    "--disable-lcd-text",
    "--force-color-profile=srgb",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)


def program() -> str:
    """Return the path of the browser. A missing one skips the test, except in CI, where it
    fails."""
    for name in PROGRAMS:
        if found := shutil.which(name):
            return found
    advice = "no Chromium here: on Debian, apt install chromium-headless-shell"
    if IN_CI:
        pytest.fail(advice)
    pytest.skip(advice)


class Tab:
    """Browser tab; `errors` and `requests` are those since it was opened."""

    def __init__(self, chrome: Chrome, session: str) -> None:
        self.chrome, self.session = chrome, session
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.call(f"{domain}.enable")

    def call(self, method: str, **parameters: Any) -> Any:
        return self.chrome.call(method, self.session, **parameters)

    def size(self, width: int, height: int, *, dark: bool = False, scale: float = 1) -> None:
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=width < 500,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def open(self, address: str) -> None:
        error = self.call("Page.navigate", url=address).get("errorText")
        assert error is None, error
        eventually(lambda: self.run("document.readyState") == "complete", description=address)

    def run(self, script: str) -> Any:
        """Return the value of a JavaScript expression, after promises have been resolved."""
        reply = self.call(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in reply, reply["exceptionDetails"]
        return reply["result"].get("value")

    def text(self, selector: str) -> str:
        return str(self.run(f"document.querySelector({json.dumps(selector)})?.innerText ?? ''"))

    def press(self, key: str) -> None:
        for kind in ("keyDown", "keyUp"):
            self.call(
                "Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=9
            )

    def screenshot(self, last: str) -> bytes:
        """Return a PNG of the page from its top to the end of the element with this selector."""
        box = f"document.querySelector({json.dumps(last)}).getBoundingClientRect()"
        width, height = self.run(f"[innerWidth, Math.ceil(scrollY + {box}.bottom) + 12]")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        reply = self.call("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)
        return b64decode(reply["data"])

    def tree(self) -> list[tuple[str, str]]:
        """Return the role and name of every node of the accessibility tree."""
        nodes = self.call("Accessibility.getFullAXTree")["nodes"]
        return [
            (one["role"]["value"], one.get("name", {}).get("value", ""))
            for one in nodes
            if not one["ignored"]
        ]

    @property
    def events(self) -> list[tuple[str, Any]]:
        self.run("0")  # earlier events arrive before this reply
        mine = [one for one in self.chrome.events if one.get("sessionId") == self.session]
        return [(one["method"], one["params"]) for one in mine]

    @property
    def errors(self) -> list[str]:
        """Return the errors and warnings of the developer console."""
        found = []
        for method, reply in self.events:
            if method == "Runtime.exceptionThrown":
                found.append(str(reply["exceptionDetails"]))
            elif method == "Runtime.consoleAPICalled":
                found.append(str(reply["args"]))
            elif method == "Log.entryAdded":
                found.append(reply["entry"]["text"])
        return found

    @property
    def requests(self) -> list[str]:
        return [
            reply["request"]["url"]
            for method, reply in self.events
            if method == "Network.requestWillBeSent"
        ]


class Chrome:
    """Browser process; use `browser` to start and stop one."""

    def __init__(self, folder: Path) -> None:
        self.events: list[dict[str, Any]] = []
        self._number, self._rest = 0, b""
        browser_in, self._out = os.pipe()
        self._in, browser_out = os.pipe()
        flags = (*FLAGS, f"--user-data-dir={folder}", "about:blank")
        words = [program(), *flags]
        log = os.open(folder / "log", os.O_CREAT | os.O_WRONLY, 0o600)
        # The browser reads descriptor 3 and writes 4; use temporary numbers that are neither.
        copies = [os.dup(end) for end in (browser_in, browser_out)]
        moves = [(copies[0], 3), (copies[1], 4), (log, 1), (log, 2)]
        self.pid = os.posix_spawn(
            words[0],
            words,
            os.environ | {"HOME": str(folder)},
            file_actions=[(os.POSIX_SPAWN_DUP2, one, other) for one, other in moves],
            setpgroup=0,
        )
        for end in (browser_in, browser_out, log, *copies):
            os.close(end)

    def tab(self) -> Tab:
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        reply = self.call("Target.attachToTarget", targetId=target, flatten=True)
        return Tab(self, reply["sessionId"])

    def call(self, method: str, session: str = "", **parameters: Any) -> Any:
        self._number += 1
        request = {"id": self._number, "method": method, "params": parameters}
        if session:
            request["sessionId"] = session
        os.write(self._out, json.dumps(request).encode() + b"\0")
        while True:
            reply = self._next(method)
            if reply.get("id") == self._number:
                assert "error" not in reply, (method, reply["error"])
                return reply["result"]
            if "method" in reply:
                self.events.append(reply)

    def _next(self, what: str) -> dict[str, Any]:
        while b"\0" not in self._rest:
            if not select.select([self._in], [], [], WATCHDOG)[0]:
                pytest.fail(f"the browser does not answer {what}")
            data = os.read(self._in, 1 << 20)
            assert data, f"the browser ended before it answered {what}"
            self._rest += data
        reply, _, self._rest = self._rest.partition(b"\0")
        return dict(json.loads(reply))

    def close(self) -> None:
        """Kill the browser and all its child processes."""
        for end in (self._in, self._out):
            os.close(end)
        os.killpg(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


@contextmanager
def browser(folder: Path) -> Iterator[Chrome]:
    """Start a browser with an empty profile."""
    program()
    folder.mkdir()
    chrome = Chrome(folder)
    try:
        yield chrome
    finally:
        chrome.close()
