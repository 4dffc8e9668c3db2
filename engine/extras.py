"""Optional dependencies of engine, and the shell command that installs them into the Python
environment in which engine runs."""

from __future__ import annotations

import sys

from engine.terminal import command_line

PACKAGES = {
    "deflate64": ("inflate64>=1.0.4",),
    "lua": ("lupa>=2.6",),
    "redis": ("redis>=5",),
    "parquet": ("pyarrow>=22",),
    "text": (
        "icu4py>=1.2",
        "stopwords>=1.0.2",
        "bm25s>=0.3.16",
        "resiliparse>=2.1",
        "fastwarc>=2.1",
        "pypdfium2>=5.16",
        "pysubs2>=1.8",
        "pyromark>=0.10.3",
        "pystemmer>=3.1",
    ),
    "remote": ("fsspec[http]>=2025.10", "s3fs>=2025.10"),
    "spark": ("pyspark>=4,<5", "pyarrow>=22", "pandas>=2.3.3,<3"),
}
"""The packages that each optional feature (an extra in pyproject.toml) needs. Error messages advise
installing these packages by name, and not as an extra of engine, since a package index may have
another project with the name engine."""


def install_command(*requirements: str) -> str:
    """Return the shell command that installs packages for this interpreter."""
    import shutil
    from importlib.machinery import PathFinder

    # The finder of setuptools takes any search for pip as its start, and then breaks setuptools.
    if PathFinder.find_spec("pip") is None and (shutil.which("uv") or _is_environment_of_uv()):
        return command_line(["uv", "pip", "install", "--python", sys.executable, *requirements])
    return command_line([sys.executable, "-m", "pip", "install", *requirements])


def _is_environment_of_uv() -> bool:
    try:
        with open(f"{sys.prefix}/pyvenv.cfg", "rb") as file:
            return b"\nuv = " in file.read()
    except OSError:
        return False


def install_advice(extra: str) -> str:
    """Return "install it with: COMMAND" for the packages of an extra. Put it at the end of a
    message, without a full stop, so that the command can be copied."""
    return f"install it with: {install_command(*PACKAGES[extra])}"
