"""Explanations of errors that a broken installation causes. Versions are left to pip."""

from __future__ import annotations

import sys
from importlib import import_module

from engine.extras import install_command

REQUIRED = {
    "pyzmq": "zmq.backend.cython._zmq",  # the kernels find the functions of libzmq through it
    "msgpack": "msgpack",
    "psutil": "psutil",
    "webencodings": "webencodings",
    "isal": "isal.igzip_lib",
}
"""The packages that engine cannot run without, each with the module to import."""


def dependency_problem() -> tuple[str, str] | None:
    """Import the required packages. Return the first problem and the command that repairs it, or
    None if all is well."""
    for package, module in REQUIRED.items():
        try:
            import_module(module)
        except ImportError as error:
            reason = str(error).strip().partition("\n")[0]
            repair = install_command("--force-reinstall", package)
            return f"{package} cannot be imported ({reason})", repair
    return None


def installation_problem(error: BaseException) -> str | None:
    """Return a message if a broken installation explains an unexpected exception, such as a missing
    module. Otherwise return None."""
    if isinstance(error, ModuleNotFoundError) and error.name in sys.stdlib_module_names:
        return (
            f"This command needs the module {error.name.lstrip('_')}, without which "
            f"{sys.executable} was built; install engine in a Python that has it."
        )
    if isinstance(error, ImportError) and error.name == "engine.kernels":
        return str(error)
    if not isinstance(error, ImportError | AttributeError | TypeError):
        return None
    problem = dependency_problem()
    if problem is None:
        return None
    found, repair = problem
    return f"{found}; run: {repair}"
