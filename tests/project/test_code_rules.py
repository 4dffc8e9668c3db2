"""Rules of this project that no linter checks, each with a bad sample that it must find.

A `Rule` is about one file: the paths it applies to, the check, and the bad sample. The length of
functions follows below. `test_architecture.py` has the rules about imports between modules, and
`test_repository_layout.py` those about folders.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest
from code_rules import (
    FOLDERS,
    ROOT,
    Found,
    Rule,
    Source,
    called,
    imports,
    outside_rule_tests,
    parsed_sources,
    python_files,
)
from linux_names import LINUX_METHODS, LINUX_NAMES, LINUX_PATHS

PRODUCT_FUNCTION_LINES_MAX = 70
"""Limit of the Python functions in `engine` and `cmd`."""
FUNCTION_LINES_MAX = 100
"""Limit of all other functions: those of kernels, tests and benchmarks."""

# --- imports -------------------------------------------------------------------------------------

ASYNC_CLIENT = "aio.py"
"""End of the names of the modules for programs that already use asyncio."""
UNWANTED = {"asyncio", "pickle", "shelve", "marshal", "cloudpickle", "dill"}


def unwanted_modules(source: Source) -> Found:
    for line, module, _ in imports(source):
        if module == "asyncio" and source.path.endswith(ASYNC_CLIENT):
            continue
        if module.split(".")[0] in UNWANTED:
            yield line, f"{module}: servers are plain loops, and bytes from others are never code"


SLOW = {"asyncio", "dataclasses", "logging", "pathlib", "psutil", "subprocess", "argparse"}


def slow_imports(source: Source) -> Found:
    """Reject slow imports: a small job takes 100 ms, and each of these adds 5 to 40 ms."""
    top_level = {node.lineno for node in source.tree().body}
    for line, module, _ in imports(source):
        if module == "asyncio" and source.path.endswith(ASYNC_CLIENT):
            continue
        if line in top_level and module.split(".")[0] in SLOW:
            yield line, f"{module} is slow to import: do it where it is used"


# --- one file ------------------------------------------------------------------------------------


def swallowed_exceptions(source: Source) -> Found:
    for node in source.nodes(ast.ExceptHandler):
        wide = node.type is None or ast.unparse(node.type) in ("Exception", "BaseException")
        silent = all(
            isinstance(statement, ast.Pass | ast.Continue)
            or (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
            for statement in node.body
        )
        if node.type is None or (wide and silent):
            yield node.lineno, "catches every exception and ignores it"


def shells(source: Source) -> Found:
    for node in source.nodes(ast.keyword, ast.Call):
        if isinstance(node, ast.keyword) and node.arg == "shell":
            yield node.value.lineno, "shell=: give the program and its arguments as a list"
        if isinstance(node, ast.Call) and called(node) in ("os.system", "os.popen"):
            yield node.lineno, f"{called(node)} starts a shell"


def syncs(source: Source) -> Found:
    for node in source.nodes(ast.Attribute, ast.Name):
        name = getattr(node, "attr", None) or getattr(node, "id", None)
        if name in ("fsync", "fdatasync", "F_FULLFSYNC"):
            yield node.lineno, f"{name}: what is durable is decided in engine/storage"


def is_boolean(node: ast.expr) -> bool:
    """Return whether an expression is a comparison, a negation, `bool(…)` or a name like `is_x`."""
    if isinstance(node, ast.UnaryOp):
        return isinstance(node.op, ast.Not)
    if isinstance(node, ast.Call):
        return called(node) in ("bool", "isinstance", "any", "all") or is_boolean(node.func)
    if isinstance(node, ast.BoolOp):
        return all(map(is_boolean, node.values))
    name = getattr(node, "attr", None) or getattr(node, "id", "")
    return isinstance(node, ast.Compare) or name.lstrip("_").startswith(("is_", "has_"))


def boolean_factors(source: Source) -> Found:
    for node in source.nodes(ast.BinOp):
        if isinstance(node.op, ast.Mult) and (is_boolean(node.left) or is_boolean(node.right)):
            yield node.lineno, "multiplies by a boolean: write the `if` that this means"


def sleeps(source: Source) -> Found:
    for node in source.nodes(ast.Call):
        if called(node).split(".")[-1] == "sleep":
            yield node.lineno, "sleeping is not synchronisation: see engine.waiting"


NEW_WAITABLE = re.compile(r"(\w+\.)?(Event|Condition|\w*Selector|Poller)\(\)|select\.e?poll\(\)")


def unreachable_waitables(source: Source) -> set[str]:
    """Return the variables and private attributes that hold a new event or poller, and are used
    only to wait."""
    names = set()
    for node in source.nodes(ast.Assign):
        sides = [getattr(side, "elts", [side]) for side in (node.targets[0], node.value)]
        for target, value in zip(*sides, strict=False):
            if isinstance(value, ast.Call) and NEW_WAITABLE.fullmatch(ast.unparse(value)):
                names.add(ast.unparse(target))
    uses = {name: len(re.findall(rf"{re.escape(name)}\b(?!\()", source.text)) for name in names}
    return {
        name
        for name in names
        if re.fullmatch(r"(self\._)?\w+", name)
        and uses[name]
        == 1 + len(re.findall(rf"{re.escape(name)}\.(wait|poll|select)", source.text))
    }


def disguised_sleeps(source: Source) -> Found:
    """Reject a wait with a timeout on something that nothing can signal."""
    if not re.search(r"(Event|Condition|Selector|Poller|poll)\(\)|select\(", source.text):
        return
    unreachable = unreachable_waitables(source)
    for node in source.nodes(ast.Call):
        method = getattr(node.func, "attr", None) or getattr(node.func, "id", None)
        if method in ("poll", "wait", "select") and (node.args or node.keywords):
            owner = ast.unparse(getattr(node.func, "value", node.func))
            selects_nothing = [*map(ast.unparse, node.args[:3])] in (["[]"] * 3, ["()"] * 3)
            if NEW_WAITABLE.fullmatch(owner) or owner in unreachable or selects_nothing:
                yield node.lineno, "this is a sleep that no search finds: see engine.waiting"


def pauses(source: Source) -> Found:
    for line, module, names in imports(source):
        if module == "engine.waiting" and "pause" in names:
            yield line, "a pause is not synchronisation: use wait_until"


OPTIONAL_NAMES = re.compile(
    r"os\.(memfd_create|MFD_\w+|pidfd_open|P_PIDFD|copy_file_range|RWF_\w+|splice|SPLICE_\w+"
    r"|eventfd\w*|EFD_\w+|timerfd_\w+|getrandom|setns|unshare|sched_\w+|pipe2|\w+xattr"
    r"|posix_fadvise|O_TMPFILE|O_DIRECT|O_PATH|O_NOATIME|SEEK_HOLE|SEEK_DATA)"
    r"|signal\.(pidfd_send_signal|sigtimedwait|sigwaitinfo|SIGRT\w+)"
    r"|socket\.(TCP_(?!NODELAY)\w+|SO_INCOMING_CPU|SO_BUSY_POLL|IPPROTO_MPTCP|IPV6_\w*(MTU|FRAG))"
    r"|select\.(EPOLLEXCLUSIVE|kqueue)|fcntl\.F_(\w*SEAL\w*|OFD_\w+|[GS]ETPIPE_SZ|FULLFSYNC)"
    r"|mmap\.(MADV_\w+|MAP_POPULATE)|time\.CLOCK_(BOOTTIME|TAI)"
    r"|resource\.(RLIMIT_RTTIME|RUSAGE_THREAD)"
)
"""Names that depend on the system for which Python was built. That of conda-forge is built for an
old C library, and lacks many of them on any Linux."""


def qualified_names(source: Source) -> Found:
    """Yield each `module.name` that is used or imported."""
    for node in source.nodes(ast.Attribute, ast.ImportFrom):
        if isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{one.name}") for one in node.names)
        elif isinstance(node.value, ast.Name):
            yield node.lineno, f"{node.value.id.lstrip('_')}.{node.attr}"


def optional_names(source: Source) -> Found:
    """Reject an optional name unless the file asks for it with `hasattr`."""
    checked = {
        ".".join(ast.unparse(one).strip("'") for one in node.args)
        for node in source.nodes(ast.Call)
        if called(node) == "hasattr"
    }
    for line, name in qualified_names(source):
        if OPTIONAL_NAMES.fullmatch(name) and name not in checked:
            yield line, f"{name} is missing in some builds of Python: check with hasattr"


MAY_USE_LINUX = (
    "engine/runtime/system.py",
    "engine/runtime/tcp_owners.py",  # tells no account on other systems
    # Tools that say that they need Linux.
    "engine/bench/footprint.py",
    "engine/testing/chaos/descriptor_exhaustion.py",
    "engine/testing/chaos/power_loss/",
    "engine/testing/crash/",
    "engine/testing/kill_tests/job_chaos/native_accesses.py",  # used only on Linux
    "engine/testing/kill_tests/server_chaos/",
    # These use Linux only if `has_pidfd`.
    *(
        f"engine/runtime/workers/{name}"
        for name in ("descriptors", "memory_map", "stalls", "threads", "zygote")
    ),
    "engine/mapreduce/loading/mapped_arrays.py",  # has a fallback for other systems
    "engine/storage/files.py",  # chooses the call that syncs
    "engine/bench/stopwatch_process.py",  # imports nothing of engine
    # They only recognize such paths among a user's arguments.
    "cmd/plain_flags.py",
    "engine/mapreduce/loading/import_guard.py",
    "engine/bench/job_inputs.py",
)


def linux_names(source: Source) -> Found:
    """Reject names and paths that macOS lacks, and tests of the platform."""
    advice = "choose between Linux and macOS in engine/runtime/system.py"
    patterns = {**LINUX_NAMES, "engine.kernels.process": r"parent_death_signal|pidfd_\w+"}
    for line, name in qualified_names(source):
        module, _, member = name.rpartition(".")
        if module in patterns and re.fullmatch(patterns[module], member, re.VERBOSE):
            yield line, f"{name}: {advice}"
    for node in source.nodes(ast.Attribute):
        if node.attr in (*LINUX_METHODS, "prctl"):
            yield node.lineno, f"{node.attr}: {advice}"
    for node in source.nodes(ast.Constant):
        if isinstance(node.value, str) and re.match(f"{LINUX_PATHS}|(linux|darwin)$", node.value):
            yield node.lineno, f"{node.value}: {advice}"


SET_ONCE = {"_installed", "_found"}
"""Variables of kernels that a setup function sets, to the same value in every thread."""


def kernel_globals(source: Source) -> Found:
    """Reject C variables of a module, except constants, whose names are in capitals."""
    for number, line in enumerate(source.text.splitlines(), 1):
        found = re.fullmatch(r"cdef (?!object )[\w ]+ \**([a-z_]+)(\[.*\])?( *[=#].*)?", line)
        if found and found[1] not in SET_ONCE:
            yield number, f"{found[1]}: threads would share it; use an object or the stack"


STREAM_WRITE = re.compile(
    r"sys\.(__)?std(out|err)(__)?(\.buffer)?\.write(lines)?|traceback\.print_\w+"
)
VERSION_LINE = "print(f'engine {__version__}')"
"""`engine --version` imports no module, and prints no text of a user."""


def bare_output(source: Source) -> Found:
    """Reject writes to stdout and stderr; `print(…, file=file)` writes to a file."""
    why = "names could control the terminal: print with engine.terminal"
    for node in source.nodes(ast.Attribute):
        if node.attr.startswith(("write", "print_")) and STREAM_WRITE.fullmatch(ast.unparse(node)):
            yield node.lineno, why
    allowed = {
        node.func
        for node in source.nodes(ast.Call)
        if called(node) == "print" and ast.unparse(node).endswith(("file=file)", VERSION_LINE))
    }
    for node in source.nodes(ast.Name):
        if node.id == "print" and node not in allowed:
            yield node.lineno, why


OPEN_COMMAND = re.compile(
    r"(^ *|: |`)(engine|chmod|chown|rm|mv|cp|cat|7z|rsync|ssh|ulimit|pip) [^`\n]*$|^export \w+=$"
)
"""The text before a placeholder that is part of a command."""
QUOTING = ("quote", "quote_path", "command_line")
NOT_SUGGESTED = ("self.name", "verb", "__version__")
"""Placeholders in the names of parsers, and in sentences about the program."""


def unquoted_commands(source: Source) -> Found:
    """Reject a variable part of a command unless it is quoted or a number, as in `{group:d}`."""
    for node in source.nodes(ast.JoinedStr):
        before = ""
        for part in node.values:
            if isinstance(part, ast.Constant):
                before += part.value
                continue
            is_quoted = isinstance(part.value, ast.Call) and called(part.value) in QUOTING
            if not is_quoted and OPEN_COMMAND.search(before):
                is_number = part.format_spec and ast.unparse(part.format_spec) == "f'd'"
                if not is_number and (name := ast.unparse(part.value)) not in NOT_SUGGESTED:
                    yield node.lineno, f"{name} cannot be pasted: use engine.terminal.quote"
            before += "word"
    for node in source.nodes(ast.Call):
        if called(node) in ("shlex.quote", "shlex.join"):
            yield node.lineno, "shlex leaves control characters: use engine.terminal.quote"


def outside_terminal(path: str) -> bool:
    return python_files("engine", "cmd")(path) and path != "engine/terminal.py"


def missing_docstring(source: Source) -> Found:
    if source.text.strip() and ast.get_docstring(source.tree()) is None:
        yield 1, "a module opens with what it is for"


def pattern_rule(pattern: str, words: str, why: str) -> Callable[[Source], Found]:
    """Return a rule that applies a regular expression to the lines of a file. Each match contains
    one of `words`, which are much faster to search."""

    def find(source: Source) -> Found:
        if any(word in source.text for word in words.split()):
            for number, line in enumerate(source.text.splitlines(), 1):
                if found := re.search(pattern, line):
                    yield number, f"{found[0]!r}: {why}"

    return find


def not_storage(path: str) -> bool:
    return python_files("engine")(path) and not path.startswith("engine/storage/")


BACKOFF = "engine/mapreduce/inputs/remote/"
"""The package that pauses between requests to servers of others, which signal nothing."""
NOT_PRODUCTION = (
    "engine/bench/",
    "engine/playground/",
    "engine/testing/",
    "engine/corpora/",
    "engine/verify/",
)


def is_production(path: str) -> bool:
    """Modules that a worker or a coordinator imports."""
    return python_files("engine")(path) and not path.startswith(NOT_PRODUCTION)


RELEASE_NUMBER = re.compile(r"\b(?:[Rr]eleases?|backups of)\s+0\.\d")
READERS_OF_OLD_DATA = """
    bench/compare
    kernels/shuffle_values kv/part_list mapreduce/finished_output replicated/fingerprint
    replicated/request_handler replicated/state_machine shards/admin/backup
    shards/admin/group_records shards/admin/restore_group shards/controller
    shards/deployments/store_folders shards/group/follower shards/messages shards/registry
"""


def release_numbers(source: Source) -> Found:
    if source.path.removeprefix("engine/").removesuffix(".py") not in READERS_OF_OLD_DATA.split():
        for match in RELEASE_NUMBER.finditer(source.text):
            line = source.text.count("\n", 0, match.start()) + 1
            yield line, "keep code for an earlier release only if it reads that release's data"


RULES = [
    Rule(
        "only readers of stored data name a release",
        python_files("engine", "cmd"),
        release_numbers,
        Source("cmd/x.py", 'NAMES = "--out", "--to"  # as in release 0.2\n'),
    ),
    Rule(
        "no pickle, no asyncio",
        python_files("engine"),
        unwanted_modules,
        Source("engine/wire/codec.py", "def f():\n    import pickle\n"),
    ),
    Rule(
        "slow modules are imported late",
        is_production,
        slow_imports,
        Source("engine/mapreduce/client.py", "from pathlib import Path\n"),
    ),
    Rule(
        "no exception is swallowed",
        python_files(*FOLDERS),
        swallowed_exceptions,
        Source("engine/x.py", "try:\n    f()\nexcept Exception:\n    pass\n"),
    ),
    Rule("no shell", python_files(*FOLDERS), shells, Source("cmd/x.py", "run('ls', shell=True)\n")),
    Rule(
        "a condition is no factor",
        python_files("engine", "cmd", "ext"),
        boolean_factors,
        Source("engine/x.py", 'flags = ["--force"] * is_forced\n'),
    ),
    Rule("output is escaped", outside_terminal, bare_output, Source("cmd/x.py", "print(name)\n")),
    Rule(
        "suggested commands are quoted",
        outside_terminal,
        unquoted_commands,
        Source("cmd/x.py", 'f"start it with `engine kv up --dir {folder}`."\n'),
    ),
    Rule(
        "only storage syncs",
        not_storage,
        syncs,
        Source("engine/mapreduce/x.py", "import os\nos.fdatasync(3)\n"),
    ),
    Rule(
        "optional system calls are checked",
        python_files("engine", "cmd"),
        optional_names,
        Source("engine/x.py", "import os\nos.memfd_create('x')\n"),
    ),
    Rule(
        "one module knows the calls of Linux",
        lambda path: python_files("engine", "cmd")(path) and not path.startswith(MAY_USE_LINUX),
        linux_names,
        Source("engine/x.py", "import select\nselect.epoll()\n"),
    ),
    Rule(
        "no sleep",
        lambda path: python_files("engine", "cmd")(path) and path != "engine/waiting.py",
        sleeps,
        Source("engine/x.py", "import time\ntime.sleep(1)\n"),
    ),
    Rule(
        "no disguised sleep",
        python_files(*FOLDERS),
        disguised_sleeps,
        Source("engine/x.py", "select.poll().poll(50)\n"),
    ),
    Rule(
        "production does not pause",
        lambda path: is_production(path) and not path.startswith(BACKOFF),
        pauses,
        Source("engine/x.py", "from engine.waiting import pause\n"),
    ),
    Rule(
        "kernels have no mutable globals",
        lambda path: path.endswith((".pyx", ".pxd", ".pxi")),
        kernel_globals,
        Source("ext/x.pyx", "cdef uint8_t _answers[SIZE]\n"),
    ),
    Rule(
        "modules say what they are",
        python_files(*FOLDERS),
        missing_docstring,
        Source("cmd/x.py", "a = 1"),
    ),
    Rule(
        "nothing is left over",
        outside_rule_tests,
        pattern_rule(
            r"\b(FIXME|TODO|XXX|xfail)\b",
            "FIXME TODO XXX xfail",
            "do it, or say in the docs that it is not there",
        ),
        Source("docs/x.md", "It works (TODO: test).\n"),
    ),
    Rule(
        "no path of one machine",
        outside_rule_tests,
        pattern_rule(
            r"(?<![\w.$}>*])/(work|root|home)/",
            "/work/ /root/ /home/",
            "this path exists on one machine only",
        ),
        Source("Makefile", "PY = /root/venv/bin/python\n"),
    ),
    Rule(
        "no fixed port",
        lambda path: python_files("engine", "cmd", "tests")(path) and "addresses" not in path,
        pattern_rule(
            r"(localhost|127\.0\.0\.1|\]):[0-9]{2,5}\b",
            "localhost: 127.0.0.1: ]:",
            "another process may use this port: use 0 or *",
        ),
        Source("tests/x.py", 'ADDRESS = "tcp://127.0.0.1:5555"\n'),
    ),
    Rule(
        "Hypothesis measures no time",
        lambda path: python_files("tests")(path) and path != "tests/conftest.py",
        pattern_rule(
            r"\bsettings\(.*\bdeadline=|\bdeadline=None\b|\bsuppress_health_check=",
            "deadline= suppress_health_check=",
            "tests/conftest.py sets this for all tests",
        ),
        Source("tests/x.py", "@settings(max_examples=5, deadline=200)\n"),
    ),
]


def violations(rule: Rule, files: Iterable[Source]) -> list[str]:
    return [
        f"{source.path}:{line}: {what}"
        for source in files
        if rule.where(source.path) and outside_rule_tests(source.path)
        for line, what in rule.find(source)
    ]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name.replace(" ", "-"))
def test_rule_holds(rule: Rule) -> None:
    found = violations(rule, parsed_sources(*FOLDERS))
    assert not found, f"{rule.name}:\n" + "\n".join(found)


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name.replace(" ", "-"))
def test_rule_detects_its_sample(rule: Rule) -> None:
    assert list(rule.find(rule.offending_sample)), rule.offending_sample.text


@pytest.mark.parametrize(
    ("line", "is_sleep"),
    [
        ("Event().wait(0.1)", True),
        ("threading.Event().wait(timeout=SECONDS)", True),
        ("select.select([], [], [], 0.01)", True),
        ("selectors.DefaultSelector().select(1)", True),
        ("end, poll = 1, select.poll()\npoll.poll(20)", True),
        ("self._timer = Event()\nself._timer.wait(1)", True),
        ("poll = select.poll()\npoll.register(3)\npoll.poll(20)", False),
        ("stopped = Event()\nstart(stopped)\nstopped.wait(0.1)", False),
        ("Event().wait()", False),
        ("select.select([pipe], [], [], 1)", False),
    ],
)
def test_disguised_sleep_is_told_from_a_wait(line: str, is_sleep: bool) -> None:
    assert bool([*disguised_sleeps(Source("engine/x.py", line))]) == is_sleep


# --- package registries --------------------------------------------------------------------------

REGISTRY_HOSTS = [
    ".".join(labels.split())
    for labels in (
        *("npmjs org", "npmjs com", "yarnpkg com", "npmmirror com", "pkg github com"),
        *("pypi org", "pypi python org", "pythonhosted org", "anaconda org", "anaconda com"),
        *("crates io", "proxy golang org", "maven org", "maven apache org", "rubygems org"),
    )
]
"""Written with spaces, so that the rule holds for this file too."""
REGISTRY_SETTING = re.compile(
    rb"""(?:registry|index.url|"resolved")["' =:]+https?://(?!127\.|\$|\{|[\w.]+\.example\b)"""
)
"""A setting or lock file entry with any real host, such as a private registry."""


def registry_addresses(root: Path) -> list[str]:
    """Return the files, of any type, that hold the address of a package registry."""
    paths = list(root.iterdir())
    for folder in (*FOLDERS, ".ci"):
        paths += (root / folder).rglob("*")
    found = []
    for path in paths:
        name = path.relative_to(root)
        built = path.suffix == ".so" or {"__pycache__", "node_modules", "out"} & set(name.parts)
        if path.is_file() and not built:
            data = path.read_bytes().lower()
            named = any(host.encode() in data for host in REGISTRY_HOSTS)
            if named or REGISTRY_SETTING.search(data):
                found.append(name.as_posix())
    return found


def test_no_file_has_the_address_of_a_package_registry() -> None:
    assert not registry_addresses(ROOT), "the user's configuration names the registry"


@pytest.mark.parametrize(
    ("path", "text"),
    [
        *(("engine/x.py", f'URL = "https://a.{host}/b"') for host in REGISTRY_HOSTS),
        ("tests/x/package-lock.json", '"resolved": "https:' + '//cache.internal/a.tgz"'),
        (".ci/run", "pip install --index-url https:" + "//cache.internal/simple"),
        (".npmrc", "registry=http:" + "//cache.internal/"),
    ],
)
def test_registry_rule_detects_its_samples(path: str, text: str, tmp_path: Path) -> None:
    (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / path).write_text(text)
    assert registry_addresses(tmp_path) == [path]


# --- size ----------------------------------------------------------------------------------------


def function_lengths(source: Source) -> Iterator[tuple[str, int]]:
    """Yield (name, lines) of each function."""
    if source.path.endswith(".py"):
        for node in source.nodes(ast.FunctionDef, ast.AsyncFunctionDef):
            yield node.name, node.end_lineno - node.lineno + 1
    elif source.path.endswith(".pyx"):
        yield from kernel_functions(source.text.splitlines())


def kernel_functions(lines: list[str]) -> Iterator[tuple[str, int]]:
    """Yield (name, lines) of each `def`, `cdef` and `cpdef` function, by indentation."""
    for begin, line in enumerate(lines):
        found = re.match(r"(\s*)(?:def|cdef|cpdef)\b[^=(]*?(\w+)\(", line)
        if not found:
            continue
        last = begin
        for index in range(begin + 1, len(lines)):
            text = lines[index]
            inside = text.startswith((found[1] + " ", found[1] + ")")) or not text.strip()
            if not inside:
                break
            last = index if text.strip() else last
        yield found[2], last - begin + 1


def lines_allowed(path: str) -> int:
    is_product = python_files("engine", "cmd")(path)
    return PRODUCT_FUNCTION_LINES_MAX if is_product else FUNCTION_LINES_MAX


def too_long(files: Iterable[Source]) -> list[str]:
    return [
        f"{source.path}:{name} has {lines} lines"
        for source in files
        for name, lines in function_lengths(source)
        if lines > lines_allowed(source.path)
    ]


def test_functions_stay_short() -> None:
    found = too_long(parsed_sources(*FOLDERS))
    assert not found, "\n".join(found)


def test_long_function_is_found() -> None:
    limit = PRODUCT_FUNCTION_LINES_MAX
    long = Source("engine/x.py", "def f():\n" + "    a()\n" * limit)
    assert too_long([long]) == [f"engine/x.py:f has {limit + 1} lines"]
    short = Source("engine/x.py", "def f():\n" + "    a()\n" * (limit - 1))
    assert not too_long([short])
    text = "cdef int f(\n    int a,\n) noexcept:\n" + "    a()\n\n" * limit
    kernel = Source("ext/x.pyx", text)
    assert too_long([kernel]) == [f"ext/x.pyx:f has {2 * limit + 2} lines"]
