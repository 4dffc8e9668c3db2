"""Decoding of responses by the client's operations."""

from __future__ import annotations

import pytest

from engine.errors import NotFoundError, UsageError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import CompareFailed, VersionUnknown


def test_retried_versioned_put_raises_version_unknown() -> None:
    """The first attempt may have succeeded, so a version mismatch proves nothing."""
    request = operations.put_version("k", "v", 3)
    with pytest.raises(CompareFailed):
        request.decode((commands.COMPARE_FAILED, 9, 8, 4), 1)
    with pytest.raises(NotFoundError):
        request.decode((commands.NOT_FOUND, 9), 1)
    for answer in ((commands.COMPARE_FAILED, 9, 8, 4), (commands.NOT_FOUND, 9)):
        with pytest.raises(VersionUnknown):
            request.decode(answer, 2)
    assert request.decode((commands.OK, 9, 4), 2) == 4


def test_limits_are_configured_by_name() -> None:
    by_position = operations.configure([None] * 8 + [1000, None])
    assert operations.configure({"state_bytes": 1000}).command == by_position.command
    with pytest.raises(UsageError, match="no limit 'quota'"):
        operations.configure({"quota": 1000})
    with pytest.raises(UsageError, match="`key_bytes` must be an integer from 1 to 65536"):
        operations.configure({"key_bytes": 0})
