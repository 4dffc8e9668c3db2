"""Lets the recorder ask any Python 3 for the stack of a thread, also while that runs code in C.

It hides another `sitecustomize`, and so imports that too. It imports nothing of engine.
"""

import os
import sys

STACK_VARIABLE = "ENGINE_CRASH_STACKS"
STACK_FD = 1023
"""The seccomp filter lets writes to this descriptor pass, since a stack takes hundreds."""
STACK_SIGNAL = 23
"""SIGURG, which does nothing to a process that has dropped the handler."""


def register() -> None:
    """Append the stack of a thread to the recorder's file whenever it gets the signal."""
    try:
        import faulthandler

        if not os.path.exists("/proc/self/fd/" + str(STACK_FD)):
            fd = os.open(os.environ[STACK_VARIABLE], os.O_WRONLY | os.O_APPEND)
            try:
                os.dup2(fd, STACK_FD, inheritable=False)
            finally:
                os.close(fd)
            faulthandler.register(STACK_SIGNAL, STACK_FD, all_threads=False)
    except (ImportError, KeyError, OSError):
        pass  # its operations get the name of the program instead


if __name__ == "sitecustomize":
    register()
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    _this = sys.modules.pop(__name__)
    __import__(__name__)  # `site` ignores the error if there is no other
