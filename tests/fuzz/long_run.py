"""Runs a fuzz target under libFuzzer, with coverage guidance, AddressSanitizer and UBSan.

    make fuzz TARGET=resp SECONDS=600

It needs clang and atheris. The sanitized kernels, and the inputs that reached new code, are kept in
`build/fuzz` for the next run. A failing input is saved in `regressions/TARGET`.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from hashlib import sha1
from importlib import import_module
from pathlib import Path

import atheris
from targets import NAMES, REGRESSIONS, first_inputs

ROOT = Path(__file__).resolve().parents[2]
COMMON = ROOT / "ext/common"
BUILD = ROOT / "build/fuzz"
RUNTIME = str(Path(atheris.path()) / "asan_with_fuzzer.so")
CLANG = [
    "clang", "-shared", "-fPIC", "-O1", "-gline-tables-only", "-w", "-fno-strict-aliasing",
    "-fwrapv",  # as in the flags with which Python builds extensions
    "-fsanitize=address,undefined,fuzzer-no-link", "-fno-sanitize-recover=all",
    f"-I{COMMON}", f"-I{sysconfig.get_path('include')}",
]  # fmt: skip


def build_kernel(name: str) -> None:
    """Build a kernel with sanitizers, unless that was done after the last change of its sources."""
    (source,) = ROOT.glob(f"ext/*/{name}.pyx")
    c_file, library = BUILD / f"{name}.c", BUILD / f"{name}.so"
    shared = [
        path for path in (*source.parent.iterdir(), *COMMON.iterdir()) if path.suffix != ".pyx"
    ]
    changed = max(path.stat().st_mtime for path in (source, *shared))
    if not library.exists() or library.stat().st_mtime < changed:
        print(f"Building {name} with sanitizers", flush=True)
        cython = [sys.executable, "-m", "cython", "-3", "--module-name", f"engine.kernels.{name}"]
        subprocess.run([*cython, "-I", COMMON, source, "-o", c_file], check=True)
        subprocess.run([*CLANG, f"-I{source.parent}", c_file, "-o", library], check=True)


def restart_with_sanitizers(name: str) -> None:
    """Build the target's kernels, and run this program again with the runtime preloaded."""
    if not shutil.which("clang"):
        sys.exit("clang is missing: install it (Debian: clang).")
    BUILD.mkdir(parents=True, exist_ok=True)
    kernels = import_module(f"targets.{name}").KERNELS
    for kernel in kernels:
        build_kernel(kernel)
    environment = {
        **os.environ,
        "LD_PRELOAD": RUNTIME,
        "PYTHONMALLOC": "malloc",  # Python's own allocator would hide overflows of small objects
        "ASAN_OPTIONS": "detect_leaks=0:malloc_context_size=0:quarantine_size_mb=32",
        "SANITIZED_KERNELS": " ".join(kernels),
    }
    os.execve(sys.executable, [sys.executable, *sys.argv], environment)


def fuzz(name: str, seconds: float, kernels: list[str]) -> None:
    """Run the target until it fails or has used `seconds` of CPU time, and exit."""
    search_path = import_module("engine.kernels").__path__
    scratch = tempfile.tempdir = str(BUILD / f"{name}-scratch")
    shutil.rmtree(scratch, ignore_errors=True)
    os.mkdir(scratch)
    for kernel in kernels:
        shutil.copy(BUILD / f"{kernel}.so", scratch)
    search_path.insert(0, scratch)
    with atheris.instrument_imports(include=["engine", "engine_cmd"]):
        target = import_module(f"targets.{name}")
        inputs = first_inputs(name)

    corpus, dictionary = BUILD / f"{name}-corpus", Path(scratch, "tokens")
    for folder in (corpus, REGRESSIONS / name):
        folder.mkdir(parents=True, exist_ok=True)
    for data in inputs:
        (corpus / sha1(data).hexdigest()).write_bytes(data)
    escaped = ("".join(f"\\x{byte:02x}" for byte in token) for token in target.TOKENS)
    dictionary.write_text("".join(f'"{token}"\n' for token in escaped))

    executions, start = 0, time.process_time()

    def execute(data: bytes) -> None:
        nonlocal executions
        target.check(data)
        executions += 1
        if time.process_time() - start >= seconds:  # libFuzzer's own limit is in wall time
            print(f"{name}: {executions} executions in {seconds:g} s of CPU time, no finding")
            sys.stdout.flush()
            os._exit(0)

    failure = REGRESSIONS / name / time.strftime("found-%Y%m%d-%H%M%S.bin")
    options = [f"-dict={dictionary}", f"-exact_artifact_path={failure}", "-timeout=120"]
    options += [
        "-malloc_limit_mb=256",
        "-detect_leaks=0",
        "-print_funcs=0",
        "-report_slow_units=120",
    ]
    atheris.Setup([sys.argv[0], *options, str(corpus)], execute)
    atheris.Fuzz()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("target", choices=NAMES)
    parser.add_argument("seconds", type=float, help="CPU time")
    arguments = parser.parse_args()
    sys.path += [str(ROOT / "tests"), str(ROOT / "tests/shared")]  # the reference implementations
    if (kernels := os.environ.get("SANITIZED_KERNELS")) is None:
        restart_with_sanitizers(arguments.target)
    else:
        fuzz(arguments.target, arguments.seconds, kernels.split())


if __name__ == "__main__":
    main()
