"""Main module of a program that `forking` starts: does what a new interpreter would do."""

import atexit
import json
import os
import signal
import sys
import tempfile
import threading
from contextlib import suppress
from types import ModuleType

while os.getsid(0) != os.getpid():  # the leader of a group cannot start a session
    os.setpgid(0, os.getppid())
    with suppress(PermissionError):
        os.setsid()
with open(sys.argv[1]) as file:
    folder, environment, code, sys.argv = json.load(file)
os.chdir(folder)
os.environ.clear()
os.environ.update(environment)
tempfile.tempdir = None
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.path[0] = ""  # instead of the folder of this file
sys.modules["__main__"] = ModuleType("__main__")
try:
    exec(code, vars(sys.modules["__main__"]))
finally:
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
