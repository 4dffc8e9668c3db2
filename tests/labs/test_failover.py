"""Those tests of the lock service and of the view service that need no timeout, under any schedule:
on real processes that never take a silent server for dead (`patient_server.py`)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from lab_runner import PATIENT_SERVER
from labs.locks import adapter_lockservice
from labs.locks import test_lockservice as lockservice
from labs.views import adapter_viewservice
from labs.views import test_viewservice as viewservice

from engine.labs.locks import client
from engine.sansio import SECOND

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    "case",
    [
        lockservice.test_primary_fail_2,
        lockservice.test_concurrent_counts,
        lockservice.test_backup_fails_under_load,
    ],
)
def test_lock_service_survives_a_crash(
    case: Callable[..., None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CONNECT_TIMEOUT", "RESPONSE_TIMEOUT"):
        monkeypatch.setattr(client, name, 3600 * SECOND)
    with adapter_lockservice.make(tmp_path, 0, PATIENT_SERVER) as lab:
        case(lab)


def test_view_service_replaces_restarted_servers(tmp_path: Path) -> None:
    with adapter_viewservice.make(tmp_path, 0, PATIENT_SERVER) as lab:
        viewservice.test_numbers_never_skip(lab)
