"""Reading npm's configuration to find its package registry, and running the program npm.

engine has no registry address of its own. The settings are read in npm's order: environment,
project, user, global. That works even if npm is not installed. If it is, npm itself is asked for
the last levels: its global file, its built-in file and its default.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

NPM_SECONDS = 60
NPMRC_BYTES_MAX = 1 << 20
USUAL_GLOBAL_FILES = ("/usr/local/etc/npmrc", "/etc/npmrc")
"""The usual places of npm's global configuration file. They are read if npm is not installed, and
so cannot be asked."""
VARIABLE_PREFIX = "npm_config_"

Settings = dict[str, tuple[str, str]]
"""npm's settings by key. Each is a pair of the value and the environment variable or file that sets
it."""


def registry() -> tuple[str, str]:
    """Return the URL of npm's configured registry, without a final slash, and the variable or file
    that sets it. Return ("", "") if none is configured."""
    for settings in _levels():
        if "registry" in settings:
            url, place = settings["registry"]
            return url.rstrip("/"), place
    return "", ""


def _levels() -> Iterator[Settings]:
    """Yield npm's settings from each of their sources, highest priority first: the environment, and
    the files of the project, the user and the installation.

    A source can change where the later files are, by `userconfig`, `globalconfig` or `prefix`.
    """
    yield (known := _environment())
    yield (project := _read(_project_file()))
    known = project | known
    yield (user := _read(_path(known, "userconfig") or os.path.expanduser("~/.npmrc")))
    known = user | known
    prefix = _path(known, "prefix")
    named = _path(known, "globalconfig")
    if prefix and not named:
        named = os.path.join(prefix, "etc", "npmrc")
    if named:
        yield _read(named)
    answer = run_npm("config", "get", "registry")
    if answer.startswith(("http://", "https://")):
        yield {"registry": (answer, "npm config")}
    if not named:
        yield from map(_read, USUAL_GLOBAL_FILES)


def _environment() -> Settings:
    """Return npm's settings from the `npm_config_*` environment variables. As in npm, a lower-case
    name wins over an upper-case one."""
    return {
        name.lower().removeprefix(VARIABLE_PREFIX): (value, name)
        for name, value in sorted(os.environ.items())
        if name.lower().startswith(VARIABLE_PREFIX) and value
    }


def _project_file() -> str:
    """Return the path of the project's `.npmrc`. It lies in the nearest folder, from the current
    one upwards, that has `package.json` or `node_modules`, or else in the current folder."""
    folder = os.curdir
    while not any(os.path.exists(f"{folder}/{name}") for name in ("package.json", "node_modules")):
        parent = os.path.join(folder, os.pardir)
        if not os.path.isdir(parent) or os.path.samefile(folder, parent):
            return ".npmrc"
        folder = parent
    return os.path.normpath(os.path.join(folder, ".npmrc"))


def _path(settings: Settings, key: str) -> str:
    return os.path.expanduser(settings[key][0]) if key in settings else ""


def _read(path: str) -> Settings:
    """Return the settings of an npmrc file; none if it cannot be read."""
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            lines = file.read(NPMRC_BYTES_MAX).splitlines()
    except OSError:
        return {}
    settings = {}
    for line in lines:
        if line.startswith("["):
            break  # the keys of a section are not npm's settings
        key, _, value = (part.strip() for part in line.partition("="))
        quoted = re.fullmatch(r"""(["'])(.*)\1""", value)
        value = quoted[2] if quoted else re.split("[;#]", value)[0].strip()
        value = re.sub(r"\$\{(\w+)\??\}", lambda name: os.environ.get(name[1], ""), value)
        if value:
            settings[key] = value, path
    return settings


def run_npm(*arguments: str, folder: str | None = None, registry_url: str = "") -> str:
    """Return the output of an npm command, "" if npm is not installed or fails."""
    import shutil
    import subprocess

    program = shutil.which("npm")
    if program is None:
        return ""
    environment = dict(os.environ)
    if registry_url:  # not as an argument: other users could read a password in it
        environment = {k: v for k, v in environment.items() if k.lower() != "npm_config_registry"}
        environment["npm_config_registry"] = registry_url
    try:
        done = subprocess.run(
            [program, *arguments, "--no-update-notifier"],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=NPM_SECONDS,
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""
