"""`engine sim`: run a service's own code in the simulator, with faults drawn from one seed."""

from __future__ import annotations

from engine.terminal import print_text
from engine_cmd.flags import Described, UnknownVerb, help_arguments
from engine_cmd.instruments.verdicts import run_check
from engine_cmd.layout import fit_help
from engine_cmd.plain_flags import DESCRIBE

SIMULATIONS = {
    "mapreduce": "engine.testing.simulations.mapreduce.simulation",
    "locks": "engine.testing.simulations.locks",
    "views": "engine.testing.simulations.views",
    "pb": "engine.testing.simulations.primary_backup.simulation",
    "raft": "engine.testing.simulations.raft.simulation",
    "kv": "engine.testing.simulations.kv.simulation",
    "shards": "engine.testing.simulations.shards.simulation",
    "links": "engine.testing.simulations.links",
}
"""Module of each simulation."""

HELP = """\
usage: engine sim NAME --seed N [--seeds COUNT] [--steps M] [--with-bug BUG]
                       [--beyond FAULT] [--json]
       engine sim NAME --hunt

Run a service's own code in the simulator: network, disks, clocks and crashes are drawn from the
seed, so a failed run can be repeated. The output is a table of events, and ends with a digest of
them. NAME is mapreduce, locks, views, pb, raft, kv, shards or links. `engine sim NAME --help` lists
the bugs that can be planted, and the faults that the service is not designed to survive.
"""


def main(argv: list[str]) -> int:
    """Pass the remaining arguments to the simulation of the named service."""
    name, rest = (argv[0], argv[1:]) if argv else ("--help", [])
    if name in ("--help", "-h"):
        print_text(fit_help(HELP))
        return 0 if argv else 2
    if name == "help":
        return main(help_arguments(rest))
    if name == DESCRIBE:
        raise Described(dict.fromkeys(SIMULATIONS, ""))
    if name not in SIMULATIONS:
        raise UnknownVerb(["sim"], name)
    from importlib import import_module

    simulation = import_module(SIMULATIONS[name]).SIMULATION
    if rest == [DESCRIBE]:
        raise Described(simulation.parser())
    return run_check(simulation.main, rest)
