"""Control of the thread pools of BLAS and OpenMP, which by default have a thread for every core:
limits their size in workers, and ends their threads before a fork."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from engine.runtime.system import allowed_cores
from engine.runtime.workers.memory_map import MemoryMap

_OPENMP_VARIABLE = "OMP_NUM_THREADS"
"""Environment variable for the size of OpenMP's thread pool. BLAS libraries obey it too, unless
their own variable is set."""
_OPENMP_LIBRARIES = ("libgomp", "libomp", "libiomp")
_OPENBLAS_FUNCTIONS = [
    (f"{prefix}openblas_get_num_threads{suffix}", f"{prefix}openblas_set_num_threads{suffix}")
    for prefix in ("", "scipy_")
    for suffix in ("", "64_")
]
_POOLS = {
    "OPENBLAS_NUM_THREADS": (("openblas",), _OPENBLAS_FUNCTIONS),
    "MKL_NUM_THREADS": (("libmkl_rt",), [("MKL_Get_Max_Threads", "MKL_Set_Num_Threads")]),
    _OPENMP_VARIABLE: (_OPENMP_LIBRARIES, [("omp_get_max_threads", "omp_set_num_threads")]),
}
"""The known thread pools, by the environment variable that sets their size. Each has the names of
its libraries, and pairs of C functions that get and set the size."""
_OMP_PAUSE_SOFT = 1
_libraries: dict[str, tuple[tuple[str, ...], Any]] = {}
"""The loaded libraries that `find_pools` has found: path -> (library names of its entry in
`_POOLS`, ctypes handle)."""


def limit_new_pools(threads: int) -> None:
    """Limit BLAS and OpenMP libraries that are loaded later to `threads` threads, by setting
    environment variables. Values that the user has set are kept."""
    if _OPENMP_VARIABLE not in os.environ and threads < len(allowed_cores()):
        os.environ[_OPENMP_VARIABLE] = str(threads)
        os.environ.setdefault("VECLIB_MAXIMUM_THREADS", str(threads))  # the BLAS of macOS


def limit_loaded_pools(threads: int) -> None:
    """Limit the BLAS and OpenMP libraries that are already loaded to `threads` threads, unless the
    user has chosen the size of their pools."""
    cores = len(allowed_cores())
    if _OPENMP_VARIABLE in os.environ or threads >= cores:
        return
    # Some libraries leave out hyperthreads, and the OpenBLAS of wheels has at most 64 threads.
    defaults = {size for size in (cores, cores // 2, 64) if size > threads}
    for variable, (names, functions) in _POOLS.items():
        if variable in os.environ:
            continue
        for library in _loaded(names):
            for getter, setter in functions:
                if hasattr(library, getter) and library[getter]() in defaults:
                    library[setter](threads)
                    end_openblas_threads()  # which that call has started


def has_openblas() -> bool:
    """Return whether `find_pools` has found OpenBLAS."""
    return bool(_loaded(("openblas",)))


def end_openblas_threads() -> None:
    """End the threads of OpenBLAS, as the library itself does before each fork. It starts new
    threads when it is next used. Both hang if another thread is using it."""
    for library in _loaded(("openblas",)):
        if hasattr(library, "blas_thread_shutdown_"):
            library.blas_thread_shutdown_()


def end_openmp_threads() -> None:
    """End OpenMP's idle threads, because a forked child would wait for them forever. OpenMP starts
    new threads for its next parallel loop."""
    for library in _loaded(_OPENMP_LIBRARIES):
        if hasattr(library, "omp_pause_resource_all"):
            library.omp_pause_resource_all(_OMP_PAUSE_SOFT)


def find_pools(memory: MemoryMap) -> None:
    """Find and remember the loaded BLAS and OpenMP libraries. The functions that limit or end their
    threads act only on libraries found here, also in a forked child."""
    for names, _ in _POOLS.values():
        for path in {path for name in names for path in memory.libraries(name)} - set(_libraries):
            with suppress(ImportError, OSError):  # a Python without ctypes, or a deleted library
                import ctypes

                _libraries[path] = names, ctypes.CDLL(path, os.RTLD_NOLOAD)


def _loaded(names: tuple[str, ...]) -> list[Any]:
    return [library for own_names, library in _libraries.values() if own_names == names]
