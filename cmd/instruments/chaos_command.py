"""`engine chaos -- COMMAND`: runs any program against a temporary store under faults."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from argparse import Namespace
from contextlib import suppress
from math import inf
from threading import Event
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, NotFoundError, OutcomeUnknown, RefusedError, UsageError
from engine_cmd.flags import Parser, float_between, print_json, print_progress
from engine_cmd.instruments.verdicts import (
    EXIT_CODES,
    CheckFailed,
    StoppedBySignal,
    stop_on_signals,
)

if TYPE_CHECKING:
    from engine.testing.kill_tests.program_run import InjectedFault, ProgramRun

REPLICAS = (3, 5, 7)
FAULT_SECONDS = 1.0
LOG_FILE = "replicas.log"
HELP = """\
A COMMAND finds the store in $ENGINE_CLUSTER and $REDIS_URL. The store has 3 replicas by default,
faults continue until the program ends, and DIR is optional: it gets the replicas' logs. The exit
code is 0 if the program succeeded under faults, 1 if it failed, 5 if no fault hit it.
"""


def add_flags(parser: Parser) -> None:
    """Add the flags that only a command takes."""
    help_text = "with a COMMAND: longest duration of a fault (default: 1)"
    parser.option("--fault-seconds", "S", help_text, type=float_between(0.1, 600))


def refuse_flags(parser: Parser, flags: Namespace) -> None:
    """Raise UsageError if a run without a command has one of those flags."""
    if flags.fault_seconds:
        parser.error("--fault-seconds is only valid with -- COMMAND")


def run(flags: Namespace, command: list[str]) -> int:
    """Run a command, print the verdict, and return its exit code."""
    from engine.testing.kill_tests.program_run import ProgramRun, program_faults, program_kinds
    from engine.testing.kill_tests.temporary_store import TemporaryStore, choose_seed

    kinds = program_kinds(flags.only.split(",") if flags.only else (), sharded=flags.sharded)
    sharded = flags.sharded or any(kind.startswith("move") for kind in kinds)
    seed = choose_seed() if flags.seed is None else flags.seed
    _check(flags, command)
    faults = program_faults(seed, kinds, flags.fault_seconds or FAULT_SECONDS)
    stop, replicas = Event(), flags.replicas or REPLICAS[0]
    ended_by = stop_on_signals(stop.set)
    with TemporaryStore(replicas, groups=2 * sharded, redis=True, seed=seed) as store:
        if ended_by:
            raise StoppedBySignal(ended_by[0])
        print_progress(f"seed {seed}, ENGINE_CLUSTER={store.cluster} REDIS_URL={store.redis_url}")
        program = ProgramRun(store, stop, _print_fault, _print_recovery)
        try:
            streams = 0, 2 if flags.json else 1, 2
            program.run(command, streams, faults, flags.seconds or inf)
            if ended_by:
                program.interrupt(ended_by[0])
                raise StoppedBySignal(ended_by[0])
        except (ConnectionFailed, OutcomeUnknown) as error:
            raise CheckFailed(f"There is no verdict, since the store failed: {error}") from None
        finally:
            if flags.dir:
                with open(os.path.join(flags.dir, LOG_FILE), "x", encoding="utf-8") as file:
                    print(store.logs(), file=file)
    verdict, sentence = _verdict(program, kinds)
    if flags.json:
        report = {"verdict": verdict, "seed": seed, "command": command, **_figures(program)}
        print_json({**report, "error": None if verdict == "ok" else sentence})
    else:
        print(sentence)
        if verdict == "failed" and program.faults:
            print(f"repeat it: {_repetition(flags, seed, command)}")
    return EXIT_CODES[verdict]


def _check(flags: Namespace, command: list[str]) -> None:
    """Check the command line, and create the folder for logs. Raises EngineError."""
    if not command:
        raise UsageError("No command follows --: give one, as in `engine chaos -- python app.py`.")
    for name, is_given in (
        ("--plan", flags.plan),
        ("--unsafe", flags.unsafe or flags.i_am_testing),
        ("--patience", flags.patience != 1),
        ("--list", flags.list),
    ):
        if is_given:
            raise UsageError(f"{name} cannot be combined with a command.")
    if flags.replicas not in (0, *REPLICAS):
        raise UsageError(f"A run has 3, 5 or 7 replicas, not {flags.replicas}.")
    if (path := shutil.which(command[0])) is None:
        raise NotFoundError(
            f"{command[0]!r} is not an executable file, nor a program in PATH: for a script, give "
            "its interpreter first, as in `engine chaos -- python app.py`."
        )
    _check_interpreter(path)
    if flags.dir:
        try:
            os.makedirs(flags.dir, exist_ok=True)
            if os.listdir(flags.dir):
                raise RefusedError(f"{flags.dir} is not empty: name a new folder.")
        except OSError as error:
            raise UsageError(f"{flags.dir} cannot be created: {error.strerror}.") from None


def _check_interpreter(path: str) -> None:
    """Raise NotFoundError if a script lacks its interpreter; the kernel would blame the script."""
    with suppress(OSError), open(path, "rb") as file:
        line = re.match(rb"#![ \t]*([^ \t\n\0]+)", file.read(256))
        if line and not os.path.exists(line[1]):
            raise NotFoundError(
                f"The interpreter {os.fsdecode(line[1])!r} does not exist: correct the first line "
                f"of {path}."
            )


def _verdict(program: ProgramRun, kinds: list[str]) -> tuple[str, str]:
    """Return the verdict, and a sentence about it."""
    code, faults = program.exit_code or 0, program.faults
    hits = sum(fault.requests > 0 for fault in faults)
    if code:
        end = f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"
        when = "before the first fault"
        if faults:
            when = f"after fault {len(faults)}, {faults[-1].kind} at {faults[-1].at:.2f} s"
        return "failed", f"the program {end} at {program.seconds:.2f} s, {when}"
    if hits:
        return "ok", f"the program succeeded, and {hits} of {len(faults)} faults hit it"
    advice = "let it work longer"
    if set(kinds) == {"quiet"}:
        advice = "quiet injects none, so add another kind to --only"
    elif not any(program.requests.values()):
        advice = "it sent no request to the store in $ENGINE_CLUSTER and $REDIS_URL"
    return "undecided", f"undecided: the program succeeded, but no fault hit it: {advice}"


def _figures(program: ProgramRun) -> dict[str, object]:
    return {
        "program_exit_code": program.exit_code,
        "seconds": round(program.seconds, 3),
        "faults": [fault._asdict() for fault in program.faults],
    }


def _repetition(flags: Namespace, seed: int, command: list[str]) -> str:
    """Return the command line that injects the same faults again."""
    words = ["engine", "chaos", "--seed", str(seed), *["--sharded"] * flags.sharded]
    for name in ("replicas", "only", "seconds", "fault_seconds"):
        if value := getattr(flags, name):
            words += [f"--{name.replace('_', '-')}", str(value)]
    return shlex.join([*words, "--", *command])


def _print_fault(fault: InjectedFault) -> None:
    noun = "replicas" if len(fault.replicas) > 1 else "replica"
    targets = f": {noun} {', '.join(map(str, fault.replicas))}" if fault.replicas else ""
    print_progress(f"{fault.at:7.2f} s  {fault.kind} for {fault.seconds:g} s{targets}")


def _print_recovery(at: float, fault: InjectedFault) -> None:
    print_progress(f"{at:7.2f} s    recovered; requests meanwhile: {fault.requests}")
