"""Builds a manylinux wheel from the sdist, without a container: `python .ci/wheel.py FOLDER`.

`zig cc` links against the symbols of any version of glibc. `auditwheel` refuses the tag if a kernel
needs a later one, or another library.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

GLIBC = "2.28"
ROOT = Path(__file__).resolve().parent.parent


def compiler_environment(folder: Path) -> dict[str, str]:
    """Return the variables with which setuptools compiles for the old glibc."""
    import ziglang

    machine, zig = platform.machine(), Path(ziglang.__file__).with_name("zig")
    compiler = folder / "cc"
    # Debian's pyconfig.h includes another one from /usr/include.
    target = f"-target {machine}-linux-gnu.{GLIBC} -idirafter /usr/include"
    if machine == "x86_64":  # else zig forbids it even in functions for SSE 4.2, its only users
        target += " -mcrc32"
    compiler.write_text(f'#!/bin/sh\nexec "{zig}" cc {target} "$@"\n')
    compiler.chmod(0o755)
    # This interpreter's own flags may be for another compiler. With -O0, zig would add a sanitizer.
    flags = "-fwrapv -DNDEBUG -fno-sanitize=undefined"
    settings = {"CC": str(compiler), "LDSHARED": f"{compiler} -shared -s", "CFLAGS": flags}
    return os.environ | settings | {"ZIG_GLOBAL_CACHE_DIR": str(ROOT / "build/zig-cache")}


def main(out: str) -> None:
    if sys.platform != "linux":
        sys.exit(f"A manylinux wheel is built on Linux, not on {sysconfig.get_platform()}.")
    tag = f"manylinux_{GLIBC.replace('.', '_')}_{platform.machine()}"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        build = [sys.executable, "-m", "build", "--no-isolation", "--outdir", name, str(ROOT)]
        built = subprocess.run(build, env=compiler_environment(folder), stdout=subprocess.DEVNULL)
        if built.returncode:
            sys.exit(built.returncode)
        (wheel,) = folder.glob("*.whl")
        repair = [sys.executable, "-m", "auditwheel", "repair", "--only-plat", "--plat", tag]
        path = os.pathsep.join([sysconfig.get_path("scripts"), os.environ["PATH"]])  # for patchelf
        repair += ["--wheel-dir", out, str(wheel)]
        sys.exit(subprocess.run(repair, env=os.environ | {"PATH": path}).returncode)


if __name__ == "__main__":
    main(sys.argv[1])
