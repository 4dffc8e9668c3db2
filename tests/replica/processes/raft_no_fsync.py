"""`engine` with a log that is never synced but reports success: only a power loss reveals it.

Usage: `raft_no_fsync.py raft serve …`
"""

from __future__ import annotations

import sys
from typing import Any

from engine.storage.wal import WriteAheadLog
from engine_cmd.main import main

begin_sync = WriteAheadLog.begin_sync


def begin_nothing(self: WriteAheadLog) -> tuple[int, Any, bool]:
    mark, _, _ = begin_sync(self)
    return mark, (), False


WriteAheadLog.begin_sync = begin_nothing  # type: ignore[method-assign, assignment]
sys.exit(main())
