"""The modules of `ext/typed/modules.txt`, which are compiled in production."""

import ast
import json
import os
import sys

from code_rules import ROOT
from compiled_code import SOURCES
from support import run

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


def test_replica_imports_all_of_them_compiled():
    programs = "engine.redis.gateway", "engine.redis.executor.executor"
    assert python(IMPORT, *programs) == sorted(MODULES)
    assert python(IMPORT, *programs, **SOURCE) == []


def test_simulations_run_the_source():
    assert python(IMPORT, "engine.testing.simulations.shards.simulation") == []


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
    assert python(FIRST_IMPORT, *MODULES) == []


def test_planting_a_bug_in_compiled_code_says_what_to_do():
    code = (
        "import engine.redis.executor.executor\n"
        "from engine.testing.simulations.kv.simulation import SIMULATION\n"
        "SIMULATION.run_seed(1, 'effects_without_guards')"
    )
    assert "Batch is compiled: set ENGINE_INTERPRETED=1" in run([sys.executable, "-c", code]).err


def test_they_have_no_syntax_that_cython_misreads():
    """Cython takes `except A, B`, which the formatter prefers, for `except A as B`."""
    for path in SOURCES:
        ast.parse((ROOT / path).read_text(), path, feature_version=(3, 13))
