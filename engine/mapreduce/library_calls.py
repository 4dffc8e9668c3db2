"""Finds what a job's calls read without an audit event: the files that it passes to a compiled
library or a command, and random generators.

Python shows only the first argument of a call, so the constants and variables of the calling
function stand in for the others. A file that is found in vain only makes a resume repeat work.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import FrameType, MethodDescriptorType, WrapperDescriptorType

from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_sources import is_user_file
from engine.mapreduce.random_states import global_generators
from engine.static_typing import Any

_UNSEEN_READERS = ("_sqlite3", "dbm", "shelve", "sqlite3", "subprocess")
_SEED_FUNCTIONS = (("numpy.random", "seed"), ("torch.random", "manual_seed"))
_SEEDERS = ("manual_seed", "seed", "set_state", "setstate")
_ENTROPY_SOURCES = ("SystemRandom", "urandom", "uuid1", "uuid4", "uuid7")
_GENERATOR_MAKERS = (
    *("default_rng", "MT19937", "PCG64", "PCG64DXSM", "Philox", "Random", "RandomState"),
    *("SeedSequence", "SFC64"),
)
_WORD_PATTERNS = (r"\w+", r"(?:~/)?[\w./-]+", r"'([\w ./-]+)'", r'"([\w ./-]+)"')
_MODULE_ENDS = (".py", "/__init__.py")
_SYSTEM_PROGRAMS = ("/bin/", "/usr/bin/")
_SCRIPT_SUFFIXES = (".awk", ".js", ".pl", ".py", ".R", ".rb", ".sh")
_SCRIPT_CHARACTERS_MAX = 1 << 18
_PATH_MAX, _ITEMS_MAX, _FOLDERS_MAX = 4096, 100, 10


def given_path(argument: Any) -> str:
    """Return the file, folder or pattern of files that an argument names, or ""."""
    text = path_text(argument)
    return text if text.strip("./") and (_is_pattern(text) or os.path.exists(text)) else ""


def path_text(argument: Any) -> str:
    """Return an argument as the text of a path, or "" if it cannot be one."""
    return next(_texts([argument], 0), "")


def _is_pattern(text: str) -> bool:
    return bool(re.fullmatch(r"[\w./*=-]+\.\w+", text)) and "*" in text


def named_files(argument: Any, frame: FrameType) -> Iterator[str]:
    """Return the files and patterns that an argument or the function in `frame` names: also inside
    SQL or a command, and below a folder that it names."""
    code = frame.f_code
    variables = *frame.f_locals.values(), *map(frame.f_globals.get, code.co_names)
    texts = set(_texts([argument, *code.co_consts, *variables], 2))
    words = {word for text in texts for word in re.findall(r"[\w./*-]+", text)}
    names = texts | {word for word in words if "." in word.strip(".")}
    folders = [text for text in texts if text.strip("./") and os.path.isdir(text)]
    names |= {f"{folder}/{name.lstrip('/')}" for folder in folders[:_FOLDERS_MAX] for name in names}
    return (name for name in sorted(names) if _is_pattern(name) or os.path.isfile(name))


def reads_of_command(command: str, folder: str) -> tuple[set[str], set[str]]:
    """Return the files and the environment variables that a shell command in `folder` names, itself
    or in the scripts that it names.

    A name may be that of a program, of a module, or of a file beside a script or in a named folder.
    """
    from shutil import which

    command = re.sub(r">\s*\S+", "", command)  # without the files that it writes
    files, variables, folders = set[str](), set[str](), {folder}
    texts = [command]
    for text in texts:
        words = {word for pattern in _WORD_PATTERNS for word in re.findall(pattern, text)}
        variables.update(re.findall(r"\$\{?([A-Z]\w*)", text))
        variables.update(word for word in words if word.isupper() and word in os.environ)
        names = {os.path.expanduser(word) for word in words if word.strip("./ ")}
        names |= {word.replace(".", "/") + end for word in names for end in _MODULE_ENDS}
        named = (os.path.join(home, name) for home in folders for name in names)
        folders.update(sorted(filter(os.path.isdir, named))[: max(0, _FOLDERS_MAX - len(folders))])
        paths = {os.path.normpath(os.path.join(home, name)) for home in folders for name in names}
        paths.update(filter(None, map(which, words if text is command else ())))
        for path in sorted(filter(os.path.isfile, paths - files)):
            files.add(path)
            if path.startswith(_SYSTEM_PROGRAMS):
                continue
            with suppress(OSError, UnicodeError), open(path, encoding="utf-8") as file:
                script = file.read(_SCRIPT_CHARACTERS_MAX)
                if script.startswith("#!") or path.endswith(_SCRIPT_SUFFIXES):
                    texts.append(script)
                    folders.add(os.path.dirname(path))
    return files, variables


def files_of_program() -> Iterator[str]:
    """Yield the files that the program may have given to a library before it started its job.

    These are the ones that its running functions name, except for those that it has open for
    writing.
    """
    from engine.runtime.workers.descriptors import list_descriptors

    written = {one.path for one in list_descriptors() if one.is_written_file}
    frame: FrameType | None = sys._getframe()
    while frame := frame and frame.f_back:
        for path in named_files(None, frame) if is_user_file(frame.f_code.co_filename) else ():
            if os.path.realpath(path) not in written and not path.endswith(".py"):
                yield path


def may_read_unseen(function: Any) -> bool:
    """Return whether a callable is a library's. Only its type is asked if it is no function, since
    an object may answer to any attribute."""
    if type(function) in (MethodDescriptorType, WrapperDescriptorType):
        function = function.__objclass__
    kind = type(function)
    is_function = kind.__name__.endswith(("function", "method")) or issubclass(kind, type)
    module = getattr(function if is_function else kind, "__module__", None)
    if module is None:  # a compiled method
        module = type(getattr(function, "__self__", None)).__module__
    package = str(module).partition(".")[0]
    if package in sys.stdlib_module_names:
        return package in _UNSEEN_READERS or function is os.system
    return package != "engine" and not is_user_file(
        getattr(sys.modules.get(str(module)), "__file__", "")
    )


def generator_call(function: Any, first: Any) -> tuple[str, bool] | None:
    """If a call uses a global random generator, return its package, and whether the call draws from
    it as opposed to seeding it. For a method, `first` may be its object."""
    if not type(function).__name__.endswith(("function", "method")):
        return None
    name, module = getattr(function, "__name__", ""), str(getattr(function, "__module__", ""))
    if (module, getattr(function, "__qualname__", "")) in _SEED_FUNCTIONS:
        return module.partition(".")[0], False
    if name.startswith("rand") and module == "torch":
        return module, True
    owner = getattr(function, "__self__", first)
    packages = [package for package, one in global_generators().items() if one is owner]
    return (packages[0], name not in _SEEDERS) if packages else None


def source_of_entropy(function: Any, first: Any) -> str:
    """Return the name of a callable if this call gives other numbers in each process, as
    `default_rng()` without a seed does; otherwise ""."""
    if not (type(function).__name__.endswith(("function", "method")) or type(function) is type):
        return ""
    name, module = getattr(function, "__name__", ""), str(getattr(function, "__module__", ""))
    has_seed = first is not None and first is not sys.monitoring.MISSING
    is_always = module == "secrets" or name in _ENTROPY_SOURCES
    is_generator = module.startswith(("random", "numpy.random")) and name in _GENERATOR_MAKERS
    return name if is_always or (is_generator and not has_seed) else ""


def _texts(values: Iterable[Any], depth: int) -> Iterator[str]:
    """Yield the texts and paths among `values`, and down to `depth` inside small containers and
    the job."""
    for value in values:
        kind = type(value)
        if issubclass(kind, str | os.PathLike):
            with suppress(Exception):  # the `__fspath__` of a library may raise anything
                if len(text := os.fsdecode(value)) < _PATH_MAX:
                    yield text
        elif depth and kind in (list, tuple, dict) and len(value) <= _ITEMS_MAX:
            yield from _texts(list(value.values() if kind is dict else value), depth - 1)
        elif depth and issubclass(kind, Job):
            yield from _texts(list(vars(value).values()), depth - 1)
