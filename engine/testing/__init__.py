"""Tools for testing. Two packages test the code of users, and the others test engine itself.

For the code of users, who import `TemporaryStore` from here and run the other tools as commands:

* `kill_tests`: a real store with faults, and kill tests of a program, a class and a job.
* `crash`: kills and power losses after each change that any program makes to its files.

The module `fault_report` defines the report that these commands print.

For engine itself:

* `simulator`: virtual time, a simulated network and simulated disks, all drawn from a seed.
* `simulations`: one simulation per service, which runs the production code in the simulator, checks
  its invariants, and has mutants: known bugs that the simulation must detect.
* `model_checker`: visits all states of a small Raft group.
* `chaos`: real processes with real disks and sockets, and the same kinds of faults. The kill tests
  are built on it.

Production code never imports this package. Only tests, benchmarks, and the commands and the pytest
plugin that run them do. `tests/project/test_architecture.py` checks that, and the direction of
imports between the parts.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.testing.kill_tests.temporary_store import TemporaryStore

__all__ = ["TemporaryStore"]


def __getattr__(name: str) -> object:
    if name != "TemporaryStore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from engine.testing.kill_tests.temporary_store import TemporaryStore

    return TemporaryStore
