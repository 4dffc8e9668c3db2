"""The modules of `ext/typed/modules.txt`: compiled in production, and the same as their source."""

import json
import os
import sys

import pytest
from compiled_code import SOURCES
from support import ci_or_full, run

MODULES = [path.removesuffix(".py").replace("/", ".") for path in SOURCES]
SOURCE = {"ENGINE_INTERPRETED": "1"}


def python(code, *arguments, **variables):
    command = [sys.executable, "-P", "-c", code, *arguments]
    ran = run(command, env=os.environ | variables)
    assert ran.code == 0, ran.err
    return json.loads(ran.out)


IMPORT = """
import importlib, json, sys
from engine.interpreted import compiled_modules
for name in sys.argv[1:]:
    importlib.import_module(name)
print(json.dumps(sorted(compiled_modules())))
"""


def test_replica_and_client_import_all_of_them_compiled():
    programs = "engine.kv.server.main", "engine.redis.gateway", "engine.kv.client.store"
    assert python(IMPORT, *programs) == sorted(MODULES)
    assert python(IMPORT, *programs, **SOURCE) == []


def test_simulations_run_the_source():
    assert python(IMPORT, "engine.testing.simulations.shards.simulation") == []
    assert python(IMPORT, "engine.testing.model_checker.__main__") == []


FIRST_IMPORT = """
import importlib, json, os, sys
import msgpack, zmq
failed = []
for name in sys.argv[1:]:
    if not (child := os.fork()):
        importlib.import_module(name)
        os._exit(0)
    if os.waitpid(child, 0)[1]:
        failed.append(name)
print(json.dumps(failed))
"""


def test_each_can_be_imported_first():
    """A compiled module also imports those that only its annotations name, which makes cycles."""
    others = "engine.raft.candidate", "engine.raft.vote_requests", "engine.raft.membership_change"
    assert python(FIRST_IMPORT, *MODULES, *others) == []


TRACES = """
import importlib, json, sys
import engine.kv.client.store, engine.kv.server.main, engine.redis.gateway
from engine.interpreted import compiled_modules
from engine.testing.simulations.redis.workload import has_redis_traffic
runner = importlib.import_module(f"engine.testing.simulations.{sys.argv[1]}.simulation").SIMULATION
# Compiled classes take no stand-ins for the replica and for Lua, which Redis traffic needs.
seeds = [seed for seed in range(1, int(sys.argv[2]) + 1) if not has_redis_traffic(seed)]
reports = [runner.run_seed(seed, trace=True) for seed in seeds]
print(json.dumps([len(compiled_modules()), [(r.problem, r.events, r.digest) for r in reports]]))
"""


@pytest.mark.parametrize(("service", "seeds"), [("raft", 12), ("kv", 6), ("shards", 3)])
def test_compiled_and_interpreted_code_give_the_same_trace(service, seeds):
    arguments = service, str(ci_or_full(seeds, 5 * seeds))
    count, compiled = python(TRACES, *arguments)
    assert count == len(MODULES)
    assert python(TRACES, *arguments, **SOURCE) == [0, compiled]
    assert all(not problem and events > 100 and digest for problem, events, digest in compiled)


def test_planting_a_bug_in_compiled_code_says_what_to_do():
    code = (
        "import engine.raft.node\n"
        "from engine.testing.simulations.raft.simulation import SIMULATION\n"
        "SIMULATION.run_seed(1, 'vote_not_persisted')"
    )
    assert "Raft is compiled: set ENGINE_INTERPRETED=1" in run([sys.executable, "-c", code]).err
