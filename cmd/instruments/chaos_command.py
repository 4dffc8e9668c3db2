"""`engine chaos -- COMMAND`: runs any program against a temporary store under faults."""

from __future__ import annotations

import os
from argparse import Namespace
from collections import Counter
from math import inf
from threading import Event
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.terminal import Verbatim, command_line, print_lines, print_progress
from engine_cmd.flags import Parser, float_between, print_json
from engine_cmd.instruments.arguments import create_folder, require_program
from engine_cmd.instruments.verdicts import (
    EXIT_CODES,
    CheckFailed,
    StoppedBySignal,
    stop_on_signals,
)

if TYPE_CHECKING:
    from engine.testing.chaos.client_faults.events import ClientEvent
    from engine.testing.kill_tests.program_run import InjectedFault, ProgramRun

REPLICAS = (3, 5, 7)
FAULT_SECONDS = 1.0
LOG_FILE = "replicas.log"
CAUSES_SHOWN = 4
CANNOT_RUN = (126, 127)
"""Exit codes of the shell for a command that is not executable or does not exist."""
ERROR_NOUNS = {
    "unknown_outcomes": "unknown outcome",
    "broken_connections": "broken connection",
    "lost_leases": "lost lease",
    "ended_watches": "ended watch",
    "kills": "kill",
}
HELP = """\
A COMMAND finds the store in $ENGINE_CLUSTER and $REDIS_URL. The store has 3 replicas by default,
faults continue until the program ends, and DIR is optional: it gets the replicas' logs. The exit
code is 0 if the program met errors and succeeded, 1 if it or its check failed, 5 if it met none;
docs/instruments/kill-tests.md lists its faults.
"""


def add_flags(parser: Parser) -> None:
    """Add the flags that only a command takes."""
    help_text = "with a COMMAND: longest duration of a fault (default: 1; of an outage: 11)"
    parser.option("--fault-seconds", "S", help_text, type=float_between(0.1, 600))
    parser.flag("--restart", "with a COMMAND: also kill it between requests, and start it again")
    help_text = "with a COMMAND: line for /bin/sh that checks the store at the end"
    parser.option("--check", "COMMAND", help_text)


def refuse_flags(parser: Parser, flags: Namespace) -> None:
    """Raise UsageError if a run without a command has one of those flags."""
    for name in ("fault_seconds", "restart", "check"):
        if getattr(flags, name) not in (None, False):
            parser.error(f"--{name.replace('_', '-')} is only valid with -- COMMAND")


def run(flags: Namespace, command: list[str]) -> int:
    """Run a command, print the verdict, and return its exit code."""
    from engine.testing.kill_tests.program_run import ProgramRun, program_faults, program_kinds
    from engine.testing.kill_tests.temporary_store import TemporaryStore, choose_seed

    only = flags.only.split(",") if flags.only else ()
    kinds = program_kinds(only, sharded=flags.sharded, restart=flags.restart)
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
        program = ProgramRun(store, stop, _print_fault, _print_recovery, _print_event)
        check_code = None
        try:
            streams = 0, 2 if flags.json else 1, 2
            program.aim_at_requests(kinds, flags.fault_seconds or 0)
            program.run(command, streams, faults, flags.seconds or inf)
            if flags.check and program.exit_code == 0 and not ended_by:
                check_code = program.check(flags.check, streams, lambda: ended_by)
            if ended_by:
                program.interrupt(ended_by[0])
                raise StoppedBySignal(ended_by[0])
        except (ConnectionFailed, OutcomeUnknown) as error:
            raise CheckFailed(f"There is no verdict, since the store failed: {error}") from None
        finally:
            if flags.dir:
                with open(os.path.join(flags.dir, LOG_FILE), "x", encoding="utf-8") as file:
                    print(store.logs(), file=file)
    if check_code in CANNOT_RUN:
        raise UsageError(f"The shell cannot run --check {flags.check!a}: correct the command.")
    verdict, sentence = _verdict(program, kinds, check_code)
    if flags.json:
        report = {"verdict": verdict, "seed": seed, "command": command, **_figures(program)}
        report["check_exit_code"] = check_code
        print_json({**report, "error": None if verdict == "ok" else sentence})
    else:
        print_lines(sentence)
        if verdict == "failed" and (program.faults or program.events):
            _print_causes(program.events)
            print_lines(Verbatim(f"repeat it: {_repetition(flags, seed, command)}"))
    return EXIT_CODES[verdict]


def _check(flags: Namespace, command: list[str]) -> None:
    """Check the command line, and create the folder for logs. Raises EngineError."""
    for name, is_given in (
        ("--plan", flags.plan),
        ("--unsafe", flags.unsafe or flags.i_am_testing),
        ("--patience", flags.patience != 1),
        ("--list", flags.list),
    ):
        if is_given:
            raise UsageError(f"{name} cannot be combined with a command.")
    if flags.check is not None and not flags.check.strip():
        raise UsageError("--check is empty: give a command, as in --check 'python audit.py'.")
    if flags.replicas not in (0, *REPLICAS):
        raise UsageError(f"A run has 3, 5 or 7 replicas, not {flags.replicas}.")
    require_program(command, "engine chaos")
    if flags.dir:
        create_folder(flags.dir)


def _verdict(program: ProgramRun, kinds: list[str], check_code: int | None) -> tuple[str, str]:
    """Return the verdict, and a sentence about it."""
    from engine.testing.chaos.client_faults.events import NO_FAULT, count_errors
    from engine.testing.kill_tests.program_run import CLIENT_KINDS, KILL_KINDS

    errors = count_errors(program.events)
    counts = enumerate(errors._asdict().items())
    *first, last = [_counted(name, count) for at, (name, count) in counts if count or at < 3]
    met = f"{', '.join(first)} and {last}"
    if program.exit_code:
        when = f"after {met}" if program.faults or program.events else "before the first fault"
        return "failed", f"the program {_end(program.exit_code)} at {program.seconds:.2f} s, {when}"
    if check_code:
        return "failed", f"the check {_end(check_code)}, after the program had met {met}"
    subject = "the program" if check_code is None else "the program and its check"
    lacks, advice = "met no unknown outcome, broken connection or lost lease", "let it work longer"
    if any(one.is_hidden for one in program.events):
        lacks += " that its client did not hide"
    if any(one.error and one.fault != NO_FAULT and not one.is_hidden for one in program.events):
        if errors.kills or not set(kinds) & set(KILL_KINDS):
            return "ok", f"{subject} succeeded, after {met}"
        lacks = "was never killed"
    elif set(kinds) == {"quiet"}:
        advice = "quiet injects none, so add another kind to --only"
    elif not program.request_count:
        advice = "it sent no request to the store in $ENGINE_CLUSTER and $REDIS_URL"
    elif not set(kinds) >= set(CLIENT_KINDS) - set(KILL_KINDS):
        advice += ", or leave out --only"
    return "undecided", f"undecided: {subject} succeeded, but it {lacks}: {advice}"


def _end(code: int) -> str:
    return f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"


def _counted(error: str, count: int) -> str:
    return f"{count} {ERROR_NOUNS[error] if count == 1 else error.replace('_', ' ')}"


def _print_causes(events: list[ClientEvent]) -> None:
    """Print the faults behind each kind of error, the latest first."""
    for error in ERROR_NOUNS:
        if causes := Counter(one.fault for one in reversed(events) if one.error == error):
            shown = [*causes.items()][:CAUSES_SHOWN]
            if others := causes.total() - sum(count for _, count in shown):
                shown.append(("earlier faults", others))
            print_lines(f"  {error.replace('_', ' ')}:")
            for fault, count in shown:
                print_lines(f"  {count:4} by {fault}")


def _figures(program: ProgramRun) -> dict[str, object]:
    from engine.testing.chaos.client_faults.events import count_errors

    return {
        "program_exit_code": program.exit_code,
        "seconds": round(program.seconds, 3),
        "faults": [fault._asdict() for fault in program.faults],
        "client_errors": count_errors(program.events)._asdict(),
        "client_events": [event._asdict() for event in program.events],
    }


def _repetition(flags: Namespace, seed: int, command: list[str]) -> str:
    """Return the command line that injects the same faults again."""
    words = ["engine", "chaos", "--seed", str(seed), *["--sharded"] * flags.sharded]
    words += ["--restart"] * flags.restart
    for name in ("replicas", "only", "seconds", "fault_seconds", "check"):
        if value := getattr(flags, name):
            words += [f"--{name.replace('_', '-')}", str(value)]
    return command_line([*words, "--", *command])


def _print_fault(fault: InjectedFault) -> None:
    noun = "replicas" if len(fault.replicas) > 1 else "replica"
    targets = f": {noun} {', '.join(map(str, fault.replicas))}" if fault.replicas else ""
    print_progress(f"{fault.at:7.2f} s  {fault.kind} for {fault.seconds:g} s{targets}")


def _print_event(event: ClientEvent) -> None:
    if not event.error:
        print_progress(f"{event.at:7.2f} s  {event.fault}")


def _print_recovery(at: float, fault: InjectedFault) -> None:
    print_progress(f"{at:7.2f} s    recovered; requests meanwhile: {fault.requests}")
