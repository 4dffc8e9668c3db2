r"""The programs that the word-count benchmark compares: engine, other tools ("peers"), hand-tuned C
programs ("limits"), and commands that only start or only read the input ("floors").

Each competitor gets the number of workers, the output path and the inputs. It counts words of
Unicode letters and writes sorted `word count` lines. A peer that cannot run on this computer is
listed with the reason, and never omitted silently.

Only engine syncs its output. The peers' rules for words differ slightly: Python's `[^\W\d_]` also
matches numbers such as ², and the Rust program with only std also matches some marks. The memory of
the tuned Rust program includes the pages of its mapped inputs.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from harness.rounds import Competitor
from harness.system_info import ROOT, environment
from harness.workload import HERE, engine_command

from engine.runtime.system import usable_cores
from jobs.expected_output import compare

PEERS = HERE / "jobs/peers"
RUSTC = ("rustc", "--edition=2021", "-Copt-level=3", "-Ctarget-cpu=native", "-Cpanic=abort")
INSTALLATIONS = {
    "rustc": "Rust 1.77 or later from https://rustup.rs",
    "java": "openjdk-17-jre-headless",
    "unshare": "util-linux",
}
"""Maps a program to the package that provides it, unless that is a Debian package of the same
name."""
TUNED_RUST, STD_RUST = "Rust, tuned", "Rust, std"


class Peer(NamedTuple):
    """Another tool to compare engine with: its `source` file in `peers/`, and the Python `module`
    and the `program` that it needs, if any."""

    name: str
    source: str
    module: str = ""
    program: str = ""
    quick: bool = False
    """True if it is fast enough for `--quick`."""


RUST = Peer(TUNED_RUST, "wordcount_tuned.rs", program="rustc", quick=True)
DEFAULT_PEERS = (RUST, Peer(STD_RUST, "wordcount.rs", program="rustc", quick=True))
OTHER_PEERS = (
    Peer("multiprocessing.Pool", "python_pool.py", quick=True),
    Peer("DuckDB", "duckdb_sql.py", "duckdb", quick=True),
    Peer("PySpark", "pyspark_frame.py", "pyspark", "java"),
)
"""Peers that run only on request: at a gigabyte, a run takes half a minute or more."""


class Inputs(NamedTuple):
    """Input files of a competitor, and the expected output."""

    paths: tuple[Path, ...]
    expected: Path
    has_marks: bool = False
    """True if the text has combining marks or joiners, which engine's default rule keeps within a
    word and the peers do not."""


class Build(NamedTuple):
    """Build settings: the interpreter of the peers, and the folder for binaries."""

    python: str
    folder: Path
    path: str
    """PATH in which programs are found."""


Command = Callable[[Path], list[str]]
"""Function that takes a run's folder, and returns a command that writes its output there."""
Missing = dict[str, str]
"""Competitor -> reason why it does not take part."""


def program_command(program: list[str], workers: int, inputs: Inputs) -> Command:
    """Return the command of a program that takes the number of workers, an output, and inputs."""
    paths = list(map(str, inputs.paths))
    return lambda folder: [*program, str(workers), str(folder / "answer"), *paths]


# --- peers ---------------------------------------------------------------------------------------


def peer(peer_program: Peer, workers: int, inputs: Inputs, build: Build) -> Competitor | str:
    """Return a `Competitor` that runs another tool's program, or a sentence that says why the
    program cannot run here."""
    program = command_prefix(peer_program, build)
    if isinstance(program, str):
        return program
    return Competitor(
        name=peer_program.name,
        kind="peer",
        workers=workers,
        command=program_command(program, workers, inputs),
        check=lambda folder: compare([folder / "answer"], inputs.expected),
        extra={"PYSPARK_PYTHON": build.python} if peer_program.module == "pyspark" else {},
    )


def command_prefix(peer_program: Peer, build: Build) -> list[str] | str:
    """Return the command that starts another tool's program, without arguments. If something that
    it needs is not installed, return a sentence that says so."""
    if peer_program.program and not shutil.which(peer_program.program, path=build.path):
        package = INSTALLATIONS.get(peer_program.program, peer_program.program)
        return f"`{peer_program.program}` not found; install {package}"
    source = PEERS / peer_program.source
    if source.suffix == ".rs":
        return compiled(build, source, [*RUSTC, "-Ccodegen-units=1", "-o"])
    if peer_program.module and not importable(build.python, peer_program.module):
        library = peer_program.module.split(".")[0]
        return f"`{library}` not found; `make bench PEERS=all` installs it (extra `peers`)"
    return [build.python, str(source)]


@cache
def importable(python: str, module: str) -> bool:
    command = [python, "-c", f"import {module}"]
    done = subprocess.run(command, capture_output=True, env=environment(), check=False)
    return done.returncode == 0


def compiled(build: Build, source: Path, compiler: Sequence[str]) -> list[str] | str:
    """Build `source` once. Returns the command that runs it, or the compiler's error message."""
    return _compile(build, source, tuple(compiler))


@cache
def _compile(build: Build, source: Path, compiler: tuple[str, ...]) -> list[str] | str:
    if not shutil.which(compiler[0], path=build.path):
        return f"`{compiler[0]}` not found"
    build.folder.mkdir(parents=True, exist_ok=True)
    binary = build.folder / f"{source.stem}-{source.suffix[1:]}"
    command = [*compiler, str(binary), str(source)]
    variables = environment({"PATH": build.path})
    done = subprocess.run(command, capture_output=True, text=True, env=variables, check=False)
    if done.returncode == 0:
        return [str(binary)]
    message_lines = (done.stderr or done.stdout).strip().splitlines() or ["no message"]
    return f"`{command[0]}` failed: {message_lines[0][:200]}"


# --- limits --------------------------------------------------------------------------------------


def bare_python() -> Competitor:
    """Return a competitor that only starts Python, a cost that every run of engine includes."""
    return Competitor("python -c pass", "floor", 1, lambda _: [sys.executable, "-c", "pass"])


def cat(inputs: Inputs) -> Competitor:
    return Competitor(
        name="cat > /dev/null",
        kind="floor",
        workers=1,
        command=program_command(["/bin/sh", str(PEERS / "cat.sh")], 1, inputs),
    )


def kernel_limit(workers: int, inputs: Inputs, build: Build) -> Competitor | str:
    """Return the best-case competitor: `limit.c`, which uses engine's C code for counting words,
    but has no Python, no messages and no intermediate files. Return the compiler's message if it
    does not build."""
    includes = [f"-I{ROOT / 'ext' / name}" for name in ("words", "shuffle", "common")]
    flags = ["-O3", "-fno-strict-aliasing", *includes]
    program = compiled(build, HERE / "jobs/limit.c", ["cc", *flags, "-o"])
    if isinstance(program, str):
        return program
    return Competitor(
        name=f"limit: kernel in C, {workers}p",
        kind="limit",
        workers=workers,
        command=program_command(program, workers, inputs),
        check=lambda folder: compare(sorted(folder.glob("answer-*")), inputs.expected),
    )


def given_limit(source: Path, workers: int, inputs: Inputs, build: Build) -> Competitor | str:
    """Build the C program of `--limit-source` (`wc_limit.c`) for this processor, and return it as a
    competitor. Its fastest path needs AVX-512 VBMI2."""
    flags = ["-O3", "-march=native", "-DBATCH=64", "-pthread"]
    program = compiled(build, source, ["cc", *flags, "-o"])
    if isinstance(program, str):
        return program
    return Competitor(
        name=f"limit: {source.stem}, {workers}p",
        kind="limit",
        workers=workers,
        command=lambda folder: [
            *program,
            *("-q", "-p", str(workers), "-o", str(folder / "answer")),
            *map(str, inputs.paths),
        ],
        check=lambda folder: compare([folder / "answer"], inputs.expected),
        note=" ".join(flags[1:-2]),
    )


# --- engine ---------------------------------------------------------------------------------------


def engine(workers: int, inputs: Inputs, *flags: str, memory: int = 0) -> Competitor:
    """Return a competitor that runs `engine mr run wordcount`. `memory` is in MB per worker, 0 for
    the default."""
    flags += ("--set", "words=letters") if inputs.has_marks else ()
    flags += ("--memory", str(memory)) if memory else ()
    ours = job("wordcount", workers, inputs, *flags)
    return ours._replace(name=f"{ours.name}, {memory} MB") if memory else ours


def job(app: str, workers: int, inputs: Inputs, *flags: str) -> Competitor:
    """Return a competitor that runs `engine mr run APP`. With 0 workers, the command chooses their
    number."""
    flags += ("--workers", str(workers)) if workers else ()
    command = [*engine_command(), "mr", "run", app, *map(str, inputs.paths), *flags, "--out"]
    return Competitor(
        name=f"engine, {workers} workers" if workers else "engine",
        kind="engine",
        workers=workers or usable_cores(),
        command=lambda folder: [*command, str(folder / "answer")],
        check=lambda folder: compare_parts(folder, inputs),
    )


def compare_parts(folder: Path, inputs: Inputs) -> str:
    """Compare the output files of an engine job, in their order, with the expected output. Return
    "equal" or how they differ."""
    return compare(output_parts(folder), inputs.expected)


def output_parts(folder: Path) -> list[Path]:
    """Return the files that engine has written, in the order of their numbers."""
    parts = (folder / "answer").glob("mr-out-*")
    return sorted(parts, key=lambda part: int(part.stem.rsplit("-", 1)[1]))


# --- selection ------------------------------------------------------------------------------------

Candidate = tuple[str, Callable[[], Competitor | str]]


def select_runnable(
    offers: Sequence[Candidate], only: Sequence[str]
) -> tuple[list[Competitor], Missing]:
    """Return the competitors that can run and match `only`, and why the others cannot run."""
    taking: list[Competitor] = []
    missing: Missing = {}
    for name, make in offers:
        if only and not any(word.lower() in name.lower() for word in only):
            continue
        made = make()
        if isinstance(made, str):
            missing[name] = made
        else:
            taking.append(made)
    return taking, missing


def peer_candidates(
    peers: Iterable[Peer], workers: int, inputs: Inputs, build: Build
) -> list[Candidate]:
    return [(one.name, partial(peer, one, workers, inputs, build)) for one in peers]


def limit_candidate(workers: int, inputs: Inputs, build: Build, given: Path | None) -> Candidate:
    """Return the name and the factory of the best-case competitor in C: the source file `given`, or
    by default `limit.c`."""
    if given:
        return f"limit: {given.stem}", partial(given_limit, given, workers, inputs, build)
    return "limit: kernel in C", partial(kernel_limit, workers, inputs, build)
