"""Connections of a gateway to the replicas of other groups."""

from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

from engine.errors import RefusedError
from engine.kv.sharding import GroupEndpoints
from engine.redis.store import group_connections
from engine.redis.store.group_connections import ENDPOINT_REFRESH_INTERVAL, GroupConnections


def test_control_connection_is_opened_on_demand_and_closed_alone(monkeypatch):
    main, control = Mock(), Mock()
    monkeypatch.setattr(group_connections, "ReconnectingDialer", main)
    monkeypatch.setattr(group_connections, "ControlDialer", control)
    with closing(GroupConnections(Mock(clients="own"), None)) as connections:
        connections._update({2: ("other",)})
        connections.connected.add("other")
        for server in ("unknown", "other", "other"):
            connections.send_control(server, "echo")
        assert (control.call_count, control().send.call_count) == (1, 2)
        connections.close_control()
        assert (control().close.call_count, main().close.call_count) == (1, 0)
        assert "other" in connections.connected


def test_replica_is_dialed_once_its_key_has_reached_the_host(monkeypatch):
    dialer = Mock()
    dial = Mock(side_effect=[RefusedError("no key"), dialer])
    monkeypatch.setattr(group_connections, "ReconnectingDialer", dial)
    state = SimpleNamespace(
        registry=None,
        configuration=SimpleNamespace(number=1),
        endpoints={2: GroupEndpoints(("new",), ())},
    )
    replica = Mock(clients="own", request_handler=SimpleNamespace(group_state=state))
    with closing(GroupConnections(replica, None)) as connections:
        connections.refresh(0)
        assert not connections.send("new", "request")
        connections.refresh(ENDPOINT_REFRESH_INTERVAL)
        connections.send("new", "request")
        dialer.send.assert_called_once_with("request")
