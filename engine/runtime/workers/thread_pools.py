"""The thread pools of BLAS and OpenMP, which by default have a thread for every core."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from engine.runtime.system import allowed_cores
from engine.runtime.workers.memory_map import MemoryMap

_OPENMP_VARIABLE = "OMP_NUM_THREADS"
"""Variable that the BLAS libraries also follow, unless one of their own is set."""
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
"""By the variable with a pool's size: its libraries, and the functions that get and set it."""
_OMP_PAUSE_SOFT = 1
_libraries: dict[str, tuple[tuple[str, ...], Any]] = {}
"""The libraries that `find_pools` has found, by path, each with its names in `_POOLS`."""


def limit_new_pools(threads: int) -> None:
    """Limit the libraries that are not loaded yet, unless the user has set their variables."""
    if _OPENMP_VARIABLE not in os.environ and threads < len(allowed_cores()):
        os.environ[_OPENMP_VARIABLE] = str(threads)
        os.environ.setdefault("VECLIB_MAXIMUM_THREADS", str(threads))  # the BLAS of macOS


def limit_loaded_pools(threads: int) -> None:
    """Limit the libraries that are loaded already, unless the user has set their sizes."""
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


def end_openblas_threads() -> None:
    """End OpenBLAS's threads, as it does before each fork. Its next call starts new ones."""
    for library in _loaded(("openblas",)):
        if hasattr(library, "blas_thread_shutdown_"):
            library.blas_thread_shutdown_()


def end_openmp_threads() -> None:
    """End OpenMP's idle threads, for which a fork would wait. Its next loop starts new ones."""
    for library in _loaded(_OPENMP_LIBRARIES):
        if hasattr(library, "omp_pause_resource_all"):
            library.omp_pause_resource_all(_OMP_PAUSE_SOFT)


def find_pools(memory: MemoryMap) -> None:
    """Look for the loaded libraries, on which the other functions then act, also in a fork."""
    for names, _ in _POOLS.values():
        for path in {path for name in names for path in memory.libraries(name)} - set(_libraries):
            with suppress(ImportError, OSError):  # a Python without ctypes, or a deleted library
                import ctypes

                _libraries[path] = names, ctypes.CDLL(path, os.RTLD_NOLOAD)


def _loaded(names: tuple[str, ...]) -> list[Any]:
    return [library for own_names, library in _libraries.values() if own_names == names]
