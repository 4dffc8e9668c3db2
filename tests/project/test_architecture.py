"""The architecture as tests: layers, no import cycles, pure protocol cores, unique class names."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

import pytest
from code_rules import Found, Source, called, imports, parsed_sources, python_files

LAYERS = (
    ("engine.static_typing", "engine.closed_streams", "engine.line_wrapping"),
    ("engine.interpreted", "engine.kernels", "engine.terminal"),
    (
        "engine",
        "engine.closeable",
        "engine.errors",
        "engine.extras",
        "engine.json_text",
        "engine.permissions",
        "engine.record",
        "engine.signatures",
        "engine.static_files",
        "engine.waiting",
    ),
    ("engine.text_decoding",),
    ("engine.arguments", "engine.bounded_input", "engine.python_source"),
    ("engine.runtime.system", "engine.runtime.poll_set"),
    ("engine.sansio", "engine.wire.codec", "engine.wire.schema"),
    ("engine.sansio_server", "engine.wire.envelope"),
    ("engine.rpc", "engine.transfer", "engine.wire", "engine.storage", "engine.verify"),
    ("engine.runtime",),
    ("engine.raft",),
    ("engine.replica",),
    ("engine.kv",),
    ("engine.shards", "engine.replicated"),
    ("engine.mapreduce", "engine.redis", "engine.corpora"),
    ("engine.store_replica",),
    ("engine.web",),
    ("engine.labs",),
    ("engine.testing",),
    ("engine.bench", "engine.playground"),
    ("engine_cmd",),
    ("engine.__main__",),
)
"""Modules and packages from the lowest layer to the highest. A module may import from lower layers,
and from its own package in the same layer. It belongs to the longest entry that is a prefix of its
name."""
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}

UPWARD = {
    # A job file that is run by itself is a user of the command line.
    ("engine.mapreduce", "engine_cmd.main"),
}
INSTRUMENTS = (
    *("engine.bench", "engine.playground", "engine.testing"),
    *("engine_cmd.instruments", "engine_cmd.pytest_plugin"),
)
"""Prefixes of the modules that may import `engine.testing`."""

CORES = (
    "engine.labs.primary_backup.store_server",
    "engine.kv.state.state_machine",
    "engine.labs.locks.lock_server",
    "engine.mapreduce.scheduling.scheduler",
    "engine.raft.node",
    "engine.rpc",
    "engine.shards.admission",
    "engine.shards.configurations",
    "engine.shards.group.group_state",
    "engine.shards.group.mover",
    "engine.transfer",
    "engine.labs.views.view_service",
)
"""Modules with protocol logic. Neither they nor anything that they import may do I/O."""
Edges = dict[str, set[str]]


def layer_entry(module: str) -> str:
    """Return the entry of `LAYERS` that a module belongs to: the longest one that is a prefix of
    its name."""
    name = module
    while name not in LEVEL or (name == "engine" and module != "engine"):
        name, dot, _ = name.rpartition(".")
        assert dot, f"{module} has no layer: add it to LAYERS in {__file__}"
    return name


def package(module: str) -> str:
    """Return the top-level package of a module, such as `engine.kv` or `engine_cmd`."""
    if module.startswith("engine_cmd"):
        return "engine_cmd"
    return ".".join(module.split(".")[:2])


def product() -> dict[str, Source]:
    """Return the modules of the engine and its command line, by name."""
    files = parsed_sources("engine", "cmd")
    return {one.module: one for one in files if python_files("engine", "cmd")(one.path)}


def graph(files: dict[str, Source], typing_too: bool = False) -> Edges:
    """Return the project's modules that each module imports, also inside functions. Imports that
    are only for type checking count if `typing_too` is set."""
    found: Edges = {}
    for module, source in files.items():
        found[module] = set()
        for _, target, names in imports(source, typing_too):
            imported = {f"{target}.{name}" for name in names} & files.keys()
            # `from package import module` uses only the module, not the package itself.
            has_only_submodules = bool(names) and len(imported) == len(names)
            if target in files and not has_only_submodules:
                imported.add(target)
            found[module] |= imported - {module}
    return found


def reachable(start: str, edges: Edges, left_out: tuple[str, ...] = ()) -> set[str]:
    """Return `start` and all names that can be reached from it along `edges`, without passing
    through names that begin with a prefix in `left_out`."""
    seen, waiting = set[str](), [start]
    while waiting:
        name = waiting.pop()
        if name not in seen and not name.startswith(left_out):
            seen.add(name)
            waiting += edges[name]
    return seen


# --- layers --------------------------------------------------------------------------------------


def upward_imports(files: dict[str, Source]) -> Iterator[str]:
    for module, targets in graph(files, typing_too=True).items():
        level = LEVEL[layer_entry(module)]
        for target in targets:
            theirs = LEVEL[layer_entry(target)]
            allowed = theirs < level or (theirs == level and package(target) == package(module))
            if not allowed and (module, target) not in UPWARD:
                yield f"{module} (layer {level}) imports {target} (layer {theirs})"


def test_imports_go_to_lower_layers() -> None:
    found = sorted(upward_imports(product()))
    assert not found, "\n".join(found)


def test_upward_import_is_found() -> None:
    bad = Source("engine/wire/codec.py", "def f():\n    from engine.kv import aio\n")
    files = {"engine.wire.codec": bad, "engine.kv.aio": Source("engine/kv/aio.py", "")}
    assert list(upward_imports(files))


MAPREDUCE_LAYERS = (
    "scheduling", "outputs", "inputs", "loading", "execution", "monitoring", "environments",
    "sinks", "spark", "counting",
)  # fmt: skip


def test_packages_of_mapreduce_import_only_those_before_them() -> None:
    def level(module: str) -> int | None:
        name = module.removeprefix("engine.mapreduce.").partition(".")[0]
        return MAPREDUCE_LAYERS.index(name) if name in MAPREDUCE_LAYERS else None

    between = [
        (module, target)
        for module, targets in graph(product(), typing_too=True).items()
        for target in targets
        if level(module) is not None and level(target) is not None
    ]
    assert between
    assert not [(module, target) for module, target in between if level(module) < level(target)]


TESTING_PARTS = {
    "simulator": set(),
    "retry_timers": {"simulator"},
    "simulations": {"simulator", "retry_timers"},
    "model_checker": {"simulator", "simulations"},
    "chaos": {"simulator", "retry_timers"},
    "fault_report": set(),
    "crash": {"chaos", "fault_report"},
    "kill_tests": {"chaos", "crash", "fault_report"},
}
"""The subpackages and modules of `engine.testing`, each with the others that it may import."""


def imports_between_testing_parts(files: dict[str, Source]) -> Iterator[str]:
    prefix = "engine.testing."
    for module, targets in graph(files, typing_too=True).items():
        if module.startswith(prefix):
            part = module.split(".")[2]
            if part not in TESTING_PARTS:
                yield f"{module} belongs to no part"
            allowed = tuple(prefix + one for one in {part, *TESTING_PARTS.get(part, ())})
            for target in targets:
                if package(target) == "engine.testing" and not target.startswith(allowed):
                    yield f"{module} imports {target}"


def test_parts_of_testing_import_in_one_direction() -> None:
    found = sorted(imports_between_testing_parts(product()))
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("module", "target"),
    [("chaos.a", "kill_tests.b"), ("kill_tests.a", "simulations.b"), ("loose", "loose")],
)
def test_wrong_import_between_parts_of_testing_is_found(module: str, target: str) -> None:
    texts = {target: "", module: f"import engine.testing.{target}\n"}
    files = {f"engine.testing.{name}": Source("engine/x.py", text) for name, text in texts.items()}
    assert list(imports_between_testing_parts(files))


def imports_of_testing(files: dict[str, Source]) -> Iterator[str]:
    for module, targets in graph(files, typing_too=True).items():
        if module.startswith(INSTRUMENTS):
            continue
        yield from (
            f"{module} imports {one}" for one in targets if one.startswith("engine.testing")
        )


def test_production_never_imports_testing() -> None:
    found = sorted(imports_of_testing(product()))
    assert not found, "\n".join(found)


def test_import_of_testing_is_found() -> None:
    bad = Source("engine/kv/aio.py", "from engine.testing import chaos\n")
    files = {"engine.kv.aio": bad, "engine.testing": Source("engine/testing/__init__.py", "")}
    assert list(imports_of_testing(files))


# --- cycles --------------------------------------------------------------------------------------


def cycles(edges: Edges) -> list[list[str]]:
    """Return the groups of modules that import each other, directly or indirectly."""
    reached = {module: reachable(module, edges) for module in edges}
    groups = {frozenset(one for one in reached[name] if name in reached[one]) for name in edges}
    return sorted(sorted(group) for group in groups if len(group) > 1)


def test_no_import_cycle() -> None:
    assert not cycles(graph(product()))


def test_types_of_an_owner_are_protocols() -> None:
    """Outside `engine.raft`, there is no import cycle even for type checking. A helper object
    describes its owner with a `Protocol` instead of importing the owner's class."""
    found = [
        cycle
        for cycle in cycles(graph(product(), typing_too=True))
        if not all(module.startswith("engine.raft.") for module in cycle)
    ]
    assert found == [["engine.mapreduce", "engine_cmd.main"]]  # a job file that runs itself


def test_import_cycle_is_found() -> None:
    assert cycles({"a": {"b"}, "b": {"c"}, "c": {"a"}, "d": {"a"}}) == [["a", "b", "c"]]


# --- protocol cores ------------------------------------------------------------------------------

IMPURE_MODULES = re.compile(
    "asyncio|concurrent|datetime|fcntl|io|logging|mmap|multiprocessing|os|pathlib|psutil|queue|"
    "resource|secrets|select|selectors|shutil|signal|socket|ssl|subprocess|sys|tempfile|threading|"
    "time|uuid|zmq"
)
IMPURE_CALLS = {"open", "print", "input", "hash", "id", "eval", "exec"}
"""Calls that do I/O, or whose result differs from process to process, as hashes of strings do."""


def impurities(source: Source) -> Found:
    for line, module, names in imports(source, typing_too=False):
        if IMPURE_MODULES.fullmatch(module.split(".")[0]):
            yield line, f"imports {module}"
        if module == "random" and set(names) - {"Random"}:
            yield line, "uses the global random generator"
    for node in source.nodes(ast.Call):
        name = called(node)
        if name in IMPURE_CALLS or name.startswith("random.") or name == "Random":
            yield node.lineno, f"calls {name}(): pass time, randomness and data as arguments"


def impure_cores(files: dict[str, Source], cores: Iterable[str]) -> list[str]:
    """Return the lines that do I/O or are not deterministic, in the modules `cores` and all that
    they import. The compiled kernels are not checked."""
    edges, left_out = graph(files), ("engine.kernels",)
    found = {core: sorted(reachable(core, edges, left_out)) for core in cores}
    impure = {name: [*impurities(files[name])] for name in set().union(*found.values())}
    return [
        f"{core}: {files[name].path}:{line} {what}"
        for core, names in found.items()
        for name in names
        for line, what in impure[name]
    ]


def test_protocol_cores_do_no_io() -> None:
    found = impure_cores(product(), CORES)
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "line",
    ["import time", "import zmq", "from random import random", "x = hash('a')", "print('x')"],
)
def test_impure_core_is_found(line: str) -> None:
    core = Source("engine/x/core.py", "from engine.x import helper\n")
    helper = Source("engine/x/helper.py", f"{line}\n")
    assert impure_cores({"engine.x.core": core, "engine.x.helper": helper}, ["engine.x.core"])


# --- attributes ----------------------------------------------------------------------------------


def redeclared_attributes(files: dict[str, Source]) -> list[str]:
    """Return the attributes that a class and one of its bases both declare with a type. The two
    classes would then use one attribute for different things."""
    declared: defaultdict[str, set[str]] = defaultdict(set)
    bases: defaultdict[str, set[str]] = defaultdict(set)
    for source in files.values():
        for node in source.tree().body:
            if isinstance(node, ast.ClassDef):
                names = {ast.unparse(base).split("[")[0].split(".")[-1] for base in node.bases}
                bases[node.name] |= names - {node.name}
                declared[node.name] |= {
                    part.target.attr
                    for part in ast.walk(node)
                    if isinstance(part, ast.AnnAssign) and isinstance(part.target, ast.Attribute)
                }
    return [
        f"{name}.{attribute} is also declared in {base}"
        for name in [*bases]
        for base in sorted(reachable(name, bases) - {name})
        for attribute in sorted(declared[name] & declared[base])
    ]


def test_attributes_are_declared_once() -> None:
    found = redeclared_attributes(product())
    assert not found, "\n".join(found)


def test_redeclared_attribute_is_found() -> None:
    text = "class A:\n    def __init__(self):\n        self._due: int = 0\n"
    files = {"engine.a": Source("engine/a.py", text + text.replace("class A", "class B(A)"))}
    assert redeclared_attributes(files) == ["B._due is also declared in A"]


# --- names ---------------------------------------------------------------------------------------


def repeated_classes(files: dict[str, Source]) -> list[str]:
    """Return the names that two public classes of the same top-level package share. In
    `engine.labs` and `engine.testing`, names need only be unique within a folder, since each
    service and simulation has its own set of classes."""
    places: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for module, source in files.items():
        folder = source.path.rpartition("/")[0]
        group = folder if module.startswith(("engine.labs", "engine.testing")) else package(module)
        for node in source.tree().body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[group, node.name].append(module)
    return [f"{name}: {', '.join(found)}" for (_, name), found in places.items() if len(found) > 1]


def test_class_names_are_unique_in_a_package() -> None:
    found = repeated_classes(product())
    assert not found, "\n".join(found)


def test_repeated_class_name_is_found() -> None:
    text = "class Session:\n    pass\n"
    files = {
        name: Source(f"{name.replace('.', '/')}.py", text)
        for name in ("engine.kv.a", "engine.kv.b")
    }
    assert repeated_classes(files)
