"""Build the kernels: `ext/SUBJECT/x.pyx` is `engine.kernels.x`, `cmd/x.py` is `engine_cmd.x`.

A kernel includes files of its own folder and of `ext/common`, and no others.

The Python modules of `ext/typed/modules.txt` are compiled too, each to a file beside its source,
with the static types of `ext/typed/declarations.py`.

`ext/power_loss/power_loss.c` is not a kernel and is never imported:
`engine.testing.chaos.power_loss` preloads it into programs under test. It needs Linux and glibc.
Where it does not compile, for example with musl, the installation goes on without it.

`ENGINE_CFLAGS` adds compiler flags that override those of the kernels: `-O0` builds much faster.
With `CYTHON_CACHE_DIR`, builds in different folders share the C files that Cython writes.
"""

import multiprocessing
import os
import runpy
import shlex
import sys
import sysconfig
from functools import partial
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, find_packages, setup
from setuptools.command.build_py import build_py

if sys.platform == "win32":
    sys.exit("engine needs POSIX processes, signals and ipc sockets: use Linux, macOS or WSL 2.")

COMMON = Path("ext/common")
SUPPORT = "engine.kernels.cython_support"
"""Module with the code that Cython would otherwise copy into each kernel: a third of their size."""
# Debug information would be seven eighths of the wheel. Warnings are slow on generated code.
FLAGS = ["-g0", "-fno-strict-aliasing", "-Wno-all", "-Wno-sign-compare"]
NO_LOOPS = ("io", "store")
"""Subjects without loops that -O3 would speed up; -O2 takes a quarter less time."""
# Compiled Python mostly calls the interpreter's library. -O1 inlines its helpers, unlike -Og.
# The error catches a method that Cython has miscompiled as a value, which a lambda avoids.
TYPED_FLAGS = ["-O1", "-fno-plt", "-fno-stack-protector", "-Werror=incompatible-pointer-types"]
sources = sorted(Path("ext").glob("*/*.pyx"))
if not sources:
    sys.exit("No ext/*/*.pyx found: a build without kernels would be broken (see MANIFEST.in).")

own_flags = shlex.split(os.environ.get("ENGINE_CFLAGS", ""))
flags = [*FLAGS, "-O2", *own_flags]
extensions = [
    Extension(
        f"engine.kernels.{path.stem}",
        [str(path)],
        depends=sorted(map(str, [*path.parent.glob("*.h"), *COMMON.glob("*.h")])),
        include_dirs=[str(path.parent), str(COMMON)],
        extra_compile_args=flags if path.parent.name in NO_LOOPS else [*FLAGS, "-O3", *own_flags],
    )
    for path in sources
]
typed = runpy.run_path("ext/typed/declarations.py")
typed_flags = [*FLAGS, *TYPED_FLAGS, *own_flags]
typed_extensions = [
    Extension(name, [typed["source_of"](name)], extra_compile_args=typed_flags)
    for name in typed["MODULES"]
    # Threads share some of their objects, whose fields only the GIL protects.
    if not sysconfig.get_config_var("Py_GIL_DISABLED")
]
if not {"sdist", "egg_info", "dist_info"} & set(sys.argv):  # they need no C, and it takes a while
    # Processes that are not forked would run this file again, and a pool needs semaphores.
    can_fork = multiprocessing.get_start_method() == "fork" and os.access("/dev/shm", os.W_OK)
    translate = partial(
        cythonize,
        shared_utility_qualified_name=SUPPORT,
        build_dir="build/cython",
        cache=os.environ.get("CYTHON_CACHE_DIR"),
        include_path=[".", str(COMMON)],
        nthreads=min(os.cpu_count() or 1, len(sources)) if can_fork else 0,
    )
    # engine/kernels/__init__.py has the rules that make a kernel safe without the GIL.
    directives = {"language_level": "3", "freethreading_compatible": True}
    extensions.append(Extension(SUPPORT, ["cython_support.c"], extra_compile_args=flags))
    extensions = translate(extensions, compiler_directives=directives)
    typed["write_declarations"]()
    # The same behavior as interpreted: exceptions instead of wrong numbers or crashes.
    directives |= {"annotation_typing": False, "nonecheck": True, "overflowcheck": True}
    directives |= {"infer_types": True, "auto_pickle": False, "binding": False}
    directives |= {"embedsignature": True, "embedsignature.format": "clinic"}
    typed_extensions = translate(typed_extensions, compiler_directives=directives)

if sys.platform == "linux":
    preloaded = Extension(
        "engine.kernels.power_loss",
        ["ext/power_loss/power_loss.c"],
        depends=sorted(map(str, Path("ext/power_loss").glob("*.h"))),
        extra_compile_args=["-O2", "-g0", "-fvisibility=hidden", "-U_FORTIFY_SOURCE"],
        libraries=["dl", "pthread"],
        optional=True,
    )
    extensions.append(preloaded)


class BuildCurrentModules(build_py):
    """Leaves out the modules of an earlier build in this folder, which may have moved since."""

    def run(self) -> None:
        for path in list(Path(self.build_lib).rglob("*.py")):
            path.unlink()
        current = tuple([f"{extension.name}." for extension in self.distribution.ext_modules])
        for path in list(Path(self.build_lib).rglob("*.so")):
            if not ".".join(path.relative_to(self.build_lib).parts).startswith(current):
                path.unlink()
        super().run()


packages = ["engine_datasets"]
for name, folder in (("engine", "engine"), ("engine_cmd", "cmd")):
    packages += [name, *(f"{name}.{inner}" for inner in find_packages(folder))]

setup(
    packages=packages,
    ext_modules=[*extensions, *typed_extensions],
    cmdclass={"build_py": BuildCurrentModules},
    options={"build_ext": {"parallel": os.cpu_count()}},
)
