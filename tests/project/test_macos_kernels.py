"""All compiled modules are cross-compiled and linked for macOS on arm64, with `zig cc`.

zig has Apple's headers and the symbols of its C library. Python's headers are those of this host.
"""

import re
import sysconfig
from pathlib import Path

import pytest
from code_rules import ROOT, kernel_sources
from support import import_or_skip, run

SOURCES = [str(path.relative_to(ROOT)) for path in kernel_sources()]
SOURCES += [*(ROOT / "ext/typed/modules.txt").read_text().split(), "cython_support"]


@pytest.fixture(scope="module")
def problems(tmp_path_factory):
    """Return a function that lists the errors of a C file, except for the symbols of Python."""
    zig = Path(import_or_skip("ziglang", "test-extras").__file__).with_name("zig")
    folder = tmp_path_factory.mktemp("macos")
    # Debian's pyconfig.h only includes one for the processor. No header of Linux may be visible.
    for header in Path(sysconfig.get_path("include")).iterdir():
        (folder / header.name).symlink_to(header)
    multiarch, version = sysconfig.get_config_vars("MULTIARCH", "VERSION")
    if "unknown multiarch" in (folder / "pyconfig.h").read_text():
        (folder / "pyconfig.h").unlink()
        (folder / "pyconfig.h").symlink_to(f"/usr/include/{multiarch}/python{version}/pyconfig.h")
    command = [zig, "cc", "-target", "aarch64-macos.11.0", "-shared", "-o", folder / "out.so"]
    command += ["-O0", "-g0", "-fno-sanitize=undefined", "-Werror=unguarded-availability-new"]
    caches = dict.fromkeys(["ZIG_GLOBAL_CACHE_DIR", "ZIG_LOCAL_CACHE_DIR"], str(folder / "cache"))

    def link(source, *includes):
        ran = run([*command, *[f"-I{one}" for one in (folder, *includes)], source], env=caches)
        errors = re.findall(r"error: (.+)", ran.err)
        assert errors, "the linker does not report missing symbols"
        return [one for one in errors if not re.match("undefined symbol: _+Py", one)]

    return link


@pytest.mark.parametrize("source", SOURCES)
def test_module_needs_only_macos_and_python(problems, source):
    generated = (ROOT / "build/cython" / source).with_suffix(".marked.c")
    assert problems(generated, ROOT / "ext/common", (ROOT / source).parent) == []


@pytest.mark.parametrize("start", ["#include <sys/epoll.h>", "int epoll_create(int);", ""])
def test_call_of_linux_is_found(problems, start, tmp_path):
    (tmp_path / "planted.c").write_text(start + "\nint f(void) { return epoll_create(1); }\n")
    assert "epoll" in problems(tmp_path / "planted.c")[0]
