"""Tools for testing: the simulator, the model checker, and faults for real processes.

Production code never imports this package. Only tests, benchmarks, and the commands and the pytest
plugin that run them do; `tests/project/test_architecture.py` checks that.

* `simulator`: virtual time, a simulated network and simulated disks, all drawn from a seed.
* `simulations`: one simulation per service, which runs the production code in the simulator, checks
  its invariants, and has mutants: known bugs that the simulation must detect.
* `model_checker`: visits all states of a small Raft group.
* `chaos`: real processes with real disks and sockets, and the same kinds of faults.
* `job_chaos`: the kill test of a user's job; `class_*`: that of a replicated class.
* `TemporaryStore` (`temporary_store`, `store_group`, `new_store`): a real store with faults, for
  the tests of a user's program; `program_run` runs any program against one.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.testing.temporary_store import TemporaryStore

__all__ = ["TemporaryStore"]


def __getattr__(name: str) -> object:
    if name != "TemporaryStore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from engine.testing.temporary_store import TemporaryStore

    return TemporaryStore
