"""Build the kernels: `ext/SUBJECT/x.pyx` is `engine.kernels.x`, `cmd/x.py` is `engine_cmd.x`.

A kernel includes files of its own folder and of `ext/common`, and no others.

The Python modules of `ext/typed/modules.txt` are compiled too, each to a file beside its source,
with the static types of `ext/typed/declarations.py`. `ext/cold` keeps the compiler from optimizing
generated code that seldom runs.

`ext/power_loss/power_loss.c` is not a kernel and is never imported:
`engine.testing.chaos.power_loss` preloads it into programs under test. It needs Linux and glibc.
Where it does not compile, for example with musl, the installation goes on without it.

`ENGINE_CFLAGS` adds compiler flags that override those of the kernels: `-O0` builds much faster.
With `CYTHON_CACHE_DIR`, builds in different folders share the C files that Cython writes.
"""

import gc
import multiprocessing
import os
import runpy
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from functools import partial
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

if sys.platform == "win32":
    sys.exit("engine needs POSIX processes, signals and ipc sockets: use Linux, macOS or WSL 2.")

COMMON = Path("ext/common")
SUPPORT = "engine.kernels.cython_support"
"""Name of the shared module for Cython's support code. Cython would otherwise copy that code into
each kernel, where it makes up a third of the size."""
# Debug information would be seven eighths of the wheel. Warnings are slow on generated code.
FLAGS = ["-g0", "-fno-strict-aliasing", "-fno-plt", "-Wno-all", "-Wno-sign-compare"]
LEVELS = {
    "-O3": "fields frequencies lines ngrams parquet_pages row_groups shuffle tokens wikitext words",
    "-O1": "accept flat_replies fsync_thread histories html_tags message_pipe process small_files",
}
"""The kernels whose optimization level is not -O2: those that gain from -O3, and those that lose
nothing with -O1. `benchmarks/run.py kernels` measures that."""
# Compiled Python mostly calls the interpreter's library. -O1 inlines its helpers, unlike -Og.
# The error catches a method that Cython has miscompiled as a value, which a lambda avoids.
TYPED_FLAGS = ["-O1", "-fno-stack-protector", "-Werror=incompatible-pointer-types"]
OPTIONAL_FLAGS = [
    # On Intel's Skylake family, the speed of a loop otherwise depends on where it happens to lie.
    "-Wa,-mbranches-within-32B-boundaries",
    # GCC then spends no time on the locations of macros, nor on collecting its garbage.
    "-ftrack-macro-expansion=0",
    "--param=ggc-min-heapsize=400000",
]
# GCC otherwise finds `Sorter.add` and `Batch.add` too long to inline, which costs 4 %.
OPTIONAL_KERNEL_FLAGS = {"engine.kernels.frequencies": ["--param=max-inline-insns-single=300"]}
sources = sorted(Path("ext").glob("*/*.pyx"))
if not sources:
    sys.exit("No ext/*/*.pyx found: a build without kernels would be broken (see MANIFEST.in).")

own_flags = shlex.split(os.environ.get("ENGINE_CFLAGS", ""))
levels = {name: level for level, names in LEVELS.items() for name in names.split()}
extensions = [
    Extension(
        f"engine.kernels.{path.stem}",
        [str(path)],
        depends=sorted(map(str, [*path.parent.glob("*.h"), *COMMON.glob("*.h")])),
        include_dirs=[str(path.parent), str(COMMON)],
        extra_compile_args=[*FLAGS, levels.get(path.stem, "-O2"), *own_flags],
    )
    for path in sources
]
typed = runpy.run_path("ext/typed/declarations.py")
typed_flags = [*FLAGS, *TYPED_FLAGS, *own_flags]
typed_sources = {name: typed["source_of"](name) for name in typed["MODULES"]}
typed_extensions = [
    # Tests refuse a module that is older than its source, even if Cython's output is the same.
    Extension(name, [source], depends=[source], extra_compile_args=typed_flags)
    for name, source in typed_sources.items()
    # Threads share some of their objects, whose fields only the GIL protects.
    if not sysconfig.get_config_var("Py_GIL_DISABLED")
]
if not {"sdist", "egg_info", "dist_info"} & set(sys.argv):  # they need no C, and it takes a while
    # Processes that are not forked would run this file again, and a pool needs semaphores.
    can_fork = multiprocessing.get_start_method() == "fork" and os.access("/dev/shm", os.W_OK)
    gc.set_threshold(1_000_000)  # frequent collections take a quarter of Cython's time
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
    directives |= {"auto_pickle": False, "binding": False, "emit_code_comments": False}
    flags = [*FLAGS, "-O2", *own_flags]
    extensions.append(Extension(SUPPORT, ["cython_support.c"], extra_compile_args=flags))
    # The first file loads Cython's modules and tables here, so that the forks inherit them.
    first = translate(extensions[:1], compiler_directives=directives)
    extensions = first + translate(extensions[1:], compiler_directives=directives)
    typed["write_declarations"]()
    # The same behavior as interpreted: exceptions instead of wrong numbers or crashes.
    directives |= {"annotation_typing": False, "nonecheck": True, "overflowcheck": True}
    directives |= {"infer_types": True}
    directives |= {"embedsignature": True, "embedsignature.format": "clinic"}
    typed_extensions = translate(typed_extensions, compiler_directives=directives)
    write_marked = runpy.run_path("ext/cold/mark.py")["write_marked"]
    for extension in (*extensions, *typed_extensions):
        extension.sources = [write_marked(extension.name, *extension.sources)]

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


class BuildWithOptionalFlags(build_ext):
    """Build step for the extensions that adds each of the optional compiler flags if the compiler
    accepts it."""

    def build_extensions(self) -> None:
        accepted = list(filter(self.accepts, OPTIONAL_FLAGS))
        for extension in self.extensions:
            own = filter(self.accepts, OPTIONAL_KERNEL_FLAGS.get(extension.name, []))
            extension.extra_compile_args = [*accepted, *own, *extension.extra_compile_args]
        super().build_extensions()

    def accepts(self, flag: str) -> bool:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "empty.c").touch()
            trial = [*self.compiler.compiler_so, flag, "-Werror", "-c", "empty.c"]
            try:
                return subprocess.run(trial, cwd=folder, capture_output=True).returncode == 0
            except OSError:  # the build itself reports a missing compiler
                return False


class BuildCurrentModules(build_py):
    """Build step for the Python files that first deletes what an earlier build left in the build
    folder, so that modules which have moved since are not packaged."""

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
    cmdclass={"build_ext": BuildWithOptionalFlags, "build_py": BuildCurrentModules},
    options={"build_ext": {"parallel": os.cpu_count()}},
)
