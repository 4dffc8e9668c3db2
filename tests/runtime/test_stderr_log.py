"""Log lines on stderr."""

from __future__ import annotations

import os
import re

import pytest

from engine.runtime import stderr_log
from engine.runtime.stderr_log import log_line


def test_log_line_is_written_as_one_line(capfd: pytest.CaptureFixture[str]) -> None:
    log_line("a folder \udcff é")
    assert capfd.readouterr().err == "engine: a folder \\udcff é\n"


def test_unwritable_log_line_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    read, write = os.pipe()
    os.close(read)
    monkeypatch.setattr(stderr_log, "STDERR", write)
    log_line("there is no reader")
    os.close(write)
    log_line("it is closed")


def test_event_is_one_line_with_time_and_level(capfd: pytest.CaptureFixture[str]) -> None:
    stderr_log.log_error("disk full:\nno space")
    time = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
    assert re.fullmatch(rf"engine: {time} ERROR disk full: no space\n", capfd.readouterr().err)


def test_flood_is_reduced_to_its_first_and_its_worst_event(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    throttled = stderr_log.ThrottledLog(lines.append)
    monkeypatch.setattr(stderr_log, "monotonic", lambda: 100.0)
    for size in (11, 12, 90, 13):
        throttled.log(f"blocked for {size}", size)
    throttled.flush()
    assert lines == ["blocked for 11"]
    monkeypatch.setattr(stderr_log, "monotonic", lambda: 110.0)
    throttled.flush()
    throttled.flush(force=True)
    assert lines[1:] == ["blocked for 90 (and 2 more like it)"]
