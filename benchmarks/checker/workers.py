"""Benchmark of how often `engine chaos --server` rightly judges systems of workers.

The systems are Celery as the manual describes it, before and after its change of settings,
Dramatiq, and the small queue of the tests with each of its planted mistakes. Every run has the
default flags and a new seed. Run it as an ordinary user.
"""

from __future__ import annotations

import re

from checker.clusters import FILES, RAFT, ROOT, System, judge


def systems() -> dict[str, System]:
    manual = (ROOT / "docs/instruments/workers.md").read_text()
    celery, settings, *_ = re.findall("```python\n(.*?)```", manual, re.DOTALL)
    queue = RAFT.with_name("small_queue.py").read_text()
    return {
        "celery": System(celery, "failed"),
        "celery-late": System(celery.replace("\n\n@app", f"{settings}\n\n@app"), "ok"),
        "dramatiq": System((FILES / "dramatiq_workers.py").read_text(), "ok"),
        "queue": System(queue, "ok"),
        **{name: System(queue, "failed", name) for name in ("early-ack", "drops-on-sigterm")},
    }


def main() -> int:
    return judge("workers", __doc__, systems())
