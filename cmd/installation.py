"""Checks of the installed packages against the versions that engine requires.

pip ensures these versions, but packages of the system, or later installations, may differ.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module

from engine.extras import install_command

REQUIRED = {"pyzmq>=27.0.2": "zmq", "msgpack>=1.1.2": "msgpack", "psutil>=6": "psutil"}
"""The packages that engine cannot run without, as in pyproject.toml, each with the name of the
module to import."""
ZMQ_BACKEND = "zmq.backend.cython._zmq"
"""The private module of pyzmq through which engine's compiled code finds the functions of
libzmq."""
TESTED_PYZMQ = "pyzmq>=27.0.2,<28"


def package_of(requirement: str) -> str:
    """Return the name in a requirement such as `fsspec[http]>=2025.10`."""
    return re.split(r"[\[<>=]", requirement)[0]


def installed_version(requirement: str) -> str | None:
    """Return the version of the required package, or None if it is not installed."""
    from importlib import metadata

    try:
        return metadata.version(package_of(requirement))
    except metadata.PackageNotFoundError:
        return None


def is_too_old(requirement: str) -> bool:
    """Return whether the package is installed in a version below the requirement's."""
    version = installed_version(requirement)
    lowest = requirement.partition(">=")[2].partition(",")[0]
    return version is not None and _numbers(version) < _numbers(lowest)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def dependency_problem() -> tuple[str, str] | None:
    """Check the required packages. Return the first problem and the command that repairs it, or
    None if all is well."""
    for requirement, module in REQUIRED.items():
        name = package_of(requirement)
        if is_too_old(requirement):
            found = f"{name} {installed_version(requirement)} is too old for engine"
            return found, install_command(requirement)
        try:
            import_module(module)
        except ImportError as error:
            found = f"{name} cannot be imported ({str(error).strip().partition(chr(10))[0]})"
            return found, install_command("--force-reinstall", requirement)
    try:
        import_module(ZMQ_BACKEND)
    except ImportError:
        found = f"pyzmq {installed_version('pyzmq')} has no {ZMQ_BACKEND}, which engine needs"
        return found, install_command("--force-reinstall", TESTED_PYZMQ)
    return None


def installation_problem(error: BaseException) -> str | None:
    """Return a message if a broken installation explains an unexpected exception, such as a missing
    module or an outdated package. Otherwise return None."""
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
