"""`engine chaos -- COMMAND`: runs any program against a temporary store under faults."""

from __future__ import annotations

import os
from argparse import Namespace
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from threading import Event
from typing import TYPE_CHECKING

from engine.errors import ConnectionFailed, OutcomeUnknown, UsageError
from engine.terminal import print_progress
from engine.testing.fault_report import EvidenceFolder, FaultReport
from engine_cmd.flags import Parser, float_between
from engine_cmd.instruments.arguments import require_program
from engine_cmd.instruments.chaos_store import add_common_flags, check_replicas
from engine_cmd.instruments.reporting import repeat_command
from engine_cmd.instruments.stopped import print_outcome
from engine_cmd.instruments.verdicts import CheckFailed, StoppedBySignal, stop_on_signals

if TYPE_CHECKING:
    from engine.testing.chaos.client_faults.events import ClientEvent
    from engine.testing.kill_tests.program_run import InjectedFault, ProgramRun

REPLICAS = 3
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
DESCRIPTION = """\
Run any program against a temporary store, and inject faults into the store and into the program's
requests. The program finds the store in $ENGINE_CLUSTER and $REDIS_URL."""
EXAMPLES = """\
examples:
  engine chaos -- python app.py
  engine chaos --restart --check 'python audit.py' -- python app.py
  engine chaos --sharded --only kill,move --seed 7 -- pytest test_orders.py

The exit code is 0 if the program succeeded despite the errors that the faults caused, and 1 if it
or its check failed. It is 5 if the program saw no such error, or if a fault of --only never took
place. docs/instruments/kill-tests.md lists the faults.
"""


def parser() -> Parser:
    usage = "engine chaos [OPTION …] -- COMMAND …"
    parser = Parser(
        prog="engine chaos -- COMMAND", usage=usage, description=DESCRIPTION, epilog=EXAMPLES
    )
    parser.flag("--restart", "also kill the program between requests, and start it again")
    parser.option(
        "--check", "COMMAND", "shell command that checks the store after the program has succeeded"
    )
    help_text = (
        f"longest duration of a fault (default: {FAULT_SECONDS:g}, but 11 for the fault `outage`)"
    )
    parser.option("--fault-seconds", "S", help_text, type=float_between(0.1, 600))
    parser.flag("--sharded", "use a sharded store, and also move its shards")
    add_common_flags(parser, "until the program ends", REPLICAS, "the replicas' logs")
    return parser


def run(parser: Parser, flags: Namespace, argv: list[str]) -> int:
    """Test a command, print the report, and return its exit code."""
    from engine.testing.kill_tests.program_run import program_kinds
    from engine.testing.kill_tests.temporary_store import choose_seed

    command = argv[argv.index("--") + 1 :]
    only = flags.only.split(",") if flags.only else ()
    kinds = program_kinds(only, sharded=flags.sharded, restart=flags.restart)
    seed = choose_seed() if flags.seed is None else flags.seed
    if flags.check is not None and not flags.check.strip():
        raise UsageError("--check is empty: give a command, as in --check 'python audit.py'.")
    check_replicas(flags.replicas or REPLICAS)
    require_program(command, "engine chaos")
    with EvidenceFolder(flags.evidence, "client.chaos") as evidence:
        program, check_code, stopped_by = _run_program(command, flags, kinds, seed, evidence)
        verdict, reason = _verdict(program, kinds, only, check_code)
        folder = evidence.keep(verdict == "failed" or bool(stopped_by))
    details = [*_causes(program.events)] if verdict == "failed" or stopped_by else []
    repeat = repeat_command(parser, argv, seed=seed)
    result = {"command": command, **_figures(program), "check_exit_code": check_code}
    report = FaultReport(verdict, reason, seed, details, folder, repeat, result)
    return print_outcome(report, stopped_by, as_json=flags.json)


def _run_program(
    command: list[str], flags: Namespace, kinds: list[str], seed: int, evidence: EvidenceFolder
) -> tuple[ProgramRun, int | None, int | None]:
    """Run the user's command against a temporary store under faults, and then its `--check` if the
    command has succeeded. Return the run, the check's exit code, and the signal that stopped the
    test."""
    from engine.testing.kill_tests.program_run import ProgramRun, program_faults
    from engine.testing.kill_tests.temporary_store import TemporaryStore

    groups = 2 if flags.sharded or any(kind.startswith("move") for kind in kinds) else 0
    faults = program_faults(seed, kinds, flags.fault_seconds or FAULT_SECONDS)
    stop, replicas = Event(), flags.replicas or REPLICAS
    ended_by = stop_on_signals(stop.set)
    with TemporaryStore(
        replicas, groups=groups, redis=True, seed=seed, patience=flags.patience
    ) as store:
        if ended_by:
            raise StoppedBySignal(ended_by[0])
        print_progress(f"seed {seed}, ENGINE_CLUSTER={store.cluster} REDIS_URL={store.redis_url}")
        program = ProgramRun(store, stop, _print_fault, _print_recovery, _print_event)
        check_code = None
        try:
            # With --json, stdout is kept for the report.
            streams = (0, 2, 2) if flags.json else (0, 1, 2)
            program.aim_at_requests(kinds, flags.fault_seconds or 0)
            program.run(command, streams, faults, flags.seconds or inf)
            if flags.check and program.exit_code == 0 and not ended_by:
                check_code = program.check(flags.check, streams, lambda: ended_by)
            if ended_by:
                program.interrupt(ended_by[0])
                # A signal to all processes, as at a shutdown, is no failure of theirs.
                by_signal = (-ended_by[0], 128 + ended_by[0])
                program.exit_code = None if program.exit_code in by_signal else program.exit_code
                check_code = None if check_code in by_signal else check_code
        except (ConnectionFailed, OutcomeUnknown) as error:
            raise CheckFailed(f"There is no verdict, since the store failed: {error}") from None
        finally:
            if flags.evidence or program.exit_code or check_code or ended_by:
                with open(os.path.join(evidence.create(), LOG_FILE), "w", encoding="utf-8") as file:
                    print(store.logs(), file=file)
    if check_code in CANNOT_RUN:
        raise UsageError(f"The shell cannot run --check {flags.check!a}: correct the command.")
    return program, check_code, ended_by[0] if ended_by else None


def _verdict(
    program: ProgramRun, kinds: list[str], only: Sequence[str], check_code: int | None
) -> tuple[str, str]:
    """Judge a run of the user's program under faults. Return the verdict, such as "ok" or "failed",
    and a sentence that explains it."""
    from engine.testing.chaos.client_faults.events import NO_FAULT, count_errors
    from engine.testing.kill_tests.program_run import CLIENT_KINDS, KILL_KINDS

    errors = count_errors(program.events)
    counts, always_shown = errors._asdict().items(), errors._fields[:3]
    *first, last = [_counted(name, n) for name, n in counts if n or name in always_shown]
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
        if not errors.kills and set(kinds) & set(KILL_KINDS):
            lacks = "was never killed"
        elif missed := program.missed_kinds(only):
            lacks = f"met no {' and no '.join(missed)}"
            advice += ", or take that out of --only"
        else:
            return "ok", f"{subject} succeeded, after {met}"
    elif set(kinds) == {"quiet"}:
        advice = "quiet injects none, so add another kind to --only"
    elif not program.request_count:
        advice = "it sent no request to the store in $ENGINE_CLUSTER and $REDIS_URL"
    elif not set(kinds) >= set(CLIENT_KINDS) - set(KILL_KINDS):
        advice += ", or leave out --only"
    return "undecided", f"{subject} succeeded, but it {lacks}: {advice}"


def _end(code: int) -> str:
    return f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"


def _counted(error: str, count: int) -> str:
    return f"{count} {ERROR_NOUNS[error] if count == 1 else error.replace('_', ' ')}"


def _causes(events: list[ClientEvent]) -> Iterator[str]:
    """Yield report lines that list, for each kind of error that the program met, the faults that
    caused it, the latest first."""
    for error in ERROR_NOUNS:
        if causes := Counter(one.fault for one in reversed(events) if one.error == error):
            shown = [*causes.items()][:CAUSES_SHOWN]
            if others := causes.total() - sum(count for _, count in shown):
                shown.append(("earlier faults", others))
            yield f"{error.replace('_', ' ')}:"
            for fault, count in shown:
                yield f"{count:4} by {fault}"


def _figures(program: ProgramRun) -> dict[str, object]:
    from engine.testing.chaos.client_faults.events import count_errors

    return {
        "program_exit_code": program.exit_code,
        "seconds": round(program.seconds, 3),
        "faults": [fault._asdict() for fault in program.faults],
        "client_errors": count_errors(program.events)._asdict(),
        "client_events": [event._asdict() for event in program.events],
    }


def _print_fault(fault: InjectedFault) -> None:
    noun = "replicas" if len(fault.replicas) > 1 else "replica"
    targets = f": {noun} {', '.join(map(str, fault.replicas))}" if fault.replicas else ""
    print_progress(f"{fault.at:7.2f} s  {fault.kind} for {fault.seconds:g} s{targets}")


def _print_event(event: ClientEvent) -> None:
    if not event.error:
        print_progress(f"{event.at:7.2f} s  {event.fault}")


def _print_recovery(at: float, fault: InjectedFault) -> None:
    print_progress(f"{at:7.2f} s    recovered; requests meanwhile: {fault.requests}")
