"""Makes a traced Python program dump a thread's stack on request, even while the thread runs C
code.

The recorder uses the stack to find the source line of a file operation. This module must work in
any Python 3, so it imports nothing from engine. It shadows any other `sitecustomize`, and therefore
imports that one too.
"""

import os
import sys

STACK_VARIABLE = "ENGINE_CRASH_STACKS"
STACK_FD = 1023
"""Descriptor to which stacks are dumped. The tracer does not stop at writes to it, because one dump
takes hundreds of writes."""
STACK_SIGNAL = 23
"""Signal that asks a thread to dump its stack: SIGURG. It is ignored by default, so it cannot kill
a process that has removed the handler."""


def register() -> None:
    """Install a handler that appends a thread's stack to the recorder's file whenever the thread
    receives `STACK_SIGNAL`."""
    try:
        import faulthandler

        if not os.path.exists("/proc/self/fd/" + str(STACK_FD)):
            fd = os.open(os.environ[STACK_VARIABLE], os.O_WRONLY | os.O_APPEND)
            try:
                os.dup2(fd, STACK_FD, inheritable=False)
            finally:
                os.close(fd)
            faulthandler.register(STACK_SIGNAL, STACK_FD, all_threads=False)
    except ImportError, KeyError, OSError:
        pass  # its operations get the name of the program instead


if __name__ == "sitecustomize":
    register()
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    _this = sys.modules.pop(__name__)
    __import__(__name__)  # `site` ignores the error if there is no other
