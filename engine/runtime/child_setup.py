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
"""Entry function of a worker: (node, address, arguments), all plain values."""

_parent_pipe: int | None = None


def parent_pipe() -> int | None:
    """Return a worker's descriptor that becomes readable when the coordinator is gone."""
    return _parent_pipe


def lasting_parent() -> int | None:
    """Return the `parent` for `become_child`: this process if the current thread lasts as long.

    Linux kills the child when the thread that started it ends, so there only the main thread may
    request that.
    """
    return os.getpid() if is_main_thread() or not PARENT_IS_A_THREAD else None


def become_child(title: str, parent: int | None, pipe: int | None) -> None:
    """Set up this process as a child: title, signals, and an end when `parent` ends.

    `parent` None: the parent's thread may end before its process does, so only the pipe counts.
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
    """Call the entry function; an operational error ends the process with its message and exit
    code."""
    try:
        target(node, address, arguments)
    except EngineError as error:
        print_notice(f"worker {node}: {error}")
        sys.exit(error.exit_code)
    except Exception:
        import traceback

        print_text(traceback.format_exc(), stderr=True)
        sys.exit(1)
