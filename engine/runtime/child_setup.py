"""First steps of a child process: title, signals, and detection of the parent's death.

Two mechanisms end a worker when the coordinator dies, however it dies. The worker is killed when
its parent ends (`parent_death_signal`; the chain is coordinator, zygote, worker). And the worker
has the read end of a pipe whose write end only the coordinator has, so the pipe becomes readable
when the coordinator is gone.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable

from engine.errors import EngineError
from engine.kernels.process import set_title
from engine.runtime.system import PARENT_IS_A_THREAD, parent_death_signal
from engine.runtime.termination import is_main_thread
from engine.static_typing import Any
from engine.terminal import print_notice, print_text

Target = Callable[[int, str, tuple[Any, ...]], None]
"""Type of a worker's entry function, which is called with the worker's node number, the
coordinator's address and a tuple of further plain values."""

_parent_pipe: int | None = None


def parent_pipe() -> int | None:
    """Return the descriptor that becomes readable in a worker when its coordinator has exited, or
    None if this process has no such pipe."""
    return _parent_pipe


def lasting_parent() -> int | None:
    """Return the `parent` argument for a child's `become_child`: this process's pid, or None if the
    child must not be tied to the calling thread.

    Linux sends the parent-death signal when the thread that started the child ends, even if the
    process lives on. So on Linux the result is None in every thread but the main one.
    """
    return os.getpid() if is_main_thread() or not PARENT_IS_A_THREAD else None


def become_child(title: str, parent: int | None, pipe: int | None) -> None:
    """Set up a newly started child process: set its title, reset its signal handlers, and have it
    killed when the process `parent` ends.

    With `parent` None it is not killed, and can detect the parent's end only by `pipe`. That is for
    children started by a thread that may end before its process does.
    """
    global _parent_pipe
    _parent_pipe = pipe
    # Ctrl-C reaches the whole terminal group; the coordinator decides what workers do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # If SIGCHLD stays ignored, exit codes of our own children are lost.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals() - {signal.SIGINT}:
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if parent is not None:
        die_with_parent(parent)
    set_title(title)


def die_with_parent(parent: int) -> None:
    """Have this process killed when `parent` ends, or at once if it has ended."""
    parent_death_signal(signal.SIGKILL)
    if os.getppid() != parent:  # the parent ended before the line above
        os.kill(os.getpid(), signal.SIGKILL)


def run_target(target: Target, node: int, address: str, arguments: tuple[Any, ...]) -> None:
    """Call a worker's entry function `target`. If it raises an EngineError, print the message and
    exit with that error's code; for any other exception, print the traceback and exit with 1."""
    try:
        target(node, address, arguments)
    except EngineError as error:
        print_notice(f"worker {node}: {error}")
        sys.exit(error.exit_code)
    except Exception:
        import traceback

        print_text(traceback.format_exc(), stderr=True)
        sys.exit(1)
