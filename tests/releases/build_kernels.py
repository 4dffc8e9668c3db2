"""Replacement for the `setup.py` of the previous release, which builds the kernels of its store in
little processor time. They are not optimized, and the release's Python modules run interpreted."""

import gc
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup

UNUSED_KERNELS = """bzip2_bits count_merge fields frequencies histories history_parser html_tags
linearizability lines load ngrams parquet_pages record_sort row_groups shuffle small_files
tar_headers text_generator tokens wikitext words"""
"""Kernels of jobs, benchmarks and the checker, which are half of a release's build."""
SUPPORT = "engine.kernels.cython_support"
"""Shared module for the code that Cython would otherwise copy into each kernel."""
FLAGS = ["-O0", "-g0", "-w", "-fno-strict-aliasing"]
DIRECTIVES = {
    "language_level": "3",
    "freethreading_compatible": True,
    "auto_pickle": False,
    "binding": False,
    "emit_code_comments": False,
}

gc.disable()  # collections take a quarter of Cython's time
kernels = [
    Extension(
        f"engine.kernels.{path.stem}",
        [str(path)],
        include_dirs=[str(path.parent), "ext/common"],
        extra_compile_args=FLAGS,
    )
    for path in sorted(Path("ext").rglob("*.pyx"))
    if path.stem not in UNUSED_KERNELS.split()
]
extensions = cythonize(
    [*kernels, Extension(SUPPORT, ["cython_support.c"], extra_compile_args=FLAGS)],
    shared_utility_qualified_name=SUPPORT,
    build_dir="build/cython",
    include_path=["ext", "ext/common"],
    compiler_directives=DIRECTIVES,
)
setup(packages=["engine"], ext_modules=extensions)
