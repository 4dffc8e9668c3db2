"""Starting new Python interpreters, and fixing the seed of their string hashes.

`hash("word")` differs from process to process unless PYTHONHASHSEED was set when the interpreter
started. This module sets the variable only for that start-up and then restores `os.environ`, so
programs that the new interpreter starts do not inherit it.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import sys
from collections.abc import Callable
from operator import attrgetter

from engine.errors import RefusedError, UsageError
from engine.runtime.system import has_pidfd, pidfd_open
from engine.static_typing import Any

HASH_SEED = 0
"""PYTHONHASHSEED of workers that start as new interpreters, and of commands that run a user's
job."""
SEED = "PYTHONHASHSEED"
SEEDED = "_ENGINE_HASH_SEED"
"""Private environment variable that tells an interpreter started by this module which hash seed was
requested."""
HIDDEN = "_ENGINE_HIDDEN_"
"""Prefix for renaming environment variables that a new interpreter must not see while it starts.
The original names are restored once it runs."""
COMMAND = """\
import gc, sys
gc.disable()
sys.path[:] = {path!a}
sys.argv[0] = {program!a}
from engine.runtime.interpreter import enter
enter({function!a}, {inherited!a}, {arguments!a})
"""

_seed: int | None = None if sys.flags.hash_randomization else 0


def has_hash_seed(seed: int) -> bool:
    """Return whether this interpreter is known to hash strings with `seed`."""
    return _seed == seed


def with_hash_seed(seed: int) -> None:
    """Make this process hash strings with `seed`, by restarting its program with `exec` if it has
    another seed.

    Call it before anything else, since the program begins anew, with the same process ID,
    arguments, environment and standard streams. Raises UsageError if the program was read from
    stdin, and RefusedError if the seed is still wrong after the restart.
    """
    restarted = _restore_environment()
    if has_hash_seed(seed):
        return
    if restarted:
        raise RefusedError(
            f"The hash seed is not {seed} even after a restart: "
            f"set {SEED}={seed} before you start this program."
        )
    options, program = _command_line(seeded=True)
    if not program or program[0] == "-":
        raise UsageError(f"A program read from stdin cannot be restarted: set {SEED}={seed}.")
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
    os.execve(sys.executable, [sys.executable, *options, *program], _environment(seed))


class Interpreter:
    """A new Python interpreter that calls one function; used like a `multiprocessing.Process`.

    It has this process's import path, arguments, options, environment and working directory. It
    reads nothing from stdin, and never runs the main module. It is started with `posix_spawn`,
    which is safe while other threads run.

    `function` is a name from `import_name`. It is called with the numbers of the inherited
    `descriptors`, followed by `arguments`, which must be plain values. The function begins with
    SIGINT blocked and the garbage collector off, which makes imports a tenth faster.
    """

    def __init__(
        self,
        function: str,
        descriptors: tuple[int, ...],
        arguments: tuple[Any, ...],
        seed: int | None = None,
    ) -> None:
        self.exitcode: int | None = None
        # Without pidfds, a pipe that only the process can write to ends when it does.
        sentinel, held = (-1, -1) if has_pidfd() else os.pipe()
        ours = descriptors if held < 0 else (*descriptors, held)
        options, _ = _command_line(seeded=seed is not None)
        options = [option for option in options if option not in ("-i", "-x")]
        python = _executable()
        # Descriptor numbers in the new process, reserved here so that they do not collide.
        theirs: list[int] = []
        actions: list[tuple[Any, ...]] = []
        try:
            for descriptor in ours:
                theirs.append(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3))
                actions.append((os.POSIX_SPAWN_DUP2, descriptor, theirs[-1]))
            actions.append((os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0))
            command = COMMAND.format(
                path=[entry for entry in sys.path if isinstance(entry, str)],
                program=sys.argv[0] if sys.argv else "",
                function=function,
                inherited=theirs,
                arguments=(*theirs[: len(descriptors)], *arguments),
            )
            self.pid = os.posix_spawn(
                python,
                [python, *options, "-c", command, *map(str, sys.argv[1:])],
                dict(os.environ) if seed is None else _environment(seed),
                file_actions=actions,
                setsigmask=[signal.SIGINT],
            )
        except BaseException:
            if held >= 0:
                os.close(sentinel)
            raise
        finally:
            for descriptor in theirs if held < 0 else (*theirs, held):
                os.close(descriptor)
        self.sentinel = pidfd_open(self.pid) if held < 0 else sentinel

    def kill(self) -> None:
        """Send SIGKILL, unless the process has ended."""
        if not has_exited(self.sentinel):
            os.kill(self.pid, signal.SIGKILL)

    def join(self) -> None:
        """Wait for the process to end, and set `exitcode`. That is None if other code has already
        reaped the process."""
        try:
            self.exitcode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        except ChildProcessError:
            self.exitcode = None

    def close(self) -> None:
        os.close(self.sentinel)


def enter(function: str, inherited: list[int], arguments: tuple[Any, ...]) -> None:
    """Entry point of a new Python process that `Interpreter` has started. It restores the
    environment variables, keeps the `inherited` descriptors from being passed on to further
    programs, then imports `function` by name and calls it with `arguments`."""
    _restore_environment()
    for descriptor in inherited:
        os.set_inheritable(descriptor, False)
    import_function(function)(*arguments)


def import_name(function: Callable[..., Any]) -> str:
    """Return the name by which `import_function` imports `function` in another process."""
    name = f"{function.__module__}:{function.__qualname__}"
    if function.__module__ == "__main__" or "<" in name:
        raise UsageError("A worker's entry must be importable: move it out of the main script.")
    return name


def import_function(name: str) -> Any:
    """Import the function with a name from `import_name`."""
    module, _, path = name.partition(":")
    __import__(module)
    return attrgetter(path)(sys.modules[module])


def has_exited(fd: int, timeout_ms: int = 0) -> bool:
    """Wait up to `timeout_ms` for a process to end, and return whether it has. `fd` is its pidfd,
    or a pipe whose write end only that process holds."""
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(timeout_ms))


# --- command line and environment ----------------------------------------------------------------


def _executable() -> str:
    """Return the path of Python, or what `multiprocessing.set_executable` has set instead."""
    spawn = sys.modules.get("multiprocessing.spawn")
    return os.fsdecode(spawn.get_executable()) if spawn else sys.executable


def _command_line(seeded: bool) -> tuple[list[str], list[str]]:
    """Split this process's command line into Python's options, one letter each, and the program
    with its arguments.

    With `seeded`, the options that would override PYTHONHASHSEED (-I, -E, -R) are removed, and -I
    is replaced by -P and -s. `_environment` then hides the PYTHON* variables that -I or -E would
    have ignored.
    """
    replaced = {"-I": ["-P", "-s"], "-E": [], "-R": []} if seeded else {}
    options: list[str] = []
    rest = sys.orig_argv[1:]
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.pop(0)
        if word == "--":
            break
        if word.startswith("--"):
            # --check-hash-based-pycs, the only long option that runs a program
            options += [word, rest.pop(0)]
            continue
        for index, letter in enumerate(word[1:], 2):
            if letter in "cm":
                return options, [f"-{letter}", *([word[index:]] if word[index:] else []), *rest]
            if letter in "WX":
                options += [f"-{letter}", word[index:] or rest.pop(0)]
                break
            options += replaced.get(f"-{letter}", [f"-{letter}"])
    return options, rest


def _environment(seed: int) -> dict[str, str]:
    """Return the environment for a new interpreter with this hash seed."""
    environment = dict(os.environ)
    for name in os.environ:
        if name == SEED or (sys.flags.ignore_environment and name.startswith("PYTHON")):
            environment[HIDDEN + name] = environment.pop(name)
    environment[SEED] = environment[SEEDED] = str(seed)
    return environment


def _restore_environment() -> bool:
    """Restore the environment variables that `_environment` changed for the start of this process.
    Return False if the process was not started that way."""
    global _seed
    seed = os.environ.pop(SEEDED, None)
    if seed is None:
        return False
    if seed != "0" and sys.flags.hash_randomization:
        _seed = int(seed)
    del os.environ[SEED]
    for name in [name for name in os.environ if name.startswith(HIDDEN)]:
        os.environ[name.removeprefix(HIDDEN)] = os.environ.pop(name)
    return True
