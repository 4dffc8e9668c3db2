"""Mutants of the CURVE code with typical mistakes, each of which some test must detect.

The tests of `test_curve_server.py` run unchanged on a server with the mistake; one of them fails.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import support
from wire import test_curve_server as tests

from engine.errors import EngineError
from engine.wire import curve_server, keyring
from engine.wire.curve_server import CurveServer
from engine.wire.keyring import AllowList

Mutant = Callable[[pytest.MonkeyPatch], None]


def _zap_domain_not_enforced(patch: pytest.MonkeyPatch) -> None:
    tests._not_enforced(patch)
    patch.setattr(curve_server, "HANDLER", "inproc://zeromq.zap.01")


def _role_taken_from_hello(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "check_role", lambda self, role: ("anything", ""))


def _allowed_file_read_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllowList, "reload_if_changed", lambda self: False)


def _no_self_test(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "_self_test", lambda self, socket: None)


def _links_not_bound_to_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "owns_link", lambda self, number: True)


def _sender_not_checked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "is_spoofed", lambda self, value: False)


def _revoked_links_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CurveServer, "revoked_links", lambda self, down: [])


def _ignore_rejection(patch: pytest.MonkeyPatch, why: str) -> None:
    rejection_reason = CurveServer.rejection_reason
    patch.setattr(
        CurveServer,
        "rejection_reason",
        lambda self, key: "" if (r := rejection_reason(self, key)) == why else r,
    )


def _roles_of_listener_ignored(patch: pytest.MonkeyPatch) -> None:
    _ignore_rejection(patch, "elsewhere")


def _revoked_keys_accepted(patch: pytest.MonkeyPatch) -> None:
    _ignore_rejection(patch, "revoked")


def _malformed_file_ignored(patch: pytest.MonkeyPatch) -> None:
    _ignore_rejection(patch, "list")


def _server_addresses_ignored(patch: pytest.MonkeyPatch) -> None:
    servers = AllowList.servers_at

    def servers_at(self: AllowList, address: str, role: str) -> Any:
        return servers(self, address, role) or self.entries()

    patch.setattr(AllowList, "servers_at", servers_at)


def _any_server_key_accepted(patch: pytest.MonkeyPatch) -> None:
    """A client that accepts the key of whatever server it connects to."""

    def servers_at(self: AllowList, address: str, role: str) -> list[keyring.Allowed]:
        public = Path(self.path).parent.parent / "stranger" / "stranger.public"
        return [keyring.Allowed("replica", public.read_text().split()[3], "stranger")]

    patch.setattr(AllowList, "servers_at", servers_at)


MUTANTS: list[tuple[Mutant, str, tuple[Any, ...]]] = [
    (_zap_domain_not_enforced, "test_closed_authentication_handler_rejects_all_connections", ()),
    (_role_taken_from_hello, "test_role_is_taken_from_key_not_from_hello", ()),
    (_allowed_file_read_once, "test_revoked_key_is_disconnected_at_once", ()),
    (_no_self_test, "test_failed_self_test_prevents_listening",
     (tests._not_enforced, "an unknown key is accepted")),
    (_no_self_test, "test_failed_self_test_prevents_listening",
     (tests._nowhere, "our own key is refused")),
    (_links_not_bound_to_keys, "test_link_is_bound_to_its_key", ()),
    (_sender_not_checked, "test_member_cannot_spoof_sender", ()),
    (_revoked_links_kept, "test_messages_of_revoked_connection_are_dropped", ()),
    (_roles_of_listener_ignored, "test_unknown_keys_are_rejected_and_counted",
     ("with a client's key",)),
    (_revoked_keys_accepted, "test_unknown_keys_are_rejected_and_counted", ("with a revoked key",)),
    (_malformed_file_ignored, "test_malformed_allowed_file_rejects_new_connections", (None,)),
    (_server_addresses_ignored, "test_server_key_is_accepted_only_at_its_address", ()),
    (_any_server_key_accepted, "test_impostor_server_receives_no_hello", ()),
]  # fmt: skip

SILENT = (_allowed_file_read_once, _sender_not_checked, _revoked_links_kept)
"""Mutants that are detected by an event that never comes."""
DETECTED = (AssertionError, pytest.fail.Exception, EngineError)


def run_checks(body: Callable[..., None], folder: Path, arguments: tuple[Any, ...]) -> None:
    """Run a test as pytest would, with its own keys."""
    folder.mkdir()
    keys = tests.all_keyrings(folder)
    code = body.__code__
    remaining = iter(arguments)
    with (
        contextlib.contextmanager(tests.served)(keys) as serve,
        pytest.MonkeyPatch.context() as p,
    ):
        fixtures = {"people": keys, "serve": serve, "monkeypatch": p}
        names = code.co_varnames[: code.co_argcount]
        body(**{name: fixtures[name] if name in fixtures else next(remaining) for name in names})


@pytest.mark.parametrize(
    ("mutant", "test", "arguments"), MUTANTS, ids=[mutant.__name__[1:] for mutant, _, _ in MUTANTS]
)
def test_mutant_is_detected(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mutant: Mutant,
    test: str,
    arguments: tuple[Any, ...],
) -> None:
    """Without a mutant all tests pass."""
    body = getattr(tests, test)
    run_checks(body, tmp_path / "unchanged", arguments)
    mutant(monkeypatch)
    monkeypatch.setattr(tests, "SILENCE_SECONDS", support.WATCHDOG)
    if mutant in SILENT:
        for module in (support, tests):
            monkeypatch.setattr(module, "WATCHDOG", 0.5)
    with pytest.raises(DETECTED):
        run_checks(body, tmp_path / "mutant", arguments)
