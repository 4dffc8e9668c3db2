"""Supervisor of the replicas when the system lacks resources."""

from __future__ import annotations

import errno
import os
import subprocess
from pathlib import Path
from typing import IO, Any

import pytest

from engine.errors import RefusedError
from engine.kv.admin import supervisor as keepers
from engine.kv.admin.log_rotation import LOG_BYTES_MAX
from engine.kv.admin.supervisor import (
    ReplicaSupervisor,
    last_error_message,
    open_log,
    replica_environment,
)


def test_failed_replica_start_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The message is logged only once, however long it takes."""

    def raise_eagain(*_: object, **__: object) -> None:
        raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")

    monkeypatch.setattr(subprocess, "Popen", raise_eagain)
    monkeypatch.setattr(keepers, "RESTART_DELAYS", (0.0, 0.0, 0.0, 0.0))
    with ReplicaSupervisor(str(tmp_path), 1) as supervisor:
        for _ in range(9):
            assert supervisor.check() <= 0
        child = supervisor.children[1]
        assert (child.pid, child.has_stopped, len(child.exit_times)) == (0, False, 9)
    (line,) = capfd.readouterr().err.splitlines()
    assert line.endswith(
        " ERROR replica 1 cannot be started and is retried: Resource temporarily unavailable"
    )


def test_log_on_full_disk_falls_back_to_dev_null(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replica starts without a log file if none can be created."""

    def open_on_full_disk(path: str, mode: str, **options: object) -> IO[Any]:
        if path != os.devnull:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        return open(path, mode)

    monkeypatch.setattr(keepers, "open", open_on_full_disk, raising=False)
    with open_log(str(tmp_path / "1.log")) as log:
        assert log.name == os.devnull
    monkeypatch.undo()
    with pytest.raises(FileNotFoundError):
        open_log(str(tmp_path / "none" / "1.log"))


@pytest.mark.parametrize("name", ["1.log", "up.log"])
def test_log_of_a_running_process_is_rotated_at_its_limit(tmp_path: Path, name: str) -> None:
    log, older = tmp_path / name, tmp_path / f"{name}.1"
    with ReplicaSupervisor(str(tmp_path), 1) as supervisor, open_log(name) as writer:
        child = supervisor.children[1]
        child.start_at, child.log_offset = None, 1000
        for letter in b"a", b"b":
            os.write(writer.fileno(), letter * (LOG_BYTES_MAX - 1))
            supervisor.check()
            assert log.stat().st_size == LOG_BYTES_MAX - 1
            os.write(writer.fileno(), letter)
            supervisor.check()
            assert (log.read_bytes(), older.read_bytes()) == (b"", letter * LOG_BYTES_MAX)
        os.write(writer.fileno(), b"engine: failed\n")
        assert log.read_bytes() == b"engine: failed\n"
        assert supervisor._last_error(1, child) == ("failed" if name == "1.log" else "")
    assert older.stat().st_mode & 0o077 == 0


def test_large_log_is_rotated_before_a_start_even_if_the_copy_fails(tmp_path: Path) -> None:
    (tmp_path / "up.log").write_bytes(bytes(LOG_BYTES_MAX))
    (tmp_path / "up.log.1").mkdir()
    with open_log(str(tmp_path / "up.log")) as log:
        assert log.tell() == 0


def test_last_error_message_is_read_from_log(tmp_path: Path) -> None:
    log = tmp_path / "1.log"
    log.write_text("engine: before\n")
    begin = log.stat().st_size
    assert last_error_message(str(log), begin) == ""
    with open(log, "a") as file:
        file.write("engine: one\nengine: two\nwhatever\n")
    assert last_error_message(str(log), begin) == "two"
    assert last_error_message(str(tmp_path / "none"), 0) == ""


def test_relative_paths_in_environment_become_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replicas run in another working directory than the command."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(["lib", "/usr/lib/own"]))
    monkeypatch.setenv("ENGINE_KEYS", "keys")
    found = replica_environment()
    assert found["PYTHONPATH"] == os.pathsep.join([f"{tmp_path}/lib", "/usr/lib/own"])
    assert found["ENGINE_KEYS"] == f"{tmp_path}/keys"


def test_port_in_use_does_not_end_the_supervisor(tmp_path: Path) -> None:
    """The port of an added replica is in use. If the supervisor ended, all replicas would stop."""

    def refuse(_: object) -> str:
        raise RefusedError("The port is in use.")

    with ReplicaSupervisor(str(tmp_path), 1, health_address_of=refuse) as supervisor:
        supervisor.check()
        child = supervisor.children[1]
        assert (child.has_stopped, child.last_error) == (False, "The port is in use.")
