"""Download the tarball of an npm package with `npm pack`.

engine does not require Node.js. Without npm, the tarball is requested from the registry that this
machine is configured for; engine has no registry address of its own.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from engine.corpora import download
from engine.corpora.download import SourceUnavailable
from engine.text_decoding import decode_text

TARBALL_BYTES_MAX = 64 << 20
NPMRC_FILES = (".npmrc", "~/.npmrc", "/usr/local/etc/npmrc", "/etc/npmrc")


def tarball(name: str, version: str) -> bytes:
    """Return the tarball of a package, not yet verified. Raises SourceUnavailable."""
    file = f"{name}-{version}.tgz"
    if (program := shutil.which("npm")) is None:
        return download.get(f"{_registry().rstrip('/')}/{name}/-/{file}", limit=TARBALL_BYTES_MAX)
    with TemporaryDirectory(prefix="engine-npm-") as folder:
        command = [program, "pack", f"{name}@{version}", "--pack-destination", folder]
        # With its default retries and timeout, npm takes minutes to give up without a network.
        command += ["--fetch-retries=0", f"--fetch-timeout={download.TIMEOUT_SECONDS * 1000}"]
        command += ["--loglevel=error", "--no-update-notifier"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True)
        if done.returncode or not Path(folder, file).exists():
            reason = done.stderr.decode(errors="replace").strip().partition("\n")[0]
            raise SourceUnavailable(f"`npm pack` failed ({reason or 'no message'})")
        return Path(folder, file).read_bytes()


def _registry() -> str:
    """Return the registry's URL from npm's variable, or else from the first file that sets it."""
    for name in ("npm_config_registry", "NPM_CONFIG_REGISTRY"):
        if url := os.environ.get(name):
            return url
    for path in map(os.path.expanduser, NPMRC_FILES):
        with suppress(OSError):
            text = decode_text(Path(path).read_bytes(), path)
            if urls := re.findall(r"""(?m)^\s*registry\s*=\s*["']?(http[^\s"';#]+)""", text):
                return os.path.expandvars(str(urls[-1]))
    raise SourceUnavailable("npm is not installed, and npm_config_registry is not set")
