"""redlock-py: a lock has one holder, and only that one releases it."""

import sys

from redlock import Redlock

manager = Redlock([sys.argv[1]], retry_count=1, retry_delay=0.01)
lock = manager.lock("report", 3_600_000)
assert lock
manager.unlock(lock._replace(key=b"another token"))
assert not manager.lock("report", 3_600_000)
manager.unlock(lock)
assert manager.lock("report", 3_600_000)
print("ok")
