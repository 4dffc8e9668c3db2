"""Sequential model of one key of the store, for the linearizability search.

The state is (value, revision of the last change, version): (None, 0, 0) for a missing key, and
revision None if no client was notified of it.

============  =================================  ===================================
kind          argument                           result
============  =================================  ===================================
get                                              the state, or None: no key
put           value                              revision
append        value                              revision
delete                                           whether there was a key
cas           (value or None, new value)         revision; None if it was not as expected
cas_revision  (revision, new value)              revision; None if it was not as expected
version       (version, new value)               revision; None if it was not as expected
============  =================================  ===================================
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from engine.verify.history import Operation

ABSENT = (None, 0, 0)


class KeyModel:
    """Sequential model of one key, whose state is (value, revision, version). While the revision is
    unknown, a response may have any revision."""

    initial: Hashable = ABSENT

    def step(self, state: Any, operation: Operation) -> tuple[bool, Hashable]:
        is_known = operation.returned is not None
        argument, result = operation.argument, operation.result if is_known else None
        value, revision, version = state
        match operation.kind:
            case "put":
                return True, (argument, result, version + 1)
            case "append":
                return True, ((value or b"") + argument, result, version + 1)
            case "delete":
                return not is_known or result == (value is not None), ABSENT
            case "cas" | "cas_revision" | "version" as kind:
                current = {"cas": value, "cas_revision": revision, "version": version}[kind]
                done = argument[0] == current
                if kind == "cas_revision" and revision is None:
                    done = result is not None or not is_known
                after = (argument[1], result, version + 1) if done else state
                return not is_known or (result is not None) == done, after
        if not is_known:
            return True, state
        observed = ABSENT if result is None else result
        same = (observed[0], observed[2]) == (value, version)
        return same and revision in (None, observed[1]), observed
